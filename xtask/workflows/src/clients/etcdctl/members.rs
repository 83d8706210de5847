//! Health, hashes, leadership, alarms and membership changes.

use anyhow::{Result, bail};

use crate::{
    cluster::Cluster,
    etcdctl::{Etcdctl, id_in, without_ids},
    workspace::{self, parsed},
};

/// Status and health of each member, and equal hashes.
pub fn endpoints(ctl: &mut Etcdctl) -> Result<()> {
    let all = ctl.endpoints.len();
    let healthy = " is healthy: successfully committed";
    ctl.until("endpoint health --cluster", |printed| {
        printed.matches(healthy).count() == all
    })?;
    // After a linearizable read at each member, all have applied the same entries.
    let hashes = ctl.call("endpoint hashkv", "")?;
    let mut distinct: Vec<&str> = hashes
        .lines()
        .filter_map(|line| Some(line.split_once(", ")?.1))
        .collect();
    distinct.dedup();
    if hashes.lines().count() != all || distinct.len() != 1 {
        bail!("the hashes of {all} members are {hashes:?}");
    }
    let status = parsed(&ctl.call("endpoint status -w json", "")?)?;
    let leaders: Vec<_> = (0..all).map(|at| &status[at]["Status"]["leader"]).collect();
    if leaders[0].as_u64().is_none_or(|leader| leader == 0)
        || leaders.iter().any(|l| *l != leaders[0])
    {
        bail!("members name {leaders:?} as their leader");
    }
    Ok(())
}

/// An alarm is listed, makes the member unhealthy, and is disarmed.
pub fn alarms(ctl: &mut Etcdctl) -> Result<()> {
    ctl.expect("alarm list", "")?;
    // No command of etcdctl raises an alarm.
    workspace::output_of(workspace::program("curl").args([
        "-sf",
        &format!("{}/v3/maintenance/alarm", ctl.endpoints[0]),
        "-d",
        r#"{"action":"ACTIVATE","memberID":"255","alarm":"NOSPACE"}"#,
    ]))?;
    ctl.expect("alarm list", "memberID:255 alarm:NOSPACE \n")?;
    ctl.refused("put too much", "database space exceeded")?;
    ctl.expect("alarm disarm", "memberID:255 alarm:NOSPACE \n")?;
    ctl.expect_all(&[("alarm list", ""), ("put not much", "OK\n")])
}

/// Moves leadership to a member that is not the last one.
pub fn leadership(ctl: &mut Etcdctl, cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader()?;
    let next = usize::from(leader == 0);
    let id = member_id(ctl, &cluster.members[next].peer_url)?;
    ctl.expect(
        &format!("move-leader {id}"),
        "Leadership transferred from <id> to <id>\n",
    )?;
    let found = cluster.leader()?;
    if found != next {
        bail!("member {found} leads, not {next}");
    }
    Ok(())
}

/// Removes the last member, adds it again as a learner without data, and promotes it.
pub fn members(ctl: &mut Etcdctl, cluster: &mut Cluster) -> Result<()> {
    let last = cluster.members.len() - 1;
    let peer_url = cluster.members[last].peer_url.clone();
    ctl.endpoints.truncate(last);
    let id = member_id(ctl, &peer_url)?;
    ctl.expect(
        &format!("member update {id} --peer-urls={peer_url}"),
        "Member <id> updated in cluster <id>\n",
    )?;
    // The cluster refuses this until its members have been connected for some seconds.
    let removed = |printed: &str| without_ids(printed) == "Member <id> removed from cluster <id>\n";
    ctl.until(&format!("member remove {id}"), removed)?;
    ctl.refused(&format!("member remove {id}"), "member not found")?;
    cluster.members[last].kill();
    cluster.wipe(last)?;
    let added = ctl.until(
        &format!("member add back --learner --peer-urls={peer_url}"),
        |_| true,
    )?;
    let id = id_in(&added)?;
    // 3.4 does not print here that it is a learner, but lists it as one.
    if !added.contains(" to cluster ") || !added.contains(&format!("back={peer_url}")) {
        bail!("an added learner is listed as {added:?}");
    }
    member_reads(ctl, &id, &format!("unstarted, , {peer_url}, , true"))?;
    ctl.refused(
        &format!("member promote {id}"),
        "can only promote a learner member which is in sync with leader",
    )?;
    cluster.start(last)?;
    let promoted = |printed: &str| without_ids(printed) == "Member <id> promoted in cluster <id>\n";
    ctl.until(&format!("member promote {id}"), promoted)?;
    let member = &cluster.members[last];
    let line = format!(
        "started, {}, {peer_url}, {}, false",
        member.name, member.client_url
    );
    member_reads(ctl, &id, &line)?;
    cluster.wait_healthy()?;
    ctl.endpoints = cluster.endpoints();
    endpoints(ctl)
}

/// The id of the member with this peer URL.
fn member_id(ctl: &mut Etcdctl, peer_url: &str) -> Result<String> {
    let list = ctl.call("member list", "")?;
    let line = list.lines().find(|line| line.contains(peer_url));
    id_in(line.unwrap_or_default())
}

/// Waits until the list of members has this line.
fn member_reads(ctl: &mut Etcdctl, id: &str, line: &str) -> Result<()> {
    let line = format!("{id}, {line}");
    let is_there = |list: &str| list.lines().any(|found| found == line);
    ctl.until("member list", is_there).map(drop)
}

//! Health, hashes, leadership, alarms and membership changes.

use anyhow::{Result, bail};

use crate::{
    cluster::Cluster,
    etcdctl::{Etcdctl, normalize, parse_id},
    workspace::{self, parse_json},
};

/// Checks the status and health of each member, and that their hashes are equal.
pub fn check_endpoints(ctl: &mut Etcdctl) -> Result<()> {
    let member_count = ctl.endpoints.len();
    let healthy_message = " is healthy: successfully committed";
    ctl.retry_until("endpoint health --cluster", |output| {
        output.matches(healthy_message).count() == member_count
    })?;
    // After a linearizable read on each member, all have applied the same entries.
    let hashes = ctl.execute("endpoint hashkv", "")?;
    let mut distinct_hashes: Vec<&str> = hashes
        .lines()
        .filter_map(|line| Some(line.split_once(", ")?.1))
        .collect();
    distinct_hashes.dedup();
    if hashes.lines().count() != member_count || distinct_hashes.len() != 1 {
        bail!("the hashes of {member_count} members are {hashes:?}");
    }
    let status = parse_json(&ctl.execute("endpoint status -w json", "")?)?;
    let leaders: Vec<_> = (0..member_count)
        .map(|i| &status[i]["Status"]["leader"])
        .collect();
    if leaders[0].as_u64().is_none_or(|leader| leader == 0)
        || leaders.iter().any(|l| *l != leaders[0])
    {
        bail!("members name {leaders:?} as their leader");
    }
    Ok(())
}

/// Checks that an alarm is listed, blocks writes, and can be disarmed.
pub fn check_alarms(ctl: &mut Etcdctl) -> Result<()> {
    ctl.expect("alarm list", "")?;
    // No etcdctl command raises an alarm, so use the JSON gateway.
    workspace::output_of(workspace::new_command("curl").args([
        "-sf",
        &format!("{}/v3/maintenance/alarm", ctl.endpoints[0]),
        "-d",
        r#"{"action":"ACTIVATE","memberID":"255","alarm":"NOSPACE"}"#,
    ]))?;
    ctl.expect("alarm list", "memberID:255 alarm:NOSPACE \n")?;
    ctl.expect_error("put too much", "database space exceeded")?;
    ctl.expect("alarm disarm", "memberID:255 alarm:NOSPACE \n")?;
    ctl.expect_all(&[("alarm list", ""), ("put not much", "OK\n")])
}

/// Moves leadership to a member that is not the last one.
pub fn check_leadership_transfer(ctl: &mut Etcdctl, cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader()?;
    let transferee = usize::from(leader == 0);
    let id = member_id(ctl, &cluster.members[transferee].peer_url)?;
    ctl.expect(
        &format!("move-leader {id}"),
        "Leadership transferred from <id> to <id>\n",
    )?;
    let new_leader = cluster.leader()?;
    if new_leader != transferee {
        bail!("member {new_leader} leads, not {transferee}");
    }
    Ok(())
}

/// Removes the last member, adds it again as a learner without data, and promotes it.
pub fn check_membership_changes(ctl: &mut Etcdctl, cluster: &mut Cluster) -> Result<()> {
    let last = cluster.members.len() - 1;
    let peer_url = cluster.members[last].peer_url.clone();
    ctl.endpoints.truncate(last);
    let id = member_id(ctl, &peer_url)?;
    ctl.expect(
        &format!("member update {id} --peer-urls={peer_url}"),
        "Member <id> updated in cluster <id>\n",
    )?;
    // The cluster rejects this until its members have been connected for a few seconds.
    let is_removed = |output: &str| normalize(output) == "Member <id> removed from cluster <id>\n";
    ctl.retry_until(&format!("member remove {id}"), is_removed)?;
    ctl.expect_error(&format!("member remove {id}"), "member not found")?;
    cluster.members[last].kill();
    cluster.wipe(last)?;
    let add_output = ctl.retry_until(
        &format!("member add back --learner --peer-urls={peer_url}"),
        |_| true,
    )?;
    let id = parse_id(&add_output)?;
    // etcdctl 3.4 does not print here that the member is a learner, but `member list` shows it.
    if !add_output.contains(" to cluster ") || !add_output.contains(&format!("back={peer_url}")) {
        bail!("an added learner is listed as {add_output:?}");
    }
    wait_for_member_line(ctl, &id, &format!("unstarted, , {peer_url}, , true"))?;
    ctl.expect_error(
        &format!("member promote {id}"),
        "can only promote a learner member which is in sync with leader",
    )?;
    cluster.start(last)?;
    let is_promoted = |output: &str| normalize(output) == "Member <id> promoted in cluster <id>\n";
    ctl.retry_until(&format!("member promote {id}"), is_promoted)?;
    let member = &cluster.members[last];
    let line = format!(
        "started, {}, {peer_url}, {}, false",
        member.name, member.client_url
    );
    wait_for_member_line(ctl, &id, &line)?;
    cluster.wait_healthy()?;
    ctl.endpoints = cluster.endpoints();
    check_endpoints(ctl)
}

/// The id of the member with this peer URL.
fn member_id(ctl: &mut Etcdctl, peer_url: &str) -> Result<String> {
    let list = ctl.execute("member list", "")?;
    let line = list.lines().find(|line| line.contains(peer_url));
    parse_id(line.unwrap_or_default())
}

/// Waits until `member list` shows this line for the member.
fn wait_for_member_line(ctl: &mut Etcdctl, id: &str, line: &str) -> Result<()> {
    let line = format!("{id}, {line}");
    let has_line = |list: &str| list.lines().any(|listed_line| listed_line == line);
    ctl.retry_until("member list", has_line).map(drop)
}

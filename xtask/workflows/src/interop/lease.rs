//! Leases in a cluster of two members of ours and one of Go, with Go's `etcdctl` at every member.
//!
//! A member of ours leads first, then Go's, so each leader answers renewals of both kinds of followers.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};

use super::{FLAGS, GO, mixed_cluster};
use crate::{
    cluster::Cluster,
    etcdctl::{Etcdctl, id_in},
    go_etcd::GoEtcd,
    process::eventually,
    steps::{move_leader, same_everywhere},
};

/// Time to live of the leases that must not expire, in seconds.
const LONG: u64 = 500;
/// Time to live of the leases that expire, in seconds.
const SHORT: u64 = 5;
/// Longest delay of an expiry. etcd checks every 500 ms, and the machine may be busy.
const LATE_MAX: Duration = Duration::from_secs(3);
/// Time between two renewals.
const RENEWAL_PAUSE: Duration = Duration::from_millis(100);

pub(super) fn lease(server: &Path, go: &GoEtcd) -> Result<()> {
    mixed_cluster(server, go, FLAGS)?.run(|cluster| scenario(cluster, &go.etcdctl))
}

fn scenario(cluster: &mut Cluster, etcdctl: &Path) -> Result<()> {
    let endpoints = cluster.endpoints().into_iter();
    let mut members: Vec<Etcdctl> = endpoints
        .map(|endpoint| Etcdctl::new(etcdctl, vec![endpoint]))
        .collect();
    let survivor = grant(&mut members[GO], LONG, "survivor")?;
    for (leader, name) in [(0, "a member of ours"), (GO, "Go's")] {
        move_leader(cluster, leader)?;
        for member in &mut members {
            keeps(member, &survivor, "survivor")?;
        }
        every_call(&mut members)?;
        ended_and_kept(&mut members)?;
        println!(
            "led by {name}: leases are granted, renewed, listed, revoked and expired at each member"
        );
    }
    // A new leader gives every lease its full time to live again.
    grant(&mut members[0], SHORT, "short")?;
    move_leader(cluster, 1)?;
    until_gone(&mut members, "short")?;
    println!("a lease granted under a Go leader expires under ours");
    same_everywhere(cluster)
}

/// Each member grants a lease and a lock. The others renew, list and revoke the lease.
fn every_call(members: &mut [Etcdctl]) -> Result<()> {
    for at in 0..members.len() {
        members[at].expect("lock a-lock echo held", "held")?;
        let lease = grant(&mut members[at], LONG, "attached")?;
        for other in &mut *members {
            keeps(other, &lease, "attached")?;
            if !other.call("lease list", "")?.contains(&lease) {
                bail!("{lease} is not listed");
            }
        }
        let other = (at + 1) % members.len();
        members[other].expect(&format!("lease revoke {lease}"), "lease <id> revoked")?;
        let member = &mut members[at];
        member.expect(
            &format!("lease timetolive {lease}"),
            "lease <id> already expired",
        )?;
        member.expect("get attached", "")?;
        member.refused(&format!("lease keep-alive --once {lease}"), "not found")?;
    }
    Ok(())
}

/// Grants two equal leases and renews one of them, at all members in turn. Only the other one may expire.
fn ended_and_kept(members: &mut [Etcdctl]) -> Result<()> {
    let begun = Instant::now();
    grant(&mut members[0], SHORT, "ended")?;
    let renew = format!(
        "lease keep-alive --once {}",
        grant(&mut members[0], SHORT, "kept")?
    );
    for at in (0..members.len()).cycle() {
        members[at].call(&renew, "")?;
        if begun.elapsed() > Duration::from_secs(SHORT) + LATE_MAX {
            break;
        }
        std::thread::sleep(RENEWAL_PAUSE);
    }
    let mut unkept = begun;
    for member in &mut *members {
        // On a busy machine, checking every member takes longer than the TTL.
        unkept = Instant::now();
        member.call(&renew, "")?;
        member.expect("get ended", "")?;
        member.expect("get kept", "kept value")?;
    }
    until_gone(members, "kept")?;
    ensure!(
        unkept.elapsed() > Duration::from_secs(SHORT - 1),
        "the lease ended {:?} after its last renewal",
        unkept.elapsed()
    );
    Ok(())
}

/// Waits until the key is gone at every member.
fn until_gone(members: &mut [Etcdctl], key: &str) -> Result<()> {
    let get = format!("get {key}");
    eventually(Duration::from_secs(SHORT) + LATE_MAX, || {
        members
            .iter_mut()
            .try_for_each(|member| member.expect(&get, ""))
    })
}

/// Grants a lease, puts a key with it, and returns the id.
fn grant(member: &mut Etcdctl, seconds: u64, key: &str) -> Result<String> {
    let lease = id_in(&member.call(&format!("lease grant {seconds}"), "")?)?;
    member.expect(&format!("put --lease={lease} {key} value"), "OK")?;
    Ok(lease)
}

/// Renews a long lease with this key, and reads its time to live.
fn keeps(member: &mut Etcdctl, lease: &str, key: &str) -> Result<()> {
    let renewed = format!("lease <id> keepalived with TTL({LONG})");
    member.expect(&format!("lease keep-alive --once {lease}"), &renewed)?;
    let printed = member.call(&format!("lease timetolive --keys {lease}"), "")?;
    let is_whole = (1..=5).any(|passed| {
        let remaining = LONG - passed;
        let time = format!("granted with TTL({LONG}s), remaining({remaining}s)");
        printed.trim() == format!("lease {lease} {time}, attached keys([{key}])")
    });
    ensure!(is_whole, "{lease} was just renewed, but: {printed}");
    Ok(())
}

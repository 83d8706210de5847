//! Leases in a cluster of two node-bin members and one etcd member, using etcd's `etcdctl` against every member.
//!
//! A node-bin member leads first, then the etcd member, so each leader serves keep-alives forwarded by the other
//! implementation.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};

use super::{ETCD_INDEX, FLAGS, mixed_cluster};
use crate::{
    cluster::Cluster,
    etcdctl::{Etcdctl, parse_id},
    go_etcd::GoEtcd,
    process::eventually,
    steps::{check_members_consistent, move_leader},
};

/// Time to live of the leases that must not expire, in seconds.
const LONG_TTL: u64 = 500;
/// Time to live of the leases that expire, in seconds.
const SHORT_TTL: u64 = 5;
/// Maximum delay of an expiry. etcd checks every 500 ms, and the machine may be busy.
const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(3);
/// Time between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn lease(server: &Path, etcd: &GoEtcd) -> Result<()> {
    mixed_cluster(server, etcd, FLAGS)?.run(|cluster| scenario(cluster, &etcd.etcdctl))
}

fn scenario(cluster: &mut Cluster, etcdctl: &Path) -> Result<()> {
    let endpoints = cluster.endpoints().into_iter();
    let mut members: Vec<Etcdctl> = endpoints
        .map(|endpoint| Etcdctl::new(etcdctl, vec![endpoint]))
        .collect();
    let long_lived_lease = grant(&mut members[ETCD_INDEX], LONG_TTL, "survivor")?;
    for (leader, name) in [(0, "a member of ours"), (ETCD_INDEX, "Go's")] {
        move_leader(cluster, leader)?;
        for member in &mut members {
            check_keep_alive(member, &long_lived_lease, "survivor")?;
        }
        check_lease_rpcs(&mut members)?;
        check_only_unrenewed_lease_expires(&mut members)?;
        println!(
            "led by {name}: leases are granted, renewed, listed, revoked and expired at each member"
        );
    }
    // A new leader gives every lease its full time to live again.
    grant(&mut members[0], SHORT_TTL, "short")?;
    move_leader(cluster, 1)?;
    wait_until_deleted(&mut members, "short")?;
    println!("a lease granted under a Go leader expires under ours");
    check_members_consistent(cluster)
}

/// Each member grants a lease and a lock. The others renew, list and revoke the lease.
fn check_lease_rpcs(members: &mut [Etcdctl]) -> Result<()> {
    for index in 0..members.len() {
        members[index].expect("lock a-lock echo held", "held")?;
        let lease = grant(&mut members[index], LONG_TTL, "attached")?;
        for other in &mut *members {
            check_keep_alive(other, &lease, "attached")?;
            if !other.execute("lease list", "")?.contains(&lease) {
                bail!("{lease} is not listed");
            }
        }
        let other = (index + 1) % members.len();
        members[other].expect(&format!("lease revoke {lease}"), "lease <id> revoked")?;
        let member = &mut members[index];
        member.expect(
            &format!("lease timetolive {lease}"),
            "lease <id> already expired",
        )?;
        member.expect("get attached", "")?;
        member.expect_error(&format!("lease keep-alive --once {lease}"), "not found")?;
    }
    Ok(())
}

/// Grants two leases with the same TTL and renews one of them through each member in turn. Only the other one may
/// expire.
fn check_only_unrenewed_lease_expires(members: &mut [Etcdctl]) -> Result<()> {
    let started = Instant::now();
    grant(&mut members[0], SHORT_TTL, "ended")?;
    let renew = format!(
        "lease keep-alive --once {}",
        grant(&mut members[0], SHORT_TTL, "kept")?
    );
    for index in (0..members.len()).cycle() {
        members[index].execute(&renew, "")?;
        if started.elapsed() > Duration::from_secs(SHORT_TTL) + MAX_EXPIRY_DELAY {
            break;
        }
        std::thread::sleep(RENEWAL_INTERVAL);
    }
    let mut last_renewal = started;
    for member in &mut *members {
        // On a busy machine, checking every member takes longer than the TTL.
        last_renewal = Instant::now();
        member.execute(&renew, "")?;
        member.expect("get ended", "")?;
        member.expect("get kept", "kept value")?;
    }
    wait_until_deleted(members, "kept")?;
    ensure!(
        last_renewal.elapsed() > Duration::from_secs(SHORT_TTL - 1),
        "the lease ended {:?} after its last renewal",
        last_renewal.elapsed()
    );
    Ok(())
}

/// Waits until the key has been deleted on every member.
fn wait_until_deleted(members: &mut [Etcdctl], key: &str) -> Result<()> {
    let get = format!("get {key}");
    eventually(Duration::from_secs(SHORT_TTL) + MAX_EXPIRY_DELAY, || {
        members
            .iter_mut()
            .try_for_each(|member| member.expect(&get, ""))
    })
}

/// Grants a lease, puts a key with it, and returns the id.
fn grant(member: &mut Etcdctl, seconds: u64, key: &str) -> Result<String> {
    let lease = parse_id(&member.execute(&format!("lease grant {seconds}"), "")?)?;
    member.expect(&format!("put --lease={lease} {key} value"), "OK")?;
    Ok(lease)
}

/// Renews a `LONG_TTL` lease, then checks its remaining TTL and that `key` is attached to it.
fn check_keep_alive(member: &mut Etcdctl, lease: &str, key: &str) -> Result<()> {
    let expected = format!("lease <id> keepalived with TTL({LONG_TTL})");
    member.expect(&format!("lease keep-alive --once {lease}"), &expected)?;
    let output = member.execute(&format!("lease timetolive --keys {lease}"), "")?;
    let has_full_ttl = (1..=5).any(|elapsed| {
        let remaining = LONG_TTL - elapsed;
        let ttl_text = format!("granted with TTL({LONG_TTL}s), remaining({remaining}s)");
        output.trim() == format!("lease {lease} {ttl_text}, attached keys([{key}])")
    });
    ensure!(has_full_ttl, "{lease} was just renewed, but: {output}");
    Ok(())
}

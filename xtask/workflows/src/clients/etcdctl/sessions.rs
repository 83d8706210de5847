//! Leases, locks and elections.

use anyhow::{Result, bail};

use crate::etcdctl::{Etcdctl, parse_id};

/// Grants, renews and lists leases. One is revoked and one expires.
pub fn check_leases(ctl: &mut Etcdctl) -> Result<()> {
    ctl.expect("lease list", "found 0 leases\n")?;
    let grant_output = ctl.run("lease grant 100")?;
    let id = parse_id(&grant_output)?;
    ctl.expect(&format!("put --lease={id} leased/a 1"), "OK\n")?;
    ctl.expect(&format!("put --lease={id} leased/b 2"), "OK\n")?;
    ctl.expect("put --ignore-lease leased/b 3", "OK\n")?;
    ctl.expect("lease list", "found 1 leases\n<id>\n")?;
    // etcd lists the keys in random order.
    let parts = ["TTL(100s), remaining(", "leased/a", "leased/b"];
    let has_all = |output: &str| parts.iter().all(|part| output.contains(part));
    ctl.retry_until(&format!("lease timetolive {id} --keys"), has_all)?;
    ctl.expect(
        &format!("lease keep-alive --once {id}"),
        "lease <id> keepalived with TTL(100)\n",
    )?;
    let mut keep_alive = ctl.start(&format!("lease keep-alive {id}"))?;
    keep_alive.expect(&format!("lease {id} keepalived with TTL(100)\n"))?;
    drop(keep_alive);
    ctl.expect(&format!("lease revoke {id}"), "lease <id> revoked\n")?;
    ctl.expect("get --prefix leased/", "")?;
    ctl.expect(
        &format!("lease timetolive {id}"),
        "lease <id> already expired\n",
    )?;
    ctl.expect_error(
        &format!("lease keep-alive --once {id}"),
        "requested lease not found",
    )?;
    ctl.expect_error(&format!("lease revoke {id}"), "requested lease not found")?;
    ctl.expect_error(
        &format!("put --lease={id} leased/c 1"),
        "requested lease not found",
    )?;
    let short_lease_id = parse_id(&ctl.run("lease grant 1")?)?;
    ctl.expect(
        &format!("put --lease={short_lease_id} leased/short 1"),
        "OK\n",
    )?;
    ctl.retry_until("get leased/short", str::is_empty).map(drop)
}

/// Two clients compete for a lock.
pub fn check_lock(ctl: &mut Etcdctl) -> Result<()> {
    ctl.expect("lock mutex echo held", "held\n")?;
    let mut holder = ctl.start("lock mutex")?;
    let key = holder.read_line()?;
    if !key.starts_with("mutex/") {
        bail!("the holder of a lock prints {key:?}");
    }
    let mut waiter = ctl.start("lock mutex echo mine")?;
    let has_both_keys = |output: &str| output.matches("mutex/").count() == 2;
    ctl.retry_until("get --prefix mutex/ --keys-only", has_both_keys)?;
    holder.expect("\n")?;
    let holder_status = holder.interrupt()?;
    waiter.expect("mine\n")?;
    if !(holder_status.success() && waiter.wait()?.success()) {
        bail!("a lock holder failed");
    }
    ctl.expect("get --prefix mutex/", "")
}

/// Runs an election with two candidates and an observer.
pub fn check_election(ctl: &mut Etcdctl) -> Result<()> {
    let mut leader = ctl.start("elect race ann")?;
    let key = leader.read_line()?;
    leader.expect("ann\n")?;
    let mut observer = ctl.start("elect -l race")?;
    observer.expect(&format!("{key}\nann\n"))?;
    let mut challenger = ctl.start("elect race bob")?;
    let has_both_keys = |output: &str| output.matches("race/").count() == 2;
    ctl.retry_until("get --prefix race/ --keys-only", has_both_keys)?;
    leader.interrupt()?;
    let key = challenger.read_line()?;
    challenger.expect("bob\n")?;
    observer.expect(&format!("{key}\nbob\n"))?;
    challenger.interrupt()?;
    observer.interrupt()?;
    ctl.expect("get --prefix race/", "")
}

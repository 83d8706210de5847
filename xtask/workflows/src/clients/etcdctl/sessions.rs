//! Leases, locks and elections.

use anyhow::{Result, bail};

use crate::etcdctl::{Etcdctl, id_in};

/// Grants, renews and lists leases. One is revoked, one expires.
pub fn leases(ctl: &mut Etcdctl) -> Result<()> {
    ctl.expect("lease list", "found 0 leases\n")?;
    let granted = ctl.run("lease grant 100")?;
    let id = id_in(&granted)?;
    ctl.expect(&format!("put --lease={id} leased/a 1"), "OK\n")?;
    ctl.expect(&format!("put --lease={id} leased/b 2"), "OK\n")?;
    ctl.expect("put --ignore-lease leased/b 3", "OK\n")?;
    ctl.expect("lease list", "found 1 leases\n<id>\n")?;
    // Go lists the keys in random order.
    let parts = ["TTL(100s), remaining(", "leased/a", "leased/b"];
    let has_all = |printed: &str| parts.iter().all(|part| printed.contains(part));
    ctl.until(&format!("lease timetolive {id} --keys"), has_all)?;
    ctl.expect(
        &format!("lease keep-alive --once {id}"),
        "lease <id> keepalived with TTL(100)\n",
    )?;
    let mut keeper = ctl.start(&format!("lease keep-alive {id}"))?;
    keeper.expect(&format!("lease {id} keepalived with TTL(100)\n"))?;
    drop(keeper);
    ctl.expect(&format!("lease revoke {id}"), "lease <id> revoked\n")?;
    ctl.expect("get --prefix leased/", "")?;
    ctl.expect(
        &format!("lease timetolive {id}"),
        "lease <id> already expired\n",
    )?;
    ctl.refused(
        &format!("lease keep-alive --once {id}"),
        "requested lease not found",
    )?;
    ctl.refused(&format!("lease revoke {id}"), "requested lease not found")?;
    ctl.refused(
        &format!("put --lease={id} leased/c 1"),
        "requested lease not found",
    )?;
    let short = id_in(&ctl.run("lease grant 1")?)?;
    ctl.expect(&format!("put --lease={short} leased/short 1"), "OK\n")?;
    ctl.until("get leased/short", str::is_empty).map(drop)
}

/// Two clients compete for a lock.
pub fn lock(ctl: &mut Etcdctl) -> Result<()> {
    ctl.expect("lock mutex echo held", "held\n")?;
    let mut holder = ctl.start("lock mutex")?;
    let key = holder.line()?;
    if !key.starts_with("mutex/") {
        bail!("the holder of a lock prints {key:?}");
    }
    let mut waiter = ctl.start("lock mutex echo mine")?;
    let both = |printed: &str| printed.matches("mutex/").count() == 2;
    ctl.until("get --prefix mutex/ --keys-only", both)?;
    holder.expect("\n")?;
    let ended = holder.interrupt()?;
    waiter.expect("mine\n")?;
    if !(ended.success() && waiter.wait()?.success()) {
        bail!("a lock holder failed");
    }
    ctl.expect("get --prefix mutex/", "")
}

/// Runs an election with two candidates and an observer.
pub fn election(ctl: &mut Etcdctl) -> Result<()> {
    let mut leader = ctl.start("elect race ann")?;
    let key = leader.line()?;
    leader.expect("ann\n")?;
    let mut observer = ctl.start("elect -l race")?;
    observer.expect(&format!("{key}\nann\n"))?;
    let mut next = ctl.start("elect race bob")?;
    let both = |printed: &str| printed.matches("race/").count() == 2;
    ctl.until("get --prefix race/ --keys-only", both)?;
    leader.interrupt()?;
    let key = next.line()?;
    next.expect("bob\n")?;
    observer.expect(&format!("{key}\nbob\n"))?;
    next.interrupt()?;
    observer.interrupt()?;
    ctl.expect("get --prefix race/", "")
}

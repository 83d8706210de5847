//! Failpoints are set over HTTP, as etcd's own tests do it.

use std::{
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use kvstore::pb::etcdserverpb::{DefragmentRequest, LeaseRevokeRequest};
use testkit::{free_port, request};

use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, SERVING, command, eventually, get, send, url},
};

/// A member whose failpoints can be set at `port`.
struct Member {
    process: MemberProcess,
    port: u16,
}

impl Member {
    fn start(data: &Path, set: &str) -> Member {
        let ports = Ports::free();
        let mut command = command("m", data, ports);
        command.env("GOFAIL_FAILPOINTS", set);
        let mut member = Member::spawn(command, ports);
        member.process.until(SERVING);
        member
    }

    fn spawn(mut command: Command, ports: Ports) -> Member {
        let port = free_port();
        command.env("GOFAIL_HTTP", &url(port)["http://".len()..]);
        let process = MemberProcess::spawn(command, ports);
        Member { process, port }
    }

    fn set(&self, name: &str, terms: &str) {
        let response = send(self.port, "PUT", &format!("/{name}"), &[], terms);
        assert_eq!(response.status, 204, "{name}={terms}");
    }
}

#[test]
fn a_member_that_ends_at_a_failpoint_keeps_all_acknowledged_writes() {
    let data = tempfile::tempdir().unwrap();
    for point in [
        "raftBeforeSave",
        "raftAfterSave",
        "beforeCommit",
        "afterCommit",
    ] {
        let mut member = Member::start(data.path(), "");
        let before = member.process.put("key", "acknowledged").unwrap();
        let before = before.header.unwrap().revision;
        member.set(point, "panic");
        // The answer may be on its way when the process ends.
        let _ = member.process.put("key", "lost or not");
        let (log, code) = member.process.end();
        // Other threads log until the line is written.
        let last = log.iter().rfind(|line| line["level"] == "fatal");
        let last = last.expect("a reason");
        assert_eq!(
            (&last["msg"], &last["name"]),
            (&"failpoint panic".into(), &point.into())
        );
        assert_eq!(code, None, "ended by a signal");

        let member = Member::start(data.path(), "");
        let revision = member.process.revision();
        assert!(
            revision == before || revision == before + 1,
            "{revision} after {before} and {point}"
        );
    }
}

#[test]
fn failpoints_delay_and_fail_steps_while_the_member_goes_on() {
    let data = tempfile::tempdir().unwrap();
    let member = Member::start(data.path(), r#"defragdbFail=1*return("no luck")"#);
    let defragment = || member.process.call(DefragmentRequest::default());
    let refusal = defragment().unwrap_err();
    assert!(refusal.message().contains("no luck"), "{refusal}");
    defragment().unwrap();

    const DELAY: Duration = Duration::from_millis(300);
    member.set("raftBeforeSave", "sleep(300)");
    let begun = std::time::Instant::now();
    member.process.put("key", "late").unwrap();
    assert!(begun.elapsed() >= DELAY, "{:?}", begun.elapsed());
    let (_, runs) = get(member.port, "/raftBeforeSave/count");
    assert!(runs.parse::<u32>().unwrap() >= 1, "{runs}");
    let (_, list) = get(member.port, "/");
    assert!(list.contains("\nraftBeforeSave=sleep(300)\n"), "{list}");
}

#[test]
fn a_read_that_waits_for_a_slow_member_is_in_the_log() {
    let data = tempfile::tempdir().unwrap();
    let mut member = Member::start(data.path(), "");
    member.set("beforeApplyOneEntryNormal", "1*sleep(500)");
    let ports = member.process.ports;
    std::thread::scope(|scope| {
        scope.spawn(|| ports.put("key", "late").unwrap());
        // Once the put is committed, reads wait until it is applied.
        let is_delayed = || get(member.port, "/beforeApplyOneEntryNormal/count").1 == "1";
        eventually("delayed", is_delayed);
        member.process.revision();
    });
    member.process.signal_to_end();
    let (log, _) = member.process.end();
    for operation in ["linearizableReadLoop", "range", "put"] {
        let slow = log.iter().find(|line| {
            let message = line["msg"].as_str().unwrap_or_default();
            message.starts_with("trace[") && message.ends_with(operation)
        });
        let slow = slow.unwrap_or_else(|| panic!("no {operation} in {log:#?}"));
        assert!(slow["detail"].as_str().unwrap().contains(':'), "{slow}");
    }
}

/// Starts three members, and returns the leader first.
fn three(cluster: &Cluster) -> [Member; 3] {
    let mut members = [0, 1, 2].map(|at| Member::spawn(cluster.command(at), cluster.ports[at]));
    for member in &mut members {
        member.process.until(SERVING);
    }
    eventually("led", || {
        members.rotate_left(1);
        members[0].process.leads()
    });
    members
}

#[test]
fn a_leader_with_a_slow_disk_renews_leases_beside_puts() {
    // With this election timeout, a write of 1.5 s is slow and does not hang.
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let members = three(&cluster);
    let other = &members[1].process;
    let lease = 1;
    let ttl = 60;
    other.grant(lease, ttl);
    members[0].set("raftBeforeSave", "sleep(1500)");
    let ports = other.ports;
    let renewed = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !renewed.load(Relaxed) && Instant::now() < deadline {
                ports.put("key", "value").unwrap();
                thread::sleep(Duration::from_millis(10));
            }
        });
        let revision = other.revision();
        eventually("written", || other.revision() > revision + 1);
        // A stream renews its leases one after the other, so they must not wait for a write each.
        let applied = || {
            // A metrics scrape could itself take as long as a write on a busy machine.
            let read = request::serializable(request::get("key"));
            let response = members[0].process.call(read).unwrap();
            response.header.unwrap().revision
        };
        let waits = |_: &u8| {
            let before = applied();
            assert_eq!(other.renew_again(lease), ttl);
            assert_eq!(other.renew_again(lease + 1), 0);
            applied() != before
        };
        let waited = (0..10).filter(waits).count();
        // The leader has not applied this grant yet.
        other.grant(lease + 1, ttl);
        assert_eq!(other.renew_again(lease + 1), ttl);
        renewed.store(true, Relaxed);
        // If renewals waited for the disk, every round would see a write. On a busy machine, some do by chance.
        assert!(waited < 10, "{waited}");
    });
    assert!(members[0].process.leads());
}

#[test]
fn a_leader_whose_disk_hangs_in_a_quiet_cluster_hands_over_and_sends_its_clients_away() {
    const HANGS: &str = "etcdserver: the disk of this member does not complete a write";
    let cluster = Cluster::new(3, &[]);
    let members = three(&cluster);
    let leader = &members[0].process;
    let other = &members[1].process;
    let renewed = 1;
    let abandoned = 2;
    let revoked = 3;
    let ttl = 8;
    other.grant(revoked, 60);
    other.grant(renewed, ttl);
    other.grant(abandoned, ttl);
    members[0].set("raftBeforeSave", "1*sleep(25000)");
    let ports = leader.ports;
    let watcher = thread::spawn(move || MemberProcess::watch_to_the_end(ports));
    let writer = thread::spawn(move || ports.put("key", "value"));
    other.call(LeaseRevokeRequest { id: revoked }).unwrap();
    assert_eq!(
        other.renew_again(revoked),
        0,
        "the leader has not applied that"
    );
    eventually("without the abandoned lease", || {
        // Also through the member that hangs.
        assert_eq!(leader.renew_again(renewed), ttl);
        other
            .time_to_live(abandoned)
            .is_ok_and(|lease| lease.ttl == -1)
    });
    assert!(!leader.leads());
    assert_eq!(leader.probes(), [false; 3]);
    assert_eq!(watcher.join().unwrap().message(), HANGS);
    assert_eq!(writer.join().unwrap().unwrap_err().message(), HANGS);
    eventually("well", || leader.probes() == [true; 3]);
}

//! Tests of failpoints, which are set over HTTP as in etcd's own tests.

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
struct FailpointMember {
    process: MemberProcess,
    port: u16,
}

impl FailpointMember {
    fn start(data_dir: &Path, failpoints: &str) -> FailpointMember {
        let ports = Ports::free();
        let mut command = command("m", data_dir, ports);
        command.env("GOFAIL_FAILPOINTS", failpoints);
        let mut member = FailpointMember::spawn(command, ports);
        member.process.wait_for_log(SERVING);
        member
    }

    fn spawn(mut command: Command, ports: Ports) -> FailpointMember {
        let port = free_port();
        command.env("GOFAIL_HTTP", &url(port)["http://".len()..]);
        let process = MemberProcess::spawn(command, ports);
        FailpointMember { process, port }
    }

    fn set(&self, name: &str, terms: &str) {
        let response = send(self.port, "PUT", &format!("/{name}"), &[], terms);
        assert_eq!(response.status, 204, "{name}={terms}");
    }
}

#[test]
fn a_member_that_crashes_at_a_failpoint_keeps_all_acknowledged_writes() {
    let data_dir = tempfile::tempdir().unwrap();
    for failpoint in [
        "raftBeforeSave",
        "raftAfterSave",
        "beforeCommit",
        "afterCommit",
    ] {
        let mut member = FailpointMember::start(data_dir.path(), "");
        let before = member.process.put("key", "acknowledged").unwrap();
        let before = before.header.unwrap().revision;
        member.set(failpoint, "panic");
        // The response may already be in flight when the process exits.
        let _ = member.process.put("key", "lost or not");
        let (log, code) = member.process.wait_for_exit();
        // Other threads keep logging until the fatal line is written.
        let fatal_line = log.iter().rfind(|line| line["level"] == "fatal");
        let fatal_line = fatal_line.expect("a reason");
        assert_eq!(
            (&fatal_line["msg"], &fatal_line["name"]),
            (&"failpoint panic".into(), &failpoint.into())
        );
        assert_eq!(code, None, "ended by a signal");

        let member = FailpointMember::start(data_dir.path(), "");
        let revision = member.process.revision();
        assert!(
            revision == before || revision == before + 1,
            "{revision} after {before} and {failpoint}"
        );
    }
}

#[test]
fn failpoints_delay_and_fail_steps_while_the_member_keeps_running() {
    let data_dir = tempfile::tempdir().unwrap();
    let member = FailpointMember::start(data_dir.path(), r#"defragdbFail=1*return("no luck")"#);
    let defragment = || member.process.call(DefragmentRequest::default());
    let error = defragment().unwrap_err();
    assert!(error.message().contains("no luck"), "{error}");
    defragment().unwrap();

    const DELAY: Duration = Duration::from_millis(300);
    member.set("raftBeforeSave", "sleep(300)");
    let started = std::time::Instant::now();
    member.process.put("key", "late").unwrap();
    assert!(started.elapsed() >= DELAY, "{:?}", started.elapsed());
    let (_, hit_count) = get(member.port, "/raftBeforeSave/count");
    assert!(hit_count.parse::<u32>().unwrap() >= 1, "{hit_count}");
    let (_, list) = get(member.port, "/");
    assert!(list.contains("\nraftBeforeSave=sleep(300)\n"), "{list}");
}

#[test]
fn a_read_that_waits_for_a_slow_apply_is_logged_as_a_trace() {
    let data_dir = tempfile::tempdir().unwrap();
    let mut member = FailpointMember::start(data_dir.path(), "");
    member.set("beforeApplyOneEntryNormal", "1*sleep(500)");
    let ports = member.process.ports;
    std::thread::scope(|scope| {
        scope.spawn(|| ports.put("key", "late").unwrap());
        // Once the put is committed, reads wait until it is applied.
        let is_delayed = || get(member.port, "/beforeApplyOneEntryNormal/count").1 == "1";
        eventually("delayed", is_delayed);
        member.process.revision();
    });
    member.process.send_sigterm();
    let (log, _) = member.process.wait_for_exit();
    for operation in ["linearizableReadLoop", "range", "put"] {
        let trace_line = log.iter().find(|line| {
            let message = line["msg"].as_str().unwrap_or_default();
            message.starts_with("trace[") && message.ends_with(operation)
        });
        let trace_line = trace_line.unwrap_or_else(|| panic!("no {operation} in {log:#?}"));
        assert!(
            trace_line["detail"].as_str().unwrap().contains(':'),
            "{trace_line}"
        );
    }
}

/// Starts three members, and returns the leader first.
fn start_three(cluster: &Cluster) -> [FailpointMember; 3] {
    let mut members =
        [0, 1, 2].map(|index| FailpointMember::spawn(cluster.command(index), cluster.ports[index]));
    for member in &mut members {
        member.process.wait_for_log(SERVING);
    }
    eventually("led", || {
        members.rotate_left(1);
        members[0].process.is_leader()
    });
    members
}

#[test]
fn a_leader_with_a_slow_disk_renews_leases_concurrently_with_puts() {
    // With this election timeout, a write that takes 1.5 s counts as slow, but not as hung.
    let cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let members = start_three(&cluster);
    let follower = &members[1].process;
    let lease = 1;
    let ttl = 60;
    follower.grant(lease, ttl);
    members[0].set("raftBeforeSave", "sleep(1500)");
    let ports = follower.ports;
    let renewals_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !renewals_done.load(Relaxed) && Instant::now() < deadline {
                ports.put("key", "value").unwrap();
                thread::sleep(Duration::from_millis(10));
            }
        });
        let revision = follower.revision();
        eventually("written", || follower.revision() > revision + 1);
        // A stream renews its leases sequentially, so each renewal must not have to wait for a write.
        let applied_revision = || {
            // A metrics scrape could itself take as long as a write on a busy machine.
            let read = request::serializable(request::get("key"));
            let response = members[0].process.call(read).unwrap();
            response.header.unwrap().revision
        };
        let overlaps_write = |_: &u8| {
            let before = applied_revision();
            assert_eq!(follower.renew_with_retry(lease), ttl);
            assert_eq!(follower.renew_with_retry(lease + 1), 0);
            applied_revision() != before
        };
        let overlapping_rounds = (0..10).filter(overlaps_write).count();
        // The leader has not applied this grant yet.
        follower.grant(lease + 1, ttl);
        assert_eq!(follower.renew_with_retry(lease + 1), ttl);
        renewals_done.store(true, Relaxed);
        // If renewals waited for the disk, every round would see a write. On a busy machine, some do by chance.
        assert!(overlapping_rounds < 10, "{overlapping_rounds}");
    });
    assert!(members[0].process.is_leader());
}

#[test]
fn an_idle_leader_whose_disk_hangs_transfers_leadership_and_fails_its_requests() {
    const DISK_HUNG_ERROR: &str = "etcdserver: the disk of this member does not complete a write";
    let cluster = Cluster::new(3, &[]);
    let members = start_three(&cluster);
    let leader = &members[0].process;
    let follower = &members[1].process;
    let renewed_lease = 1;
    let abandoned_lease = 2;
    let revoked_lease = 3;
    let ttl = 8;
    follower.grant(revoked_lease, 60);
    follower.grant(renewed_lease, ttl);
    follower.grant(abandoned_lease, ttl);
    members[0].set("raftBeforeSave", "1*sleep(25000)");
    let ports = leader.ports;
    let watcher = thread::spawn(move || MemberProcess::watch_until_closed(ports));
    let writer = thread::spawn(move || ports.put("key", "value"));
    follower
        .call(LeaseRevokeRequest { id: revoked_lease })
        .unwrap();
    assert_eq!(
        follower.renew_with_retry(revoked_lease),
        0,
        "the leader has not applied that"
    );
    eventually("without the abandoned lease", || {
        // Renewals also work through the member whose disk hangs.
        assert_eq!(leader.renew_with_retry(renewed_lease), ttl);
        follower
            .time_to_live(abandoned_lease)
            .is_ok_and(|lease| lease.ttl == -1)
    });
    assert!(!leader.is_leader());
    assert_eq!(leader.probes(), [false; 3]);
    assert_eq!(watcher.join().unwrap().message(), DISK_HUNG_ERROR);
    assert_eq!(
        writer.join().unwrap().unwrap_err().message(),
        DISK_HUNG_ERROR
    );
    eventually("well", || leader.probes() == [true; 3]);
}

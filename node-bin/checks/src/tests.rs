//! Each check on a cluster that is healthy but for one thing. `cargo xtask monitoring doctor` has the real faults.

mod details;

use crate::{Level::*, *};

const START: f64 = 1e9;
const IDS: [&str; 3] = ["a", "b", "c"];

/// `count` events of this duration, in buckets that double from 0.1 ms.
fn events(histogram: &mut Histogram, count: f64, seconds: f64) {
    for bound in (0..16).map(|n| 0.0001 * f64::from(1 << n)) {
        let within = if seconds <= bound { count } else { 0.0 };
        histogram.add("_bucket", Some(bound), within);
    }
    histogram.add("_count", None, count);
    histogram.add("_sum", None, count * seconds);
}

/// A member that has run for `age` seconds, with 100 writes in each. The first one leads.
fn reading(id: &str, age: f64) -> Reading {
    let mut reading = Reading {
        at: START + age,
        kind: Some(Kind::Ours),
        version: Some("3.6.0".into()),
        started: Some(START),
        has_leader: Some(true),
        is_leader: Some(id == IDS[0]),
        leader_changes: Some(1.0),
        late_heartbeats: Some(0.0),
        applied: Some(100.0 * age),
        pending: Some(1.0),
        store_wait: Some(0.0),
        slow_applies: Some(0.0),
        backups: Some(1.0),
        size: Some(1e8),
        size_in_use: Some(9e7),
        quota: Some(2e9),
        revision: Some(100.0 * age),
        compact_revision: Some(0.0),
        slow_watchers: Some(0.0),
        files: Some(30.0),
        files_max: Some(1024.0),
        received_bytes: Some(1e4 * age),
        ..Reading::default()
    };
    for histogram in [&mut reading.fsync, &mut reading.commit, &mut reading.work] {
        events(histogram, 100.0 * age, 0.001);
    }
    for peer in IDS.into_iter().filter(|peer| *peer != id) {
        let link = reading.links.entry(peer.into()).or_default();
        link.is_active = true;
        link.is_attached = Some(true);
        events(&mut link.round_trip, age / 2.0, 0.0005);
    }
    reading
}

fn healthy() -> Cluster {
    let member = |id: &str| Member {
        id: id.into(),
        name: format!("n{id}"),
        before: Some(reading(id, 7200.0)),
        now: Some(reading(id, 7210.0)),
        listed: Some(IDS.map(Into::into).into()),
        clock_ahead: Some(0.0),
        certificate_left: Some(f64::INFINITY),
        is_open: Some(false),
        ..Member::default()
    };
    Cluster::new(IDS.map(member).into())
}

fn now(cluster: &mut Cluster, at: usize) -> &mut Reading {
    cluster.members[at].now.as_mut().unwrap()
}

fn both(cluster: &mut Cluster, at: usize, change: impl Fn(&mut Reading)) {
    let Member { before, now, .. } = &mut cluster.members[at];
    before.iter_mut().chain(now).for_each(change);
}

fn all(cluster: &mut Cluster, change: impl Fn(&mut Reading)) {
    (0..IDS.len()).for_each(|at| both(cluster, at, &change));
}

fn link<'a>(reading: &'a mut Reading, to: &str) -> &'a mut Link {
    reading.links.get_mut(to).unwrap()
}

fn silence(cluster: &mut Cluster, at: usize) {
    let member = &mut cluster.members[at];
    member.silent = Some("refused".into());
    member.before = None;
    member.now = None;
}

/// Gives the links of the last member this round trip.
fn far(cluster: &mut Cluster, seconds: f64) {
    for (from, to) in [(0, "c"), (1, "c"), (2, "a"), (2, "b")] {
        events(&mut link(now(cluster, from), to).round_trip, 50.0, seconds);
    }
}

fn alarm(cluster: &mut Cluster, kind: &str) {
    let member = "b".to_string();
    let kind = kind.to_string();
    all(cluster, |at| {
        at.alarms.push(Alarm {
            member: member.clone(),
            kind: kind.clone(),
        })
    });
}

fn hashes(cluster: &mut Cluster, values: [u32; 3]) {
    for (member, value) in cluster.members.iter_mut().zip(values) {
        member.hash = Some(Ok(Hash {
            value,
            compact_revision: 0,
        }));
    }
}

type Fault = fn(&mut Cluster);
type Expected = &'static [(&'static str, Level, &'static str)];

#[rustfmt::skip]
const CASES: &[(Fault, Expected)] = &[
    (|c| silence(c, 2), &[("reach", Problem, "nc"), ("quorum", Warning, "")]),
    (|c| { silence(c, 0); silence(c, 1); both(c, 2, |at| at.has_leader = Some(false)) },
        &[("reach", Problem, "na"), ("reach", Problem, "nb"), ("quorum", Problem, ""), ("leader", Problem, "")]),
    (|c| c.members[2].listed = Some(vec!["c".into()]), &[("split", Problem, "nc"), ("quorum", Warning, "")]),
    (|c| c.strangers.push("http://other:2379".into()), &[("split", Problem, "")]),
    (|c| now(c, 1).trouble = Some("disk_full".into()), &[("unwell", Problem, "nb")]),
    (|c| both(c, 2, |at| at.received_bytes = Some(5.0)), &[("cut-off", Problem, "nc"), ("quorum", Warning, "")]),
    (|c| alarm(c, "CORRUPT"), &[("corrupt", Problem, "nb")]),
    (|c| hashes(c, [1, 2, 1]), &[("corrupt", Problem, "nb")]),
    (|c| hashes(c, [1, 2, 3]), &[("corrupt", Problem, "")]),
    (|c| hashes(c, [1, 1, 1]), &[]),
    (|c| alarm(c, "NOSPACE"), &[("space-alarm", Problem, "nb")]),
    (|c| events(&mut now(c, 2).fsync, 20.0, 0.04), &[("disk-log", Warning, "nc")]),
    (|c| events(&mut now(c, 2).fsync, 5.0, 0.04), &[]),
    // Few syncs in the window, after many fast ones.
    (|c| { now(c, 2).fsync = reading("c", 7200.0).fsync; events(&mut now(c, 2).fsync, 8.0, 0.25) }, &[("disk-log", Problem, "nc")]),
    (|c| now(c, 1).store_wait = Some(2.0), &[("disk-store", Warning, "nb")]),
    (|c| { both(c, 1, |at| at.kind = Some(Kind::Go)); events(&mut now(c, 1).commit, 50.0, 0.1) }, &[("disk-store", Warning, "nb")]),
    (|c| events(&mut now(c, 1).commit, 50.0, 0.1), &[]),
    (|c| far(c, 0.2), &[("network", Problem, "nc")]),
    (|c| far(c, 0.04), &[("one-slow", Warning, "nc")]),
    (|c| { far(c, 0.2); all(c, |at| at.started = Some(START + 7150.0)) }, &[]),
    // One hiccup on each link.
    (|c| for from in [0, 1] { events(&mut link(now(c, from), "c").round_trip, 1.0, 1.0) }, &[]),
    (|c| both(c, 1, |at| link(at, "c").is_attached = Some(false)), &[("one-way", Warning, "nb")]),
    (|c| link(now(c, 1), "c").is_attached = Some(false), &[]),
    (|c| events(&mut now(c, 1).fsync, 5000.0, 0.009), &[("one-slow", Warning, "nb")]),
    (|c| events(&mut now(c, 1).work, 5000.0, 0.09), &[("one-slow", Warning, "nb")]),
    (|c| both(c, 2, |at| at.applied = Some(719_990.0)), &[("behind", Problem, "nc")]),
    (|c| both(c, 2, |at| at.applied = at.applied.map(|index| index - 2000.0)), &[("behind", Warning, "nc")]),
    (|c| all(c, |at| at.applied = Some(7.0)), &[]),
    (|c| both(c, 2, |at| { at.is_leader = Some(true); at.applied = at.applied.map(|index| index - 1.0) }), &[("leader", Problem, "nc")]),
    (|c| both(c, 2, |at| at.has_leader = Some(false)), &[("leader", Problem, "nc")]),
    (|c| now(c, 2).has_leader = Some(false), &[]),
    (|c| (0..3).for_each(|at| now(c, at).leader_changes = Some(3.0)), &[("elections", Warning, "")]),
    (|c| (0..3).for_each(|at| now(c, at).leader_changes = Some(2.0)), &[]),
    (|c| { all(c, |at| at.started = Some(START - 3e6)); now(c, 1).leader_changes = Some(7.0); all(c, |at| (at.backups, at.compacted) = (None, Some(START))) },
        &[("elections", Problem, "")]),
    (|c| c.members.push(Member { name: "d".into(), is_unstarted: true, ..Member::default() }),
        &[("quorum", Warning, ""), ("unstarted", Warning, "d"), ("even", Hint, "")]),
    (|c| now(c, 0).slow_applies = Some(30.0), &[("apply", Warning, "na")]),
    (|c| both(c, 0, |at| at.pending = Some(500.0)), &[("apply", Warning, "na")]),
    (|c| now(c, 0).late_heartbeats = Some(20.0), &[("late", Warning, "na")]),
    (|c| now(c, 0).late_heartbeats = Some(2.0), &[]),
    (|c| link(now(c, 0), "b").send_failures = 3.0, &[("drops", Warning, "nb")]),
    (|c| now(c, 0).quota = Some(1.2e8), &[("quota", Warning, "na")]),
    (|c| now(c, 0).quota = Some(1e8), &[("quota", Problem, "na")]),
    (|c| now(c, 0).quota = Some(-1.0), &[]),
    (|c| now(c, 0).size = Some(3e8), &[("free", Warning, "na")]),
    (|c| all(c, |at| at.revision = Some(2e6)), &[("compact", Warning, "")]),
    (|c| all(c, |at| (at.revision, at.compacted) = (Some(2e6), Some(START + 7000.0))), &[]),
    (|c| c.members[1].certificate_left = Some(1e6), &[("certificate", Warning, "nb")]),
    (|c| c.members[1].clock_ahead = Some(-40.0), &[("clock", Warning, "nb")]),
    (|c| now(c, 1).files = Some(900.0), &[("files", Warning, "nb")]),
    (|c| both(c, 1, |at| at.slow_watchers = Some(2.0)), &[("watchers", Warning, "nb")]),
    (|c| now(c, 1).version = Some("3.5.9".into()), &[("versions", Warning, "")]),
    (|c| now(c, 1).version = Some("3.6.9".into()), &[]),
    (|c| now(c, 1).is_downgrading = true, &[("versions", Warning, "")]),
    (|c| all(c, |at| (at.backups, at.started) = (Some(0.0), Some(START - 1e5))), &[("backup", Warning, "")]),
    (|c| c.members[0].is_open = Some(true), &[("open", Warning, "na")]),
    (|c| c.members[2].is_learner = true, &[("learner", Hint, "nc")]),
    (|c| { c.members[2].is_learner = true; both(c, 2, |at| at.applied = Some(0.0)) }, &[("learner", Warning, "nc")]),
];

#[test]
fn a_healthy_cluster_passes_every_check() {
    let report = examine(&healthy(), |_| true);
    assert_eq!(report.fine, check_ids().count(), "{report:#?}");
}

#[test]
fn each_fault_is_named_with_its_member() {
    for (at, (fault, expected)) in CASES.iter().enumerate() {
        let mut cluster = healthy();
        fault(&mut cluster);
        let findings = examine(&cluster, |_| true).findings;
        let found = findings
            .iter()
            .map(|found| (found.id, found.level, found.member.as_deref().unwrap_or("")));
        assert_eq!(
            found.collect::<Vec<_>>(),
            *expected,
            "case {at}: {findings:#?}"
        );
        assert!(
            findings
                .iter()
                .all(|found| !found.because.is_empty() && !found.steps.is_empty())
        );
    }
    for id in check_ids() {
        let detailed = details::CASES.iter().flat_map(|(_, expected, _)| *expected);
        let mut expected = CASES
            .iter()
            .flat_map(|(_, expected)| *expected)
            .chain(detailed);
        assert!(expected.any(|(found, ..)| *found == id), "no case for {id}");
    }
}

#[test]
fn a_fault_that_may_have_ended_is_a_hint_and_its_check_not_possible() {
    fn earlier(histogram: &mut Histogram) {
        *histogram = Histogram::default();
        events(histogram, 30.0, 0.3);
    }
    #[rustfmt::skip]
    let cases: [(Fault, &str, &str); 4] = [
        (|c| both(c, 2, |at| earlier(&mut at.fsync)), "disk-log", "nc had a slow disk"),
        (|c| both(c, 2, |at| { at.kind = Some(Kind::Go); earlier(&mut at.commit) }), "disk-store", "nc had a slow database"),
        (|c| for from in [0, 1] { both(c, from, |at| earlier(&mut link(at, "c").round_trip)) }, "network", "nc responded slowly"),
        (|c| all(c, |at| at.leader_changes = Some(40.0)), "elections", "the leader changed frequently"),
    ];
    for (fault, id, says) in cases {
        let mut cluster = healthy();
        fault(&mut cluster);
        let report = examine(&cluster, |_| true);
        assert_eq!(report.level(), Some(Hint), "{report:#?}");
        assert_eq!(report.findings[0].says, format!("{says} at some point"));
        assert!(report.not_possible.iter().any(|check| check.id == id));
    }
}

#[test]
fn a_snapshot_of_unknown_age_is_not_fine() {
    let mut cluster = healthy();
    all(&mut cluster, |at| at.started = Some(START - 3e7));
    let report = examine(&cluster, |id| id == "backup");
    assert!(report.is_blind() && report.not_possible[0].why.contains("1 from na in 347 days"));
    now(&mut cluster, 0).backups = Some(2.0);
    assert_eq!(examine(&cluster, |id| id == "backup").fine, 1);
}

#[test]
fn a_part_of_the_members_shows_faults_but_no_health() {
    let mut cluster = healthy();
    cluster.members.truncate(2);
    cluster.unlisted = Some("refused".into());
    now(&mut cluster, 1).trouble = Some("disk_full".into());
    let report = examine(&cluster, |_| true);
    let found: Vec<_> = report.findings.iter().map(|found| found.id).collect();
    assert!(report.is_blind() && found == ["unwell"], "{report:#?}");
}

#[test]
fn what_cannot_be_read_is_not_fine() {
    let mut cluster = healthy();
    for member in &mut cluster.members {
        member.before = None;
        member.now = None;
        member.unread = Some("404".into());
    }
    let report = examine(&cluster, |_| true);
    assert!(!report.is_conclusive() && report.level() == Some(Warning));
    let is_judged = |id: &&str| report.not_possible.iter().all(|check| check.id != *id);
    let judged: Vec<_> = check_ids().filter(is_judged).collect();
    assert_eq!(
        judged.join(" "),
        "split healing members-file unstarted certificate clock open learner even"
    );
}

#[test]
fn a_member_may_stop_if_the_others_can_stand_in() {
    #[rustfmt::skip]
    let cases: [(Fault, Answer, &str); 11] = [
        (|_| {}, Answer::Yes, "nb and nc still form a quorum. It is the leader"),
        (|c| silence(c, 0), Answer::Yes, "nb and nc still form"),
        (|c| silence(c, 1), Answer::No, "nb does not respond"),
        (|c| now(c, 1).applied = Some(720_000.0), Answer::No, "nb is 1000 entries behind"),
        (|c| now(c, 1).started = Some(START + 7200.0), Answer::No, "nb has been running for only 10 s"),
        (|c| now(c, 1).trouble = Some("stuck".into()), Answer::No, "nb is unhealthy"),
        (|c| alarm(c, "CORRUPT"), Answer::No, "nb has a CORRUPT alarm"),
        (|c| alarm(c, "NOSPACE"), Answer::Yes, "nb and nc still form"),
        (|c| now(c, 2).snapshots_in_flight = Some(1.0), Answer::No, "snapshot"),
        (|c| c.members[1].now = None, Answer::Unknown, "metrics of nb"),
        (|c| c.members.truncate(1), Answer::No, "0 would be ready"),
    ];
    for (fault, answer, why) in cases {
        let mut cluster = healthy();
        fault(&mut cluster);
        let restart = may_restart(&cluster, &cluster.members[0]);
        assert!(
            restart.answer == answer && restart.why.contains(why),
            "{why}: {restart:?}"
        );
    }
}

#[test]
fn one_name_cannot_pose_as_another() {
    let member = |(id, name): (&str, &str)| Member {
        id: id.into(),
        name: name.into(),
        ..Member::default()
    };
    let cluster = Cluster::new(
        [("1", "n"), ("2", "n"), ("3", "n\u{200b}"), ("4", "")]
            .map(member)
            .into(),
    );
    let names = ["1", "2", "3", "4"].map(|id| cluster.name_of(id));
    assert_eq!(names, ["n (1)", "n (2)", "n\\u{200b}", "4"]);
}

#[test]
fn a_scrape_is_summed_over_its_series() {
    let text = "# TYPE etcd_server_has_leader gauge\netcd_server_has_leader 1\n\
        grpc_server_started_total{grpc_method=\"Put\"} 2\ngrpc_server_started_total{grpc_method=\"Txn\"} 1e+03 17\n\
        grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Snapshot\"} 4\n\
        grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Snapshot\"} 1\n\
        rafthttp_stream_attached{Remote=\"b\",stream=\"one\"} 0\nrafthttp_stream_attached{Remote=\"b\",stream=\"two\"} 1\n\
        etcd_network_peer_round_trip_time_seconds_bucket{To=\"b\",le=\"0.1\"} 1\n\
        etcd_network_peer_round_trip_time_seconds_bucket{To=\"b\",le=\"+Inf\"} 4\n\
        etcd_network_peer_round_trip_time_seconds_count{To=\"b\"} 4\nprocess_open_fds NaN\nbroken{ 1\n{}\n";
    let reading = Reading::from_metrics(text, 0.0).unwrap();
    assert_eq!(
        (reading.requests, reading.backups, reading.files),
        (Some(1002.0), Some(4.0), None)
    );
    let link = &reading.links["b"];
    assert_eq!(
        (reading.kind, link.is_attached),
        (Some(Kind::Go), Some(false))
    );
    assert_eq!(
        link.round_trip.tail().map(|tail| (tail.slow, tail.above)),
        Some((3.0, 0.1))
    );
    assert_eq!(Reading::from_metrics("<html>", 0.0), None);
}

#[test]
fn a_huge_scrape_gives_a_small_reading() {
    let lines = (0..5000).map(|n| {
        format!(
            "rafthttp_reconnects_total{{Remote=\"{}\",cause=\"{n:0200}\"}} 1\n\
             etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{n}\"}} 1\n",
            n % 100
        )
    });
    let text = lines.collect::<String>() + "etcd_server_has_leader 1\n";
    let reading = Reading::from_metrics(&text, 0.0).unwrap();
    assert!(format!("{reading:?}").len() < 100_000);
}

#[test]
fn a_member_that_gets_a_snapshot_is_not_taken_for_broken() {
    for is_silent in [true, false] {
        let mut cluster = healthy();
        let leader = now(&mut cluster, 0);
        leader.snapshots_in_flight = Some(1.0);
        link(leader, "c").queue_bytes = Some(75e5);
        both(&mut cluster, 2, |at| {
            at.applied = Some(1.0);
            at.snapshots_in_flight = Some(1.0);
            at.trouble = Some("stuck".into());
        });
        if is_silent {
            silence(&mut cluster, 2);
        }
        let found = format!("{:?}", examine(&cluster, |_| true));
        assert!(found.contains("7.5 MB left to send"), "{found}");
        assert!(
            !found.contains("its disk may be full") && !found.contains("is not applying"),
            "{found}"
        );
    }
}

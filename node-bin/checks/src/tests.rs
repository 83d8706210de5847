//! Tests each check on a cluster that is healthy except for one fault. `cargo xtask monitoring doctor` tests with real
//! faults.

mod advice;

use crate::{Level::*, *};

const START: f64 = 1e9;
const IDS: [&str; 3] = ["a", "b", "c"];

/// Records `count` observations of the given duration, in buckets that double from 0.1 ms.
fn observe(histogram: &mut Histogram, count: f64, seconds: f64) {
    for bound in (0..16).map(|n| 0.0001 * f64::from(1 << n)) {
        let bucket_count = if seconds <= bound { count } else { 0.0 };
        histogram.add("_bucket", Some(bound), bucket_count);
    }
    histogram.add("_count", None, count);
    histogram.add("_sum", None, count * seconds);
}

/// A reading of a member that has run for `age` seconds at 100 writes per second. The first member is the leader.
fn reading(id: &str, age: f64) -> Reading {
    let mut reading = Reading {
        at: START + age,
        kind: Some(Kind::NodeBin),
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
        observe(histogram, 100.0 * age, 0.001);
    }
    for peer in IDS.into_iter().filter(|peer| *peer != id) {
        let link = reading.links.entry(peer.into()).or_default();
        link.is_active = true;
        link.is_attached = Some(true);
        observe(&mut link.round_trip, age / 2.0, 0.0005);
    }
    reading
}

fn healthy_cluster() -> Cluster {
    let member = |id: &str| Member {
        id: id.into(),
        name: format!("n{id}"),
        before: Some(reading(id, 7200.0)),
        now: Some(reading(id, 7210.0)),
        listed: Some(IDS.map(Into::into).into()),
        clock_ahead: Some(0.0),
        has_all_certificates: true,
        is_open: Some(false),
        ..Member::default()
    };
    Cluster {
        at: START + 7210.0,
        ..Cluster::new(IDS.map(member).into())
    }
}

fn latest_reading(cluster: &mut Cluster, index: usize) -> &mut Reading {
    cluster.members[index].now.as_mut().unwrap()
}

fn update_member(cluster: &mut Cluster, index: usize, change: impl Fn(&mut Reading)) {
    let Member { before, now, .. } = &mut cluster.members[index];
    before.iter_mut().chain(now).for_each(change);
}

fn update_all(cluster: &mut Cluster, change: impl Fn(&mut Reading)) {
    (0..IDS.len()).for_each(|index| update_member(cluster, index, &change));
}

fn link<'a>(reading: &'a mut Reading, to: &str) -> &'a mut Link {
    reading.links.get_mut(to).unwrap()
}

fn make_unreachable(cluster: &mut Cluster, index: usize) {
    let member = &mut cluster.members[index];
    member.unreachable = Some("refused".into());
    member.before = None;
    member.now = None;
}

/// Sets the round-trip time on all links to and from the last member.
fn set_round_trip(cluster: &mut Cluster, seconds: f64) {
    for (from, to) in [(0, "c"), (1, "c"), (2, "a"), (2, "b")] {
        observe(
            &mut link(latest_reading(cluster, from), to).round_trip,
            50.0,
            seconds,
        );
    }
}

fn raise_alarm(cluster: &mut Cluster, kind: &str) {
    let member = "b".to_string();
    let kind = kind.to_string();
    update_all(cluster, |r| {
        r.alarms.push(Alarm {
            member: member.clone(),
            kind: kind.clone(),
        })
    });
}

fn set_hashes(cluster: &mut Cluster, values: [u32; 3]) {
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
    (|c| make_unreachable(c, 2), &[("reach", Problem, "nc"), ("quorum", Warning, "")]),
    (|c| { make_unreachable(c, 0); make_unreachable(c, 1); update_member(c, 2, |r| r.has_leader = Some(false)) },
        &[("reach", Problem, "na"), ("reach", Problem, "nb"), ("quorum", Problem, ""), ("leader", Problem, "")]),
    (|c| c.members[2].listed = Some(vec!["c".into()]), &[("split", Problem, "nc"), ("quorum", Warning, "")]),
    (|c| c.foreign_endpoints.push(("http://other:2379".into(), None)), &[("split", Problem, "")]),
    (|c| latest_reading(c, 1).fault = Some("disk_full".into()), &[("unwell", Problem, "nb")]),
    (|c| update_member(c, 2, |r| r.received_bytes = Some(5.0)), &[("cut-off", Problem, "nc"), ("quorum", Warning, "")]),
    (|c| raise_alarm(c, "CORRUPT"), &[("corrupt", Problem, "nb")]),
    (|c| set_hashes(c, [1, 2, 1]), &[("corrupt", Problem, "nb")]),
    (|c| set_hashes(c, [1, 2, 3]), &[("corrupt", Problem, "")]),
    (|c| set_hashes(c, [1, 1, 1]), &[]),
    (|c| { update_all(c, |r| (r.applied, r.revision) = (Some(9.0), Some(5.0))); update_member(c, 1, |r| r.revision = Some(7.0)) }, &[("corrupt", Problem, "")]),
    (|c| { update_all(c, |r| (r.applied, r.revision) = (Some(9.0), Some(5.0))); latest_reading(c, 1).revision = Some(6.0) }, &[]),
    (|c| raise_alarm(c, "NOSPACE"), &[("space-alarm", Problem, "nb")]),
    (|c| observe(&mut latest_reading(c, 2).fsync, 20.0, 0.04), &[("disk-log", Warning, "nc")]),
    (|c| observe(&mut latest_reading(c, 2).fsync, 5.0, 0.04), &[]),
    // Only a few slow fsyncs fall in the window, after many fast ones.
    (|c| { latest_reading(c, 2).fsync = reading("c", 7200.0).fsync; observe(&mut latest_reading(c, 2).fsync, 8.0, 0.25) }, &[("disk-log", Problem, "nc")]),
    (|c| latest_reading(c, 1).store_wait = Some(2.0), &[("disk-store", Warning, "nb")]),
    (|c| { update_member(c, 1, |r| r.kind = Some(Kind::Etcd)); observe(&mut latest_reading(c, 1).commit, 50.0, 0.1) }, &[("disk-store", Warning, "nb")]),
    (|c| observe(&mut latest_reading(c, 1).commit, 50.0, 0.1), &[]),
    (|c| set_round_trip(c, 0.2), &[("network", Problem, "nc")]),
    (|c| set_round_trip(c, 0.04), &[("one-slow", Warning, "nc")]),
    (|c| { set_round_trip(c, 0.2); update_all(c, |r| r.started = Some(START + 7150.0)) }, &[]),
    // A single slow round trip on each link.
    (|c| for from in [0, 1] { observe(&mut link(latest_reading(c, from), "c").round_trip, 1.0, 1.0) }, &[]),
    (|c| update_member(c, 1, |r| link(r, "c").is_attached = Some(false)), &[("one-way", Warning, "nb")]),
    (|c| link(latest_reading(c, 1), "c").is_attached = Some(false), &[]),
    (|c| observe(&mut latest_reading(c, 1).fsync, 5000.0, 0.009), &[("one-slow", Warning, "nb")]),
    (|c| observe(&mut latest_reading(c, 1).work, 5000.0, 0.09), &[("one-slow", Warning, "nb")]),
    (|c| update_member(c, 2, |r| r.applied = Some(719_990.0)), &[("behind", Problem, "nc")]),
    (|c| update_member(c, 2, |r| r.applied = r.applied.map(|index| index - 2000.0)), &[("behind", Warning, "nc")]),
    (|c| update_all(c, |r| r.applied = Some(7.0)), &[]),
    (|c| update_member(c, 2, |r| { r.is_leader = Some(true); r.applied = r.applied.map(|index| index - 1.0) }), &[("leader", Problem, "nc")]),
    (|c| update_member(c, 2, |r| r.has_leader = Some(false)), &[("leader", Problem, "nc")]),
    (|c| latest_reading(c, 2).has_leader = Some(false), &[]),
    (|c| (0..3).for_each(|i| latest_reading(c, i).leader_changes = Some(3.0)), &[("elections", Warning, "")]),
    (|c| (0..3).for_each(|i| latest_reading(c, i).leader_changes = Some(2.0)), &[]),
    (|c| { update_all(c, |r| r.started = Some(START - 3e6)); latest_reading(c, 1).leader_changes = Some(7.0); update_all(c, |r| (r.backups, r.compacted) = (None, Some(START))) },
        &[("elections", Problem, "")]),
    (|c| c.members.push(Member { name: "d".into(), is_unstarted: true, ..Member::default() }),
        &[("quorum", Warning, ""), ("unstarted", Warning, "d"), ("even", Hint, "")]),
    (|c| latest_reading(c, 0).slow_applies = Some(30.0), &[("apply", Warning, "na")]),
    (|c| update_member(c, 0, |r| r.pending = Some(500.0)), &[("apply", Warning, "na")]),
    (|c| latest_reading(c, 0).late_heartbeats = Some(20.0), &[("late", Warning, "na")]),
    (|c| latest_reading(c, 0).late_heartbeats = Some(2.0), &[]),
    (|c| link(latest_reading(c, 0), "b").send_failures = 3.0, &[("drops", Warning, "nb")]),
    (|c| latest_reading(c, 0).quota = Some(1.2e8), &[("quota", Warning, "na")]),
    (|c| latest_reading(c, 0).quota = Some(1e8), &[("quota", Problem, "na")]),
    (|c| latest_reading(c, 0).quota = Some(-1.0), &[]),
    (|c| latest_reading(c, 0).size = Some(3e8), &[("free", Warning, "na")]),
    (|c| update_all(c, |r| r.revision = Some(2e6)), &[("compact", Warning, "")]),
    (|c| update_all(c, |r| (r.revision, r.compacted) = (Some(2e6), Some(START + 7000.0))), &[]),
    (|c| c.members[1].presented_certificates = [("cert-file".into(), Validity { begin: c.at - 3e7, end: c.at + 1e6 })].into(), &[("certificate", Warning, "nb")]),
    (|c| c.members[1].clock_ahead = Some(-40.0), &[("clock", Warning, "nb")]),
    (|c| latest_reading(c, 1).files = Some(900.0), &[("files", Warning, "nb")]),
    (|c| update_member(c, 1, |r| r.slow_watchers = Some(2.0)), &[("watchers", Warning, "nb")]),
    (|c| latest_reading(c, 1).version = Some("3.5.9".into()), &[("versions", Warning, "")]),
    (|c| latest_reading(c, 1).version = Some("3.6.9".into()), &[]),
    (|c| latest_reading(c, 1).is_downgrading = true, &[("versions", Warning, "")]),
    (|c| update_all(c, |r| (r.backups, r.started) = (Some(0.0), Some(START - 1e5))), &[("backup", Warning, "")]),
    (|c| c.members[0].is_open = Some(true), &[("open", Warning, "na")]),
    (|c| c.members[2].is_learner = true, &[("learner", Hint, "nc")]),
    (|c| { c.members[2].is_learner = true; update_member(c, 2, |r| r.applied = Some(0.0)) }, &[("learner", Warning, "nc")]),
];

#[test]
fn a_healthy_cluster_passes_every_check() {
    let report = examine(&healthy_cluster(), |_| true);
    assert_eq!(report.fine, check_ids().count(), "{report:#?}");
}

#[test]
fn each_fault_is_reported_for_the_right_member() {
    for (index, (fault, expected)) in CASES.iter().enumerate() {
        let mut cluster = healthy_cluster();
        fault(&mut cluster);
        let findings = examine(&cluster, |_| true).findings;
        let actual = findings.iter().map(|finding| {
            (
                finding.id,
                finding.level,
                finding.member.as_deref().unwrap_or(""),
            )
        });
        assert_eq!(
            actual.collect::<Vec<_>>(),
            *expected,
            "case {index}: {findings:#?}"
        );
        assert!(
            findings
                .iter()
                .all(|finding| !finding.because.is_empty() && !finding.steps.is_empty())
        );
    }
    for id in check_ids() {
        let advice_cases = advice::CASES.iter().flat_map(|(_, expected, _)| *expected);
        let mut expected = CASES
            .iter()
            .flat_map(|(_, expected)| *expected)
            .chain(advice_cases);
        assert!(
            expected.any(|(expected_id, ..)| *expected_id == id),
            "no case for {id}"
        );
    }
}

#[test]
fn a_past_fault_is_reported_as_a_hint_and_its_check_as_inconclusive() {
    fn set_slow_history(histogram: &mut Histogram) {
        *histogram = Histogram::default();
        observe(histogram, 30.0, 0.3);
    }
    #[rustfmt::skip]
    let cases: [(Fault, &str, &str); 4] = [
        (|c| update_member(c, 2, |r| set_slow_history(&mut r.fsync)), "disk-log", "nc had a slow disk"),
        (|c| update_member(c, 2, |r| { r.kind = Some(Kind::Etcd); set_slow_history(&mut r.commit) }), "disk-store", "nc had a slow database"),
        (|c| for from in [0, 1] { update_member(c, from, |r| set_slow_history(&mut link(r, "c").round_trip)) }, "network", "nc responded slowly"),
        (|c| update_all(c, |r| r.leader_changes = Some(40.0)), "elections", "the leader changed frequently"),
    ];
    for (fault, id, summary) in cases {
        let mut cluster = healthy_cluster();
        fault(&mut cluster);
        let report = examine(&cluster, |_| true);
        assert_eq!(report.level(), Some(Hint), "{report:#?}");
        assert_eq!(report.findings[0].says, format!("{summary} at some point"));
        assert!(report.not_possible.iter().any(|check| check.id == id));
    }
}

#[test]
fn a_backup_of_unknown_age_makes_the_check_inconclusive() {
    let mut cluster = healthy_cluster();
    update_all(&mut cluster, |r| r.started = Some(START - 3e7));
    let report = examine(&cluster, |id| id == "backup");
    assert!(
        report.is_blind()
            && report.not_possible[0]
                .reason
                .contains("1 from na in 347 days")
    );
    latest_reading(&mut cluster, 0).backups = Some(2.0);
    assert_eq!(examine(&cluster, |id| id == "backup").fine, 1);
}

#[test]
fn a_partial_member_list_reports_faults_but_passes_no_check() {
    let mut cluster = healthy_cluster();
    cluster.members.truncate(2);
    cluster.unlisted = Some("refused".into());
    latest_reading(&mut cluster, 1).fault = Some("disk_full".into());
    let report = examine(&cluster, |_| true);
    let ids: Vec<_> = report.findings.iter().map(|ids| ids.id).collect();
    assert!(report.is_blind() && ids == ["unwell"], "{report:#?}");
}

#[test]
fn unreadable_metrics_make_the_report_inconclusive() {
    let mut cluster = healthy_cluster();
    for member in &mut cluster.members {
        member.before = None;
        member.now = None;
        member.scrape_error = Some("404".into());
    }
    let report = examine(&cluster, |_| true);
    assert!(!report.is_conclusive() && report.level() == Some(Warning));
    let is_evaluated = |id: &&str| report.not_possible.iter().all(|check| check.id != *id);
    let evaluated: Vec<_> = check_ids().filter(is_evaluated).collect();
    assert_eq!(
        evaluated.join(" "),
        "split healing members-file unstarted certificate clock open learner even"
    );
}

#[test]
fn a_member_may_restart_if_the_others_form_a_quorum() {
    #[rustfmt::skip]
    let cases: [(Fault, Verdict, &str); 11] = [
        (|_| {}, Verdict::Yes, "nb and nc still form a quorum. It is the leader"),
        (|c| make_unreachable(c, 0), Verdict::Yes, "nb and nc still form"),
        (|c| make_unreachable(c, 1), Verdict::No, "nb does not respond"),
        (|c| latest_reading(c, 1).applied = Some(720_000.0), Verdict::No, "nb is 1000 entries behind"),
        (|c| latest_reading(c, 1).started = Some(START + 7200.0), Verdict::No, "nb has been running for only 10 s"),
        (|c| latest_reading(c, 1).fault = Some("stuck".into()), Verdict::No, "nb is unhealthy"),
        (|c| raise_alarm(c, "CORRUPT"), Verdict::No, "nb has a CORRUPT alarm"),
        (|c| raise_alarm(c, "NOSPACE"), Verdict::Yes, "nb and nc still form"),
        (|c| latest_reading(c, 2).snapshots_in_flight = Some(1.0), Verdict::No, "snapshot"),
        (|c| c.members[1].now = None, Verdict::Unknown, "metrics of nb"),
        (|c| c.members.truncate(1), Verdict::No, "0 would be ready"),
    ];
    for (fault, verdict, reason) in cases {
        let mut cluster = healthy_cluster();
        fault(&mut cluster);
        let restart = may_restart(&cluster, &cluster.members[0]);
        assert!(
            restart.verdict == verdict && restart.reason.contains(reason),
            "{reason}: {restart:?}"
        );
    }
}

#[test]
fn member_names_are_escaped_and_disambiguated() {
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
    assert_eq!(names, ["n (1)", "n (2)", "n\\u200b", "4"]);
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
        (Some(Kind::Etcd), Some(false))
    );
    assert_eq!(
        link.round_trip
            .tail()
            .map(|tail| (tail.slow_count, tail.latency)),
        Some((3.0, 0.1))
    );
    assert_eq!(Reading::from_metrics("<html>", 0.0), None);
}

#[test]
fn parsing_a_huge_metrics_scrape_retains_a_bounded_amount_of_data() {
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
fn a_member_receiving_a_snapshot_is_not_reported_as_broken() {
    for is_unreachable in [true, false] {
        let mut cluster = healthy_cluster();
        let leader = latest_reading(&mut cluster, 0);
        leader.snapshots_in_flight = Some(1.0);
        link(leader, "c").queue_bytes = Some(75e5);
        update_member(&mut cluster, 2, |r| {
            r.applied = Some(1.0);
            r.snapshots_in_flight = Some(1.0);
            r.fault = Some("stuck".into());
        });
        if is_unreachable {
            make_unreachable(&mut cluster, 2);
        }
        let report = format!("{:?}", examine(&cluster, |_| true));
        assert!(report.contains("7.5 MB left to send"), "{report}");
        assert!(
            !report.contains("its disk may be full") && !report.contains("is not applying"),
            "{report}"
        );
    }
}

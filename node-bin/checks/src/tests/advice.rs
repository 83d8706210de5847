//! The checks whose advice matters.

use super::*;

const DAY: f64 = 86_400.0;

/// Sets a member's metrics for the first and the second reading.
fn set_metrics(cluster: &mut Cluster, id: &str, before: &str, now: &str) {
    let member = cluster
        .members
        .iter_mut()
        .find(|member| member.id == id)
        .unwrap();
    for (reading, text) in [(&mut member.before, before), (&mut member.now, now)] {
        let Some(reading) = reading else { continue };
        // Leave the total as it is, which these metrics would add to.
        let received_bytes = reading.received_bytes;
        reading.add_metrics(text);
        *reading = Reading {
            received_bytes,
            ..reading.clone()
        }
        .bounded();
    }
}

fn set_constant_metrics(cluster: &mut Cluster, id: &str, text: &str) {
    set_metrics(cluster, id, text, text);
}

/// Gives the second member a certificate with the given lifetime and remaining validity, in days.
fn set_certificate(cluster: &mut Cluster, flag: &str, lifetime_days: f64, days_left: f64) {
    let [not_before, not_after] =
        [days_left - lifetime_days, days_left].map(|days| cluster.at + days * DAY);
    let text = format!(
        "node_bin_certificate_not_before_timestamp_seconds{{flag=\"{flag}\"}} {not_before}\n\
         node_bin_certificate_not_after_timestamp_seconds{{flag=\"{flag}\"}} {not_after}"
    );
    set_constant_metrics(cluster, "b", &text);
}

fn set_prefix_usage(cluster: &mut Cluster, bytes: u32) {
    let text = format!(
        "node_bin_prefix_bytes{{prefix=\"/a\\\"}}\x1b/\"}} {bytes}\nnode_bin_prefix_limit_bytes{{prefix=\"/a\\\"}}\x1b/\"}} 100"
    );
    IDS.into_iter()
        .for_each(|id| set_constant_metrics(cluster, id, &text));
}

/// Makes a member receive `bytes` bytes from one sender between the two readings.
fn set_received_bytes(cluster: &mut Cluster, id: &str, from: &str, bytes: u32) {
    let text = |bytes| format!("etcd_network_peer_received_bytes_total{{From=\"{from}\"}} {bytes}");
    set_metrics(cluster, id, &text(1000), &text(1000 + bytes));
}

/// Makes the leader receive messages from both followers.
fn receive_from_both_followers(cluster: &mut Cluster) {
    let text = |bytes| {
        ["b", "c"]
            .map(|id| format!("etcd_network_peer_received_bytes_total{{From=\"{id}\"}} {bytes}\n"))
            .concat()
    };
    set_metrics(cluster, "a", &text(1), &text(2));
}

fn set_backup_age(cluster: &mut Cluster, age: f64) {
    let text = format!(
        "node_bin_backup_covered_timestamp_seconds {}",
        cluster.at - age
    );
    set_constant_metrics(cluster, "b", &text);
}

/// Makes the second member one that has just started, and whose backup has failed.
fn fail_backup(cluster: &mut Cluster, covered_until: f64, reason: &str) {
    let started = Some(cluster.at - 600.0);
    update_member(cluster, 1, |reading| reading.started = started);
    let text = format!(
        "node_bin_backup_covered_timestamp_seconds {covered_until}\n\
         node_bin_backup_failures_total{{reason=\"{reason}\"}} 3"
    );
    set_constant_metrics(cluster, "b", &text);
}

fn lose_majority(cluster: &mut Cluster) {
    make_unreachable(cluster, 0);
    make_unreachable(cluster, 1);
    update_member(cluster, 2, |r| r.has_leader = Some(false));
}

fn make_all_etcd(cluster: &mut Cluster) {
    update_all(cluster, |r| r.kind = Some(Kind::Etcd));
}

/// Makes the etcd followers send each other 100 bytes of link heartbeats, and receive `bytes` bytes of them in total.
fn exchange_heartbeats(cluster: &mut Cluster, bytes: u32) {
    make_all_etcd(cluster);
    receive_from_both_followers(cluster);
    for (index, to) in [(1, "c"), (2, "b")] {
        link(latest_reading(cluster, index), to).sent_bytes = 100.0;
        let name = "etcd_network_peer_received_bytes_total";
        let now = format!("{name}{{From=\"0\"}} {bytes}\n{name}{{From=\"a\"}} 3600");
        set_metrics(
            cluster,
            IDS[index],
            &format!("{name}{{From=\"0\"}} 0"),
            &now,
        );
    }
}

const HEAL_LEARNING_METRICS: &str =
    "node_bin_heal_step{step=\"learning\"} 1\nnode_bin_heal_step{step=\"waiting\"} 0";
const PENDING_EVENTS_METRIC: &str = "etcd_debugging_mvcc_pending_events_total 500";

type Fault = fn(&mut Cluster);

/// Each case has a string that the report must contain, or must not contain if it starts with `!`.
#[rustfmt::skip]
pub(super) const CASES: &[(Fault, Expected, &str)] = &[
    (|c| set_certificate(c, "peer-cert-file", 365.0, 2.0), &[("certificate", Problem, "nb")], "--peer-key-file"),
    (|c| set_certificate(c, "cert-file", 365.0, -1.0), &[("certificate", Problem, "nb")], "expired 24 h ago"),
    (|c| set_certificate(c, "cert-file", 365.0, 366.0), &[("certificate", Problem, "nb")], "is not valid for another"),
    (|c| set_certificate(c, "cert-file", 1.0, 0.3), &[], ""),
    (|c| set_certificate(c, "trusted-ca-file", 3650.0, 100.0), &[("certificate", Warning, "nb")], "a new CA"),
    (|c| set_certificate(c, "trusted-ca-file", 36_500.0, 400.0), &[], ""),
    (|c| c.certificates = [("cert".into(), Validity { begin: 0.0, end: START })].into(), &[("certificate", Problem, "")], "`--cert`"),
    (|c| set_prefix_usage(c, 100), &[("prefix", Problem, "")], r#"/a\"}\\x1b/ is full"#),
    (|c| set_prefix_usage(c, 90), &[("prefix", Warning, "")], "nearly full"),
    (|c| set_prefix_usage(c, 50), &[], ""),
    // A rejection is enough, even without a known limit.
    (|c| set_metrics(c, "a", "node_bin_prefix_refusals_total{prefix=\"p\"} 1", "node_bin_prefix_refusals_total{prefix=\"p\"} 2"),
        &[("prefix", Problem, "")], "p is full"),
    (|c| { c.members[2].is_learner = true; set_constant_metrics(c, "c", HEAL_LEARNING_METRICS) }, &[("healing", Warning, "nc")], "!promote"),
    (|c| set_constant_metrics(c, "c", "node_bin_members_file_differs 1\nnode_bin_members_file_blocked{reason=\"lists_differ\",member=\"nb\"} 1"), &[("members-file", Warning, "nc")], "nb has a different members file"),
    (|c| set_constant_metrics(c, "c", "node_bin_heals_total{reason=\"empty\"} 1"), &[("healing", Hint, "nc")], "Check its disk"),
    (|c| { latest_reading(c, 0).size = Some(3e8); set_constant_metrics(c, "a", "node_bin_auto_defrag 1") }, &[("free", Hint, "na")], "!etcdctl defrag"),
    (|c| { raise_alarm(c, "NOSPACE"); set_constant_metrics(c, "a", "node_bin_auto_defrag 1") }, &[("space-alarm", Problem, "nb")], "needed for nb and nc"),
    (|c| raise_alarm(c, "CORRUPT"), &[("corrupt", Problem, "nb")], "!member remove"),
    (|c| { raise_alarm(c, "CORRUPT"); set_hashes(c, [2, 1, 1]) }, &[("corrupt", Problem, "nb"), ("corrupt", Problem, "na")], "!member remove b"),
    (|c| set_hashes(c, [1, 2, 1]), &[("corrupt", Problem, "nb")], "member remove b"),
    (|c| { set_hashes(c, [1, 2, 1]); set_constant_metrics(c, "b", "node_bin_heal_step{step=\"waiting\"} 0") }, &[("corrupt", Problem, "nb")], "!member remove"),
    (|c| latest_reading(c, 1).fault = Some("too_hot".into()), &[("unwell", Problem, "nb")], "nb reports the fault `too_hot`"),
    (|c| lose_majority(c), &[("reach", Problem, "na"), ("reach", Problem, "nb"), ("quorum", Problem, ""), ("leader", Problem, "")],
        "!there is no leader"),
    // Admission control.
    (|c| set_metrics(c, "b", "", "node_bin_in_flight_refused_total 3"), &[("overload", Problem, "nb")], "rejected 3"),
    (|c| set_constant_metrics(c, "b", "node_bin_in_flight_refused_total 3"), &[], ""),
    (|c| set_constant_metrics(c, "b", "node_bin_in_flight_waiting 8"), &[("overload", Warning, "nb")], "about 8"),
    (|c| set_metrics(c, "b", "", "node_bin_in_flight_waiting 8"), &[], ""),
    (|c| set_metrics(c, "b", "", "node_bin_in_flight_wait_duration_seconds_sum 50"), &[("overload", Warning, "nb")], "about 5"),
    // Learners.
    (|c| { c.members[2].is_learner = true; update_member(c, 2, |r| r.received_bytes = Some(5.0)) }, &[("cut-off", Problem, "nc")], "!promote"),
    (|c| { c.members.truncate(2); c.members[1].is_learner = true; (0..2).for_each(|i| update_member(c, i, |i| i.received_bytes = Some(5.0))) },
        &[("cut-off", Problem, "nb")], "!no quorum"),
    (|c| { c.members[2].is_learner = true; make_unreachable(c, 0); update_member(c, 1, |r| (r.has_leader, r.applied) = (Some(false), Some(7.0))) },
        &[("reach", Problem, "na"), ("quorum", Problem, ""), ("leader", Problem, "")], "!disk is probably hung"),
    // Links that work in one direction, or are silent.
    (|c| set_received_bytes(c, "a", "b", 50), &[("cut-off", Problem, "nc"), ("quorum", Warning, "")], "is not getting through to the leader"),
    (|c| update_member(c, 1, |r| link(r, "c").is_active = false), &[("one-way", Warning, "nc")], "does not receive connections from nb"),
    (|c| exchange_heartbeats(c, 100), &[("one-way", Warning, "nb"), ("one-way", Warning, "nc")], "nb has no link to nc"),
    (|c| exchange_heartbeats(c, 200), &[], ""),
    (|c| { exchange_heartbeats(c, 100); (0..3).for_each(|i| latest_reading(c, i).leader_changes = Some(2.0)) }, &[], ""),
    (|c| { update_all(c, |r| (r.backups, r.started) = (Some(0.0), Some(START - 1e5))); set_backup_age(c, 5.0) }, &[], "!backup"),
    (|c| set_backup_age(c, 1000.0), &[("backup", Warning, "nb")], "no writes from the last 17 min"),
    (|c| set_backup_age(c, START + 7210.0), &[("backup", Warning, "nb")], "not stored a base snapshot in 2 h"),
    (|c| fail_backup(c, 0.0, "denied"), &[("backup", Warning, "nb")], "no confirmed continuous backup"),
    (|c| fail_backup(c, 0.0, "quorum"), &[], "!no confirmed"),
    (|c| { let covered_until = c.at - 5.0; fail_backup(c, covered_until, "bucket") }, &[], "!no confirmed"),
    // Members that only the observer cannot reach.
    (|c| { make_unreachable(c, 2); receive_from_both_followers(c) }, &[], "nc cannot be reached from here"),
    (|c| { make_unreachable(c, 0); make_unreachable(c, 2); set_received_bytes(c, "b", "a", 50) }, &[], "nc cannot be reached from here"),
    (|c| { make_unreachable(c, 2); set_received_bytes(c, "a", "c", 0) }, &[("reach", Problem, "nc"), ("quorum", Warning, "")], "its process"),
    (|c| { make_unreachable(c, 2); (0..2).for_each(|i| link(latest_reading(c, i), "c").is_active = false) },
        &[("reach", Problem, "nc"), ("quorum", Warning, "")], "cannot reach it either"),
    (|c| lose_majority(c), &[("reach", Problem, "na"), ("reach", Problem, "nb"), ("quorum", Problem, ""), ("leader", Problem, "")],
        "run `etcdutl recover --data-dir DIR` on nc"),
    (|c| update_all(c, |r| (r.received_bytes, r.has_leader, r.is_leader) = (Some(5.0), Some(false), Some(false))),
        &[("cut-off", Problem, "na"), ("cut-off", Problem, "nb"), ("cut-off", Problem, "nc"), ("quorum", Problem, ""), ("leader", Problem, "")],
        "!etcdutl recover"),
    (|c| { make_all_etcd(c); update_member(c, 1, |r| r.slow_watchers = Some(2.0)) }, &[], "may simply be new"),
    (|c| { make_all_etcd(c); update_member(c, 1, |r| r.slow_watchers = Some(2.0)); set_constant_metrics(c, "b", PENDING_EVENTS_METRIC) }, &[("watchers", Warning, "nb")], ""),
];

#[test]
fn findings_and_advice_fit_the_fault() {
    for (index, (fault, expected, text)) in CASES.iter().enumerate() {
        let mut cluster = healthy_cluster();
        fault(&mut cluster);
        cluster.classify_unreachable();
        let report = examine(&cluster, |_| true);
        let actual = report.findings.iter();
        let actual = actual.map(|finding| {
            (
                finding.id,
                finding.level,
                finding.member.as_deref().unwrap_or(""),
            )
        });
        let report_text = format!("{report:?}");
        assert_eq!(
            actual.collect::<Vec<_>>(),
            *expected,
            "case {index}: {report_text}"
        );
        let contains_text = report_text.contains(text.trim_start_matches('!'));
        assert_eq!(
            contains_text,
            !text.starts_with('!'),
            "case {index}: {report_text}"
        );
    }
}

#[test]
fn a_leader_may_stop_only_if_the_others_can_elect_one() {
    fn cut_link(cluster: &mut Cluster) {
        link(latest_reading(cluster, 1), "c").is_active = false;
    }
    #[rustfmt::skip]
    let cases: [(Fault, usize, Verdict); 12] = [
        (|c| set_received_bytes(c, "a", "b", 50), 1, Verdict::No),
        (|c| latest_reading(c, 2).applied = Some(719_999.0), 1, Verdict::No),
        (|c| set_certificate(c, "peer-cert-file", 365.0, -1.0), 2, Verdict::No),
        (|c| { exchange_heartbeats(c, 200); c.members[0].before.as_mut().unwrap().is_leader = Some(false) }, 1, Verdict::Unknown),
        (|c| { exchange_heartbeats(c, 100); update_member(c, 0, |r| r.kind = Some(Kind::NodeBin)) }, 0, Verdict::Yes),
        (|c| { exchange_heartbeats(c, 50); update_member(c, 0, |r| r.kind = Some(Kind::NodeBin)) }, 0, Verdict::Unknown),
        // In a 4 s window, timing jitter alone can account for 50% more heartbeats.
        (|c| { exchange_heartbeats(c, 150); (0..3).for_each(|i| latest_reading(c, i).at -= 6.0) }, 0, Verdict::Unknown),
        (|c| cut_link(c), 0, Verdict::No),
        (|c| cut_link(c), 1, Verdict::Yes),
        (|c| exchange_heartbeats(c, 200), 0, Verdict::Yes),
        (|c| exchange_heartbeats(c, 100), 0, Verdict::Unknown),
        (|c| exchange_heartbeats(c, 100), 2, Verdict::Yes),
    ];
    for (fault, index, verdict) in cases {
        let mut cluster = healthy_cluster();
        fault(&mut cluster);
        let restart = may_restart(&cluster, &cluster.members[index]);
        assert_eq!(restart.verdict, verdict, "{restart:?}");
        assert!(
            verdict == Verdict::Yes || index > 0 || restart.reason.contains("between nb and nc")
        );
    }
}

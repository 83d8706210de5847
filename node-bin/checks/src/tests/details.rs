//! The checks that need a [`Context`], and their advice.

use super::*;

const DAY: f64 = 86_400.0;

/// Sets a member's metrics for the first and the second reading.
fn set_metrics(context: &mut Context, id: &str, before: &str, now: &str) {
    let details = context.members.entry(id.into()).or_default();
    [details.before, details.now] = [before, now].map(ExtraMetrics::from_metrics);
}

fn set_constant_metrics(context: &mut Context, id: &str, text: &str) {
    set_metrics(context, id, text, text);
}

/// Gives the second member a certificate with the given lifetime and remaining validity, in days.
fn set_certificate(context: &mut Context, flag: &str, lifetime_days: f64, days_left: f64) {
    let [not_before, not_after] =
        [days_left - lifetime_days, days_left].map(|days| context.at + days * DAY);
    let text = format!(
        "node_bin_certificate_not_before_timestamp_seconds{{flag=\"{flag}\"}} {not_before}\n\
         node_bin_certificate_not_after_timestamp_seconds{{flag=\"{flag}\"}} {not_after}"
    );
    set_constant_metrics(context, "b", &text);
}

fn set_prefix_usage(context: &mut Context, bytes: u32) {
    let text = format!(
        "node_bin_prefix_bytes{{prefix=\"/a\\\"}}\x1b/\"}} {bytes}\nnode_bin_prefix_limit_bytes{{prefix=\"/a\\\"}}\x1b/\"}} 100"
    );
    IDS.into_iter()
        .for_each(|id| set_constant_metrics(context, id, &text));
}

/// Makes a member receive `bytes` bytes from one sender between the two readings.
fn set_received_bytes(context: &mut Context, id: &str, from: &str, bytes: u32) {
    let text = |bytes| format!("etcd_network_peer_received_bytes_total{{From=\"{from}\"}} {bytes}");
    set_metrics(context, id, &text(1000), &text(1000 + bytes));
}

/// Makes the leader receive messages from both followers.
fn receive_from_both_followers(context: &mut Context) {
    let text = |bytes| {
        ["b", "c"]
            .map(|id| format!("etcd_network_peer_received_bytes_total{{From=\"{id}\"}} {bytes}\n"))
            .concat()
    };
    set_metrics(context, "a", &text(1), &text(2));
}

fn set_backup_age(context: &mut Context, age: f64) {
    let text = format!(
        "node_bin_backup_covered_timestamp_seconds {}",
        context.at - age
    );
    set_constant_metrics(context, "b", &text);
}

fn lose_majority(cluster: &mut Cluster) {
    make_unreachable(cluster, 0);
    make_unreachable(cluster, 1);
    update_member(cluster, 2, |r| r.has_leader = Some(false));
}

fn make_all_etcd(cluster: &mut Cluster) {
    update_all(cluster, |r| r.kind = Some(Kind::Go));
}

/// Makes the etcd followers send each other 100 bytes of link heartbeats, and receive `bytes` bytes of them in total.
fn exchange_heartbeats(cluster: &mut Cluster, context: &mut Context, bytes: u32) {
    make_all_etcd(cluster);
    receive_from_both_followers(context);
    for (index, to) in [(1, "c"), (2, "b")] {
        link(latest_reading(cluster, index), to).sent_bytes = 100.0;
        let name = "etcd_network_peer_received_bytes_total";
        let now = format!("{name}{{From=\"0\"}} {bytes}\n{name}{{From=\"a\"}} 3600");
        set_metrics(
            context,
            IDS[index],
            &format!("{name}{{From=\"0\"}} 0"),
            &now,
        );
    }
}

const HEAL_LEARNING_METRICS: &str =
    "node_bin_heal_step{step=\"learning\"} 1\nnode_bin_heal_step{step=\"waiting\"} 0";
const PENDING_EVENTS_METRIC: &str = "etcd_debugging_mvcc_pending_events_total 500";

type ContextFault = fn(&mut Cluster, &mut Context);

/// Each case has a string that the report must contain, or must not contain if it starts with `!`.
#[rustfmt::skip]
pub(super) const CASES: &[(ContextFault, Expected, &str)] = &[
    (|_, ctx| set_certificate(ctx, "peer-cert-file", 365.0, 2.0), &[("certificate", Problem, "nb")], "--peer-key-file"),
    (|_, ctx| set_certificate(ctx, "cert-file", 365.0, -1.0), &[("certificate", Problem, "nb")], "expired 24 h ago"),
    (|_, ctx| set_certificate(ctx, "cert-file", 365.0, 366.0), &[("certificate", Problem, "nb")], "is not valid for another"),
    (|_, ctx| set_certificate(ctx, "cert-file", 1.0, 0.3), &[], ""),
    (|_, ctx| set_certificate(ctx, "trusted-ca-file", 3650.0, 100.0), &[("certificate", Warning, "nb")], "a new CA"),
    (|_, ctx| set_certificate(ctx, "trusted-ca-file", 36_500.0, 400.0), &[], ""),
    (|_, ctx| ctx.certificates = [("cert".into(), Validity { begin: 0.0, end: START })].into(), &[("certificate", Problem, "")], "`--cert`"),
    (|_, ctx| set_prefix_usage(ctx, 100), &[("prefix", Problem, "")], r#"/a\"}\\x1b/ is full"#),
    (|_, ctx| set_prefix_usage(ctx, 90), &[("prefix", Warning, "")], "nearly full"),
    (|_, ctx| set_prefix_usage(ctx, 50), &[], ""),
    // A member that runs an earlier release does not report its limit.
    (|_, ctx| set_metrics(ctx, "a", "node_bin_prefix_refusals_total{prefix=\"p\"} 1", "node_bin_prefix_refusals_total{prefix=\"p\"} 2"),
        &[("prefix", Problem, "")], "p is full"),
    (|c, ctx| { c.members[2].is_learner = true; set_constant_metrics(ctx, "c", HEAL_LEARNING_METRICS) }, &[("healing", Warning, "nc")], "!promote"),
    (|_, ctx| set_constant_metrics(ctx, "c", "node_bin_members_file_differs 1\nnode_bin_members_file_blocked{reason=\"lists_differ\",member=\"nb\"} 1"), &[("members-file", Warning, "nc")], "nb has a different members file"),
    (|_, ctx| set_constant_metrics(ctx, "c", "node_bin_heals_total{reason=\"empty\"} 1"), &[("healing", Hint, "nc")], "Check its disk"),
    (|c, ctx| { latest_reading(c, 0).size = Some(3e8); set_constant_metrics(ctx, "a", "node_bin_auto_defrag 1") }, &[("free", Hint, "na")], "!etcdctl defrag"),
    (|c, ctx| { raise_alarm(c, "NOSPACE"); set_constant_metrics(ctx, "a", "node_bin_auto_defrag 1") }, &[("space-alarm", Problem, "nb")], "needed for nb and nc"),
    (|c, _| raise_alarm(c, "CORRUPT"), &[("corrupt", Problem, "nb")], "!member remove"),
    (|c, _| { raise_alarm(c, "CORRUPT"); set_hashes(c, [2, 1, 1]) }, &[("corrupt", Problem, "nb"), ("corrupt", Problem, "na")], "!member remove b"),
    (|c, _| set_hashes(c, [1, 2, 1]), &[("corrupt", Problem, "nb")], "member remove b"),
    (|c, ctx| { set_hashes(c, [1, 2, 1]); set_constant_metrics(ctx, "b", "node_bin_heal_step{step=\"waiting\"} 0") }, &[("corrupt", Problem, "nb")], "!member remove"),
    (|c, _| latest_reading(c, 1).trouble = Some("too_hot".into()), &[("unwell", Problem, "nb")], "nb reports the fault `too_hot`"),
    (|c, _| lose_majority(c), &[("reach", Problem, "na"), ("reach", Problem, "nb"), ("quorum", Problem, ""), ("leader", Problem, "")],
        "!there is no leader"),
    // Admission control.
    (|_, ctx| set_metrics(ctx, "b", "", "node_bin_in_flight_refused_total 3"), &[("overload", Problem, "nb")], "rejected 3"),
    (|_, ctx| set_constant_metrics(ctx, "b", "node_bin_in_flight_refused_total 3"), &[], ""),
    (|_, ctx| set_constant_metrics(ctx, "b", "node_bin_in_flight_waiting 8"), &[("overload", Warning, "nb")], "about 8"),
    (|_, ctx| set_metrics(ctx, "b", "", "node_bin_in_flight_waiting 8"), &[], ""),
    (|_, ctx| set_metrics(ctx, "b", "", "node_bin_in_flight_wait_duration_seconds_sum 50"), &[("overload", Warning, "nb")], "about 5"),
    // Learners.
    (|c, _| { c.members[2].is_learner = true; update_member(c, 2, |r| r.received_bytes = Some(5.0)) }, &[("cut-off", Problem, "nc")], "!promote"),
    (|c, _| { c.members.truncate(2); c.members[1].is_learner = true; (0..2).for_each(|i| update_member(c, i, |i| i.received_bytes = Some(5.0))) },
        &[("cut-off", Problem, "nb")], "!no quorum"),
    (|c, _| { c.members[2].is_learner = true; make_unreachable(c, 0); update_member(c, 1, |r| (r.has_leader, r.applied) = (Some(false), Some(7.0))) },
        &[("reach", Problem, "na"), ("quorum", Problem, ""), ("leader", Problem, "")], "!disk is probably hung"),
    // Links that work in one direction, or are silent.
    (|_, ctx| set_received_bytes(ctx, "a", "b", 50), &[("cut-off", Problem, "nc"), ("quorum", Warning, "")], "is not getting through to the leader"),
    (|c, _| update_member(c, 1, |r| link(r, "c").is_active = false), &[("one-way", Warning, "nc")], "does not receive connections from nb"),
    (|c, ctx| exchange_heartbeats(c, ctx, 100), &[("one-way", Warning, "nb"), ("one-way", Warning, "nc")], "nb has no link to nc"),
    (|c, ctx| exchange_heartbeats(c, ctx, 200), &[], ""),
    (|c, ctx| { exchange_heartbeats(c, ctx, 100); (0..3).for_each(|i| latest_reading(c, i).leader_changes = Some(2.0)) }, &[], ""),
    (|c, ctx| { update_all(c, |r| (r.backups, r.started) = (Some(0.0), Some(START - 1e5))); set_backup_age(ctx, 5.0) }, &[], "!backup"),
    (|_, ctx| set_backup_age(ctx, 1000.0), &[("backup", Warning, "nb")], "no writes from the last 17 min"),
    (|_, ctx| set_backup_age(ctx, ctx.at), &[("backup", Warning, "nb")], "not stored a base snapshot in 2 h"),
    // Members that only the observer cannot reach.
    (|c, ctx| { make_unreachable(c, 2); receive_from_both_followers(ctx) }, &[], "nc cannot be reached from here"),
    (|c, ctx| { make_unreachable(c, 0); make_unreachable(c, 2); set_received_bytes(ctx, "b", "a", 50) }, &[], "nc cannot be reached from here"),
    (|c, ctx| { make_unreachable(c, 2); set_received_bytes(ctx, "a", "c", 0) }, &[("reach", Problem, "nc"), ("quorum", Warning, "")], "its process"),
    (|c, _| { make_unreachable(c, 2); (0..2).for_each(|i| link(latest_reading(c, i), "c").is_active = false) },
        &[("reach", Problem, "nc"), ("quorum", Warning, "")], "cannot reach it either"),
    (|c, _| lose_majority(c), &[("reach", Problem, "na"), ("reach", Problem, "nb"), ("quorum", Problem, ""), ("leader", Problem, "")],
        "run `etcdutl recover --data-dir DIR` on nc"),
    (|c, _| update_all(c, |r| (r.received_bytes, r.has_leader, r.is_leader) = (Some(5.0), Some(false), Some(false))),
        &[("cut-off", Problem, "na"), ("cut-off", Problem, "nb"), ("cut-off", Problem, "nc"), ("quorum", Problem, ""), ("leader", Problem, "")],
        "!etcdutl recover"),
    (|c, _| { make_all_etcd(c); update_member(c, 1, |r| r.slow_watchers = Some(2.0)) }, &[], "may simply be new"),
    (|c, ctx| { make_all_etcd(c); update_member(c, 1, |r| r.slow_watchers = Some(2.0)); set_constant_metrics(ctx, "b", PENDING_EVENTS_METRIC) }, &[("watchers", Warning, "nb")], ""),
];

fn context() -> Context {
    Context {
        at: START + 7210.0,
        ..Context::default()
    }
}

#[test]
fn findings_and_advice_depend_on_the_context() {
    for (index, (fault, expected, text)) in CASES.iter().enumerate() {
        let mut cluster = healthy_cluster();
        let mut context = context();
        fault(&mut cluster, &mut context);
        context.classify_unreachable(&mut cluster);
        let report = run_checks_with_context(&cluster, &context, |_| true);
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
    let cases: [(ContextFault, usize, Answer); 12] = [
        (|_, ctx| set_received_bytes(ctx, "a", "b", 50), 1, Answer::No),
        (|c, _| latest_reading(c, 2).applied = Some(719_999.0), 1, Answer::No),
        (|_, ctx| set_certificate(ctx, "peer-cert-file", 365.0, -1.0), 2, Answer::No),
        (|c, ctx| { exchange_heartbeats(c, ctx, 200); c.members[0].before.as_mut().unwrap().is_leader = Some(false) }, 1, Answer::Unknown),
        (|c, ctx| { exchange_heartbeats(c, ctx, 100); update_member(c, 0, |r| r.kind = Some(Kind::Ours)) }, 0, Answer::Yes),
        (|c, ctx| { exchange_heartbeats(c, ctx, 50); update_member(c, 0, |r| r.kind = Some(Kind::Ours)) }, 0, Answer::Unknown),
        // In a 4 s window, timing jitter alone can account for 50% more heartbeats.
        (|c, ctx| { exchange_heartbeats(c, ctx, 150); (0..3).for_each(|i| latest_reading(c, i).at -= 6.0) }, 0, Answer::Unknown),
        (|c, _| cut_link(c), 0, Answer::No),
        (|c, _| cut_link(c), 1, Answer::Yes),
        (|c, ctx| exchange_heartbeats(c, ctx, 200), 0, Answer::Yes),
        (|c, ctx| exchange_heartbeats(c, ctx, 100), 0, Answer::Unknown),
        (|c, ctx| exchange_heartbeats(c, ctx, 100), 2, Answer::Yes),
    ];
    for (fault, index, verdict) in cases {
        let mut cluster = healthy_cluster();
        let mut context = context();
        fault(&mut cluster, &mut context);
        let restart = may_restart_in(&cluster, &context, &cluster.members[index]);
        assert_eq!(restart.answer, verdict, "{restart:?}");
        assert!(verdict == Answer::Yes || index > 0 || restart.why.contains("between nb and nc"));
    }
}

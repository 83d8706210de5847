//! The checks that need a [`Context`], and their advice.

use super::*;

const DAY: f64 = 86_400.0;

/// Gives a member these metrics at the first look and at the second.
fn metrics(context: &mut Context, id: &str, before: &str, now: &str) {
    let details = context.members.entry(id.into()).or_default();
    [details.before, details.now] = [before, now].map(Extras::from_metrics);
}

fn always(context: &mut Context, id: &str, text: &str) {
    metrics(context, id, text, text);
}

/// Gives the second member a certificate with this life, and these days left.
fn certificate(context: &mut Context, flag: &str, life: f64, left: f64) {
    let [begin, end] = [left - life, left].map(|days| context.at + days * DAY);
    let text = format!(
        "node_bin_certificate_not_before_timestamp_seconds{{flag=\"{flag}\"}} {begin}\n\
         node_bin_certificate_not_after_timestamp_seconds{{flag=\"{flag}\"}} {end}"
    );
    always(context, "b", &text);
}

fn prefix(context: &mut Context, bytes: u32) {
    let text = format!(
        "node_bin_prefix_bytes{{prefix=\"/a\\\"}}\x1b/\"}} {bytes}\nnode_bin_prefix_limit_bytes{{prefix=\"/a\\\"}}\x1b/\"}} 100"
    );
    IDS.into_iter().for_each(|id| always(context, id, &text));
}

/// Lets a member receive so many bytes from one sender between the looks.
fn hears(context: &mut Context, id: &str, from: &str, bytes: u32) {
    let text = |bytes| format!("etcd_network_peer_received_bytes_total{{From=\"{from}\"}} {bytes}");
    metrics(context, id, &text(1000), &text(1000 + bytes));
}

/// Lets the leader hear both followers.
fn hear_both(context: &mut Context) {
    let text = |bytes| {
        ["b", "c"]
            .map(|id| format!("etcd_network_peer_received_bytes_total{{From=\"{id}\"}} {bytes}\n"))
            .concat()
    };
    metrics(context, "a", &text(1), &text(2));
}

fn covered(context: &mut Context, age: f64) {
    let text = format!(
        "node_bin_backup_covered_timestamp_seconds {}",
        context.at - age
    );
    always(context, "b", &text);
}

fn lose_majority(cluster: &mut Cluster) {
    silence(cluster, 0);
    silence(cluster, 1);
    both(cluster, 2, |at| at.has_leader = Some(false));
}

fn of_go(cluster: &mut Cluster) {
    all(cluster, |at| at.kind = Some(Kind::Go));
}

/// Go's followers send 100 bytes of link heartbeats to each other, and receive so many in all.
fn exchange(cluster: &mut Cluster, context: &mut Context, bytes: u32) {
    of_go(cluster);
    hear_both(context);
    for (at, to) in [(1, "c"), (2, "b")] {
        link(now(cluster, at), to).sent_bytes = 100.0;
        let name = "etcd_network_peer_received_bytes_total";
        let now = format!("{name}{{From=\"0\"}} {bytes}\n{name}{{From=\"a\"}} 3600");
        metrics(context, IDS[at], &format!("{name}{{From=\"0\"}} 0"), &now);
    }
}

const LEARNING: &str =
    "node_bin_heal_step{step=\"learning\"} 1\nnode_bin_heal_step{step=\"waiting\"} 0";
const PENDING: &str = "etcd_debugging_mvcc_pending_events_total 500";

type Detailed = fn(&mut Cluster, &mut Context);

/// Each with a text that the report has, or lacks if it begins with `!`.
#[rustfmt::skip]
pub(super) const CASES: &[(Detailed, Expected, &str)] = &[
    (|_, x| certificate(x, "peer-cert-file", 365.0, 2.0), &[("certificate", Problem, "nb")], "--peer-key-file"),
    (|_, x| certificate(x, "cert-file", 365.0, -1.0), &[("certificate", Problem, "nb")], "expired 24 h ago"),
    (|_, x| certificate(x, "cert-file", 365.0, 366.0), &[("certificate", Problem, "nb")], "is not valid for another"),
    (|_, x| certificate(x, "cert-file", 1.0, 0.3), &[], ""),
    (|_, x| certificate(x, "trusted-ca-file", 3650.0, 100.0), &[("certificate", Warning, "nb")], "a new CA"),
    (|_, x| certificate(x, "trusted-ca-file", 36_500.0, 400.0), &[], ""),
    (|_, x| x.certificates = [("cert".into(), Lifetime { begin: 0.0, end: START })].into(), &[("certificate", Problem, "")], "`--cert`"),
    (|_, x| prefix(x, 100), &[("prefix", Problem, "")], r#"/a\"}\\x1b/ is full"#),
    (|_, x| prefix(x, 90), &[("prefix", Warning, "")], "nearly full"),
    (|_, x| prefix(x, 50), &[], ""),
    // A member of an earlier release does not tell its limit.
    (|_, x| metrics(x, "a", "node_bin_prefix_refusals_total{prefix=\"p\"} 1", "node_bin_prefix_refusals_total{prefix=\"p\"} 2"),
        &[("prefix", Problem, "")], "p is full"),
    (|c, x| { c.members[2].is_learner = true; always(x, "c", LEARNING) }, &[("healing", Warning, "nc")], "!promote"),
    (|_, x| always(x, "c", "node_bin_members_file_differs 1\nnode_bin_members_file_blocked{reason=\"lists_differ\",member=\"nb\"} 1"), &[("members-file", Warning, "nc")], "nb has a different members file"),
    (|_, x| always(x, "c", "node_bin_heals_total{reason=\"empty\"} 1"), &[("healing", Hint, "nc")], "Check its disk"),
    (|c, x| { now(c, 0).size = Some(3e8); always(x, "a", "node_bin_auto_defrag 1") }, &[("free", Hint, "na")], "!etcdctl defrag"),
    (|c, x| { alarm(c, "NOSPACE"); always(x, "a", "node_bin_auto_defrag 1") }, &[("space-alarm", Problem, "nb")], "needed for nb and nc"),
    (|c, _| alarm(c, "CORRUPT"), &[("corrupt", Problem, "nb")], "!member remove"),
    (|c, _| { alarm(c, "CORRUPT"); hashes(c, [2, 1, 1]) }, &[("corrupt", Problem, "nb"), ("corrupt", Problem, "na")], "!member remove b"),
    (|c, _| hashes(c, [1, 2, 1]), &[("corrupt", Problem, "nb")], "member remove b"),
    (|c, x| { hashes(c, [1, 2, 1]); always(x, "b", "node_bin_heal_step{step=\"waiting\"} 0") }, &[("corrupt", Problem, "nb")], "!member remove"),
    (|c, _| now(c, 1).trouble = Some("too_hot".into()), &[("unwell", Problem, "nb")], "nb reports the fault `too_hot`"),
    (|c, _| lose_majority(c), &[("reach", Problem, "na"), ("reach", Problem, "nb"), ("quorum", Problem, ""), ("leader", Problem, "")],
        "!there is no leader"),
    // Admission control.
    (|_, x| metrics(x, "b", "", "node_bin_in_flight_refused_total 3"), &[("overload", Problem, "nb")], "rejected 3"),
    (|_, x| always(x, "b", "node_bin_in_flight_refused_total 3"), &[], ""),
    (|_, x| always(x, "b", "node_bin_in_flight_waiting 8"), &[("overload", Warning, "nb")], "about 8"),
    (|_, x| metrics(x, "b", "", "node_bin_in_flight_waiting 8"), &[], ""),
    (|_, x| metrics(x, "b", "", "node_bin_in_flight_wait_duration_seconds_sum 50"), &[("overload", Warning, "nb")], "about 5"),
    // Learners.
    (|c, _| { c.members[2].is_learner = true; both(c, 2, |at| at.received_bytes = Some(5.0)) }, &[("cut-off", Problem, "nc")], "!promote"),
    (|c, _| { c.members.truncate(2); c.members[1].is_learner = true; (0..2).for_each(|at| both(c, at, |at| at.received_bytes = Some(5.0))) },
        &[("cut-off", Problem, "nb")], "!no quorum"),
    (|c, _| { c.members[2].is_learner = true; silence(c, 0); both(c, 1, |at| (at.has_leader, at.applied) = (Some(false), Some(7.0))) },
        &[("reach", Problem, "na"), ("quorum", Problem, ""), ("leader", Problem, "")], "!disk is probably hung"),
    // Links that work in one direction, or are silent.
    (|_, x| hears(x, "a", "b", 50), &[("cut-off", Problem, "nc"), ("quorum", Warning, "")], "is not getting through to the leader"),
    (|c, _| both(c, 1, |at| link(at, "c").is_active = false), &[("one-way", Warning, "nc")], "does not receive connections from nb"),
    (|c, x| exchange(c, x, 100), &[("one-way", Warning, "nb"), ("one-way", Warning, "nc")], "nb has no link to nc"),
    (|c, x| exchange(c, x, 200), &[], ""),
    (|c, x| { exchange(c, x, 100); (0..3).for_each(|at| now(c, at).leader_changes = Some(2.0)) }, &[], ""),
    (|c, x| { all(c, |at| (at.backups, at.started) = (Some(0.0), Some(START - 1e5))); covered(x, 5.0) }, &[], "!backup"),
    (|_, x| covered(x, 1000.0), &[("backup", Warning, "nb")], "no writes from the last 17 min"),
    (|_, x| covered(x, x.at), &[("backup", Warning, "nb")], "not stored a base snapshot in 2 h"),
    // Members that only the observer cannot reach.
    (|c, x| { silence(c, 2); hear_both(x) }, &[], "nc cannot be reached from here"),
    (|c, x| { silence(c, 0); silence(c, 2); hears(x, "b", "a", 50) }, &[], "nc cannot be reached from here"),
    (|c, x| { silence(c, 2); hears(x, "a", "c", 0) }, &[("reach", Problem, "nc"), ("quorum", Warning, "")], "its process"),
    (|c, _| { silence(c, 2); (0..2).for_each(|at| link(now(c, at), "c").is_active = false) },
        &[("reach", Problem, "nc"), ("quorum", Warning, "")], "cannot reach it either"),
    (|c, _| lose_majority(c), &[("reach", Problem, "na"), ("reach", Problem, "nb"), ("quorum", Problem, ""), ("leader", Problem, "")],
        "start nc once with `--force-new-cluster`"),
    (|c, _| all(c, |at| (at.received_bytes, at.has_leader, at.is_leader) = (Some(5.0), Some(false), Some(false))),
        &[("cut-off", Problem, "na"), ("cut-off", Problem, "nb"), ("cut-off", Problem, "nc"), ("quorum", Problem, ""), ("leader", Problem, "")],
        "!force-new-cluster"),
    (|c, _| { of_go(c); both(c, 1, |at| at.slow_watchers = Some(2.0)) }, &[], "may simply be new"),
    (|c, x| { of_go(c); both(c, 1, |at| at.slow_watchers = Some(2.0)); always(x, "b", PENDING) }, &[("watchers", Warning, "nb")], ""),
];

fn context() -> Context {
    Context {
        at: START + 7210.0,
        ..Context::default()
    }
}

#[test]
fn advice_fits_what_a_member_does_and_what_is_known() {
    for (at, (fault, expected, text)) in CASES.iter().enumerate() {
        let mut cluster = healthy();
        let mut context = context();
        fault(&mut cluster, &mut context);
        context.weigh_silence(&mut cluster);
        let report = examine_in(&cluster, &context, |_| true);
        let found = report.findings.iter();
        let found =
            found.map(|found| (found.id, found.level, found.member.as_deref().unwrap_or("")));
        let all = format!("{report:?}");
        assert_eq!(found.collect::<Vec<_>>(), *expected, "case {at}: {all}");
        let is_there = all.contains(text.trim_start_matches('!'));
        assert_eq!(is_there, !text.starts_with('!'), "case {at}: {all}");
    }
}

#[test]
fn a_leader_may_stop_only_if_the_others_can_elect_one() {
    fn part(cluster: &mut Cluster) {
        link(now(cluster, 1), "c").is_active = false;
    }
    #[rustfmt::skip]
    let cases: [(Detailed, usize, Answer); 12] = [
        (|_, x| hears(x, "a", "b", 50), 1, Answer::No),
        (|c, _| now(c, 2).applied = Some(719_999.0), 1, Answer::No),
        (|_, x| certificate(x, "peer-cert-file", 365.0, -1.0), 2, Answer::No),
        (|c, x| { exchange(c, x, 200); c.members[0].before.as_mut().unwrap().is_leader = Some(false) }, 1, Answer::Unknown),
        (|c, x| { exchange(c, x, 100); both(c, 0, |at| at.kind = Some(Kind::Ours)) }, 0, Answer::Yes),
        (|c, x| { exchange(c, x, 50); both(c, 0, |at| at.kind = Some(Kind::Ours)) }, 0, Answer::Unknown),
        // In 4 s, chance explains half as many again.
        (|c, x| { exchange(c, x, 150); (0..3).for_each(|at| now(c, at).at -= 6.0) }, 0, Answer::Unknown),
        (|c, _| part(c), 0, Answer::No),
        (|c, _| part(c), 1, Answer::Yes),
        (|c, x| exchange(c, x, 200), 0, Answer::Yes),
        (|c, x| exchange(c, x, 100), 0, Answer::Unknown),
        (|c, x| exchange(c, x, 100), 2, Answer::Yes),
    ];
    for (fault, at, answer) in cases {
        let mut cluster = healthy();
        let mut context = context();
        fault(&mut cluster, &mut context);
        let restart = may_restart_in(&cluster, &context, &cluster.members[at]);
        assert_eq!(restart.answer, answer, "{restart:?}");
        assert!(answer == Answer::Yes || at > 0 || restart.why.contains("between nb and nc"));
    }
}

//! Explains why a cluster's membership does not match its `--members-file`.

use crate::{
    cluster::{Cluster, Member},
    finding::{
        Collector,
        Level::{Hint, Warning},
    },
};

pub(super) fn mismatch(cluster: &Cluster, collector: &mut Collector) {
    let mut reported = Vec::new();
    for member in cluster.started() {
        let Some(blocker @ [reason, name]) = member
            .now
            .as_ref()
            .and_then(|now| now.list_blocker.as_ref())
        else {
            continue;
        };
        // Several members can report the same blocker, but each has its own file.
        if reported.contains(&blocker) && reason != "unusable_file" {
            continue;
        }
        reported.push(blocker);
        let (cause, step) = explain(reason, name);
        let level = if reason == "catching_up" {
            Hint
        } else {
            Warning
        };
        collector
            .add_member_finding(
                level,
                member,
                "reports that the cluster does not match its members file",
            )
            .explain(cause)
            .add_step(step);
    }
    let differs = |member: &Member| member.value(|now| now.list_differs) == Some(true);
    if reported.is_empty() && cluster.started().any(differs) {
        collector
            .add_finding(Hint, "the membership is changing to match the members file")
            .explain("No member reports an obstacle.")
            .add_step("Wait. If this persists, read the lines in the leader's log that start with `members file`.");
    }
}

/// Returns the cause and the remedy for the labels of `node_bin_members_file_blocked`.
fn explain(reason: &str, name: &str) -> (String, &'static str) {
    match reason {
        "unusable_file" => (
            "The file is missing, empty or malformed, which blocks scaling and healing.".into(),
            "Correct the file. The member's log has the path and the error.",
        ),
        "no_current_member" => (
            "The members file lists none of the current members.".into(),
            "Keep at least one current member in the file until the new members have become voters.",
        ),
        "url_changed" => (
            format!(
                "The name or peer URL of {name} in the members file does not match the cluster's member list."
            ),
            "Compare the file with `etcdctl member list`. Correct the file, or run `etcdctl member update`.",
        ),
        "unsupported" => (
            format!(
                "{name} runs upstream etcd or an older node-bin, or was started without `--members-file`."
            ),
            "Run every member with this release and with `--members-file`.",
        ),
        "lists_differ" => (
            format!("{name} has a different members file."),
            "Give all members the same file. A mounted ConfigMap can take two minutes to reach every pod.",
        ),
        "no_majority" => (
            format!(
                "A safe membership change needs more healthy voters that have the current members file, including \
                 {name}."
            ),
            "Start or repair the voters that are down, and give them the current file.",
        ),
        "no_leader" => (
            "Only a leader can change the membership, and there is none.".into(),
            "Start a majority of the current voters, including any that the list omits.",
        ),
        "no_learners" => (
            "Members join as learners, which `--max-learners=0` forbids.".into(),
            "Remove that flag from all members.",
        ),
        "not_running" => (
            format!("{name} is listed, but does not respond at its peer URL."),
            "Start it with `--members-file`, or remove it from the list. The leader's log has the connection error.",
        ),
        "other_cluster" => (
            format!("{name} belongs to a different cluster."),
            "If that cluster is not needed, stop the member, move its data and WAL directories aside, and start it again.",
        ),
        "not_joining" => (
            format!("{name} is running, but has not asked to join."),
            "Check its log or its `/readyz` endpoint for the reason.",
        ),
        "catching_up" => (
            format!("{name} is catching up as a learner, and will then be promoted."),
            "Wait. If this takes much longer than copying the database, check the learner's log.",
        ),
        _ => (
            format!(
                "The member reports that it cannot apply the members file because of `{reason}`."
            ),
            "Read the lines in its log that start with `members file`.",
        ),
    }
}

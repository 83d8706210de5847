//! Checks of cluster membership and of each member's reachability and health.

use crate::{
    cluster::{Cluster, Member},
    finding::{
        Collector, Finding,
        Level::{Hint, Problem, Warning},
    },
    limits,
    reading::{Kind, Reading},
    text::{list, percent, size},
};

/// Whether any member is known to run with `--self-heal`. If so, a member that is down probably has the flag too.
fn any_self_heals(cluster: &Cluster) -> bool {
    let mut members = cluster.members.iter();
    members.any(Member::can_heal)
}

pub(super) fn reachability(cluster: &Cluster, collector: &mut Collector) {
    let mut members = cluster.members.iter();
    let has_any_metrics = members.any(|member| member.value(|now| now.kind).is_some());
    let any_self_heals = any_self_heals(cluster);
    for member in cluster.started() {
        if let Some(reason) = member
            .scrape_error
            .as_ref()
            .filter(|_| member.now.is_none() && member.responds())
        {
            collector.mark_missing_data(member);
            if !has_any_metrics {
                collector
                    .add_member_finding(Warning, member, "cannot be reached from here")
                    .explain(format!("The request failed: {reason}. The other members' metrics are needed to tell \
                     whether it is running."))
                    .add_step("Pass their metrics URLs with `etcdctl doctor --metrics-urls`, or check the process on the member's \
                     machine.");
            }
        }
        if let Some(reason) = &member.no_status {
            collector.mark_incomplete(format!(
                "only the metrics of {} are available: {reason}",
                member.name
            ));
        }
        let Some(reason) = &member.unreachable else {
            continue;
        };
        if let Some(remaining) = cluster.snapshot_bytes_remaining(member) {
            collector
                .add_member_finding(Problem, member, "does not respond and is receiving a snapshot")
                .explain(format!(
                    "After starting, a member serves clients only once it has caught up. The leader has {} left to send.",
                    size(remaining)
                ))
                .add_step("Wait for the snapshot to finish, and do not restart any member in the meantime.")
                .add_step("If the transfer restarts or stalls, check the member's log: it may be out of disk space.");
            continue;
        }
        let has_lost_link = |other: &&Member| {
            let is_active =
                |now: &Reading| now.links.get(&member.id).is_some_and(|link| link.is_active);
            other.value(|now| now.kind.map(|_| is_active(now))) == Some(false)
        };
        let others = list(
            cluster
                .responding_peers(member)
                .filter(has_lost_link)
                .map(|other| &other.name),
        );
        let peer_reports = match &*others {
            "" => "No other member reports it as unreachable.".into(),
            _ => format!("{others} cannot reach it either."),
        };
        let finding = collector
            .add_member_finding(Problem, member, "does not respond")
            .explain(format!("The request failed: {reason}. {peer_reports}"))
            .add_step("Check that its process is running and is not paused, and that the network can reach its ports.")
            .add_step("If it is running, look for disk errors (`dmesg`): an etcd member with a hung disk stops responding \
             entirely.")
            .add_step("If it exits on every start, read the last line of its log: its disk may be full, or its data lost.");
        if any_self_heals {
            finding.add_step("With `--self-heal`, it may be replacing itself. In that case, leave it alone; its log says \
             what it is waiting for.");
        }
    }
}

pub(super) fn split_brain(cluster: &Cluster, collector: &mut Collector) {
    let revision = |member: &Member| member.value(|now| now.revision);
    let (separate, connected): (Vec<&Member>, Vec<_>) =
        (cluster.members.iter()).partition(|member| member.lists_no_peers(cluster));
    let own = describe_cluster(
        &list(connected.iter().map(|member| &member.name)),
        (connected.iter().filter_map(|member| revision(member))).reduce(f64::max),
    );
    let explanation = |other: &str, revision| {
        let other = describe_cluster(other, revision);
        format!(
            "There are two clusters: {own}, and {other}. Each may have the only copy of some writes."
        )
    };
    collector.for_each_member(cluster, |collector, member| {
        member.listed.as_ref()?;
        if separate.iter().any(|other| other.id == member.id) {
            let finding = collector
                .add_member_finding(Problem, member, "runs as a separate cluster")
                .explain(explanation(&member.name, revision(member)));
            add_split_steps(finding);
        }
        Some(())
    });
    for (endpoint, revision) in &cluster.foreign_endpoints {
        let finding = collector
            .add_finding(
                Problem,
                format!("{endpoint} is not a member of this cluster"),
            )
            .explain(explanation(endpoint, *revision));
        finding.add_step("If that server is unrelated, remove it from the endpoints.");
        add_split_steps(finding);
    }
}

fn describe_cluster(members: &str, revision: Option<f64>) -> String {
    match revision {
        Some(revision) => format!("{members} at revision {revision}"),
        None => format!("{members} at an unknown revision"),
    }
}

/// Neither the number of members nor the revision shows which cluster has the data that the operator wants.
fn add_split_steps(finding: &mut Finding) {
    finding
        .add_step("Save a snapshot from each cluster. One of them may have been recovered, restored or started empty, \
         so compare their keys before you choose.")
        .add_step("Point all clients at the cluster that you keep, and then replace the other one's members.");
}

pub(super) fn unhealthy(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let now = member.now.as_ref()?;
        if now.kind? == Kind::Etcd {
            collector.mark_incomplete(format!("{} runs upstream etcd", member.name));
        }
        let (summary, step) = match now.fault.as_deref() {
            None => return Some(()),
            Some("disk_full") => (
                "has a full disk",
                "Free space on its disk. If the database takes up the space, run `etcdctl compact --physical \
                 REVISION`, then `etcdctl defrag`.",
            ),
            Some("disk_stalled") => (
                "has a hung disk",
                "Look for disk errors (`dmesg`). Repair the disk or replace the member.",
            ),
            // The `behind` check reports this case, but only for a voter with two readings.
            Some("stuck")
                if cluster.snapshot_bytes_remaining(member).is_some()
                    && !member.is_learner
                    && member.window().is_some() =>
            {
                return Some(());
            }
            Some("damaged") => (
                "has a corrupt database",
                "Do not restart it, because it still votes. Replace it once the other members form a quorum without \
                 it; `--self-heal` does this automatically.",
            ),
            Some("no_commits") => (
                "has a leader that cannot commit entries",
                "Entries are not being persisted by a quorum. Start any members that are down, and look for a hung or \
                 full disk.",
            ),
            Some("stuck") => (
                "is not applying committed entries",
                "Check its log. There may not be enough disk space for a snapshot it has received.",
            ),
            Some("ended") => ("has stopped participating in Raft", "Read the last lines of its log for the reason."),
            Some("diverged") => ("has data that differs from the other members", "Compare the members' data with `etcdctl doctor --hash`."),
            // A newer release may report faults that this one does not know.
            Some(unknown) => {
                collector
                    .add_member_finding(Problem, member, &format!("reports the fault `{unknown}`"))
                    .explain("This version of `etcdctl doctor` does not recognize that fault.")
                    .add_evidence("raft_node_trouble", 1.0, 0.0)
                    .add_step("Check the member's `/readyz` endpoint and its log for the reason.");
                return Some(());
            }
        };
        let effect = if now.is_behind {
            "It has fallen behind the other members, so client requests are delayed or rejected."
        } else if now.fault.as_deref() == Some("damaged") {
            "Reads and snapshots that touch the corrupt data fail."
        } else if now.fault.as_deref() == Some("diverged") {
            "Reads from it may return wrong data."
        } else {
            "It still has all data and serves reads."
        };
        collector
            .add_member_finding(Problem, member, summary)
            .explain(format!("The member reports this itself. {effect}"))
            .add_evidence("raft_node_trouble", 1.0, 0.0)
            .add_step(step);
        Some(())
    });
}

pub(super) fn unstarted(cluster: &Cluster, collector: &mut Collector) {
    let any_self_heals = any_self_heals(cluster);
    let has_leader = cluster.has_leader();
    for member in cluster.members.iter().filter(|member| member.is_unstarted) {
        let effect = if member.is_learner {
            "It counts toward the learner limit."
        } else {
            "It counts toward the quorum size."
        };
        let finding = collector
            .add_member_finding(Warning, member, "was added but has never started")
            .explain(format!("It has no name in the member list. {effect}"));
        if any_self_heals && member.is_learner {
            finding.add_step("A self-healing member looks like this until it has received the data. First check the log \
             of the member at that peer URL.");
        }
        finding.add_step(if has_leader {
            format!(
                "Start it, or remove it: `etcdctl member remove {}`.",
                member.id
            )
        } else {
            "Start it. It cannot be removed while the cluster has no quorum.".into()
        });
    }
}

pub(super) fn learner(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        // A self-healing learner verifies its data first and then promotes itself.
        if !member.is_learner
            || member
                .now
                .as_ref()
                .is_some_and(|now| now.heal_step.is_some())
        {
            return Some(());
        }
        // Without the learner's metrics, we cannot rule out that it is self-healing.
        member.value(|now| now.kind)?;
        let applied_fraction = member.value(|now| now.applied)?
            / cluster
                .max_applied_index(|peer| peer.now.as_ref())?
                .max(1.0);
        let progress_text = format!(
            "It has applied {} of the Raft log.",
            percent(applied_fraction)
        );
        if applied_fraction >= limits::LEARNER_READY {
            let all_working = cluster
                .members
                .iter()
                .all(|peer| cluster.is_participating(peer));
            let is_lagging = cluster.max_applied_index(|peer| peer.before.as_ref())
                > member.value(|now| now.applied);
            if !all_working
                || is_lagging
                || !cluster.has_leader()
                || member.now.as_ref()?.fault.is_some()
            {
                // Do not recommend promotion while the cluster is degraded. Promotion can increase the quorum size,
                // which could stop all writes. Other checks report the underlying problem.
                return Some(());
            }
            collector
                .add_member_finding(Hint, member, "is a learner that is ready for promotion")
                .explain(progress_text)
                .add_step(format!("`etcdctl member promote {}`", member.id));
        } else if member.window()?.growth(|reading| reading.applied)? == 0.0 {
            collector
                .add_member_finding(Warning, member, "is a learner that is not catching up")
                .explain(progress_text)
                .add_evidence(
                    "etcd_server_proposals_applied_total",
                    applied_fraction,
                    limits::LEARNER_READY,
                )
                .add_step("Unless it is receiving a snapshot, check its log and the leader's log.");
        }
        Some(())
    });
}

pub(super) fn even_voter_count(cluster: &Cluster, collector: &mut Collector) {
    let voters = cluster.voters().count();
    // Do not report an even number of voters while there is a learner, because promoting it will change the number.
    if voters > 0 && voters.is_multiple_of(2) && voters == cluster.members.len() {
        collector
            .add_finding(
                Hint,
                format!(
                    "{voters} voting members tolerate no more failures than {}",
                    voters - 1
                ),
            )
            .explain(format!("The quorum size is {}.", cluster.majority()))
            .add_step("Add or remove a member.");
    }
}

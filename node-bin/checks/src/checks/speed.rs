//! Which member is slow, and whether that is its disk, its network or its load.

use super::links::{round_trip, round_trip_tail, slow_links};
use crate::{
    cluster::{Cluster, Member},
    finding::{
        Level::{self, Problem, Warning},
        Notes,
    },
    histogram::{Histogram, Tail},
    limits,
    reading::{Kind, Reading},
    text::{percent, size, time},
};

const FSYNC: &str = "etcd_disk_wal_fsync_duration_seconds";
const APPLIED: &str = "etcd_server_proposals_applied_total";
const BUSY_DISK: &str = "Look for other programs on its disk (`iostat -x 1`).";
/// A member has a hiccup now and then. It takes more events than this to count.
const HICCUP: f64 = 2.0;

fn fsync(member: &Member) -> Option<f64> {
    member.mean(|at| Some(&at.fsync))
}

/// The median of a measure over the other members.
fn elsewhere(
    cluster: &Cluster,
    member: &Member,
    measure: impl Fn(&Member) -> Option<f64>,
) -> Option<f64> {
    let mut values: Vec<f64> = cluster.others(member).filter_map(measure).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

pub(super) fn disk_log(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let Some(Tail { slow, count, above }) = member.tail(|at| Some(&at.fsync)) else {
            let past = member.value(|now| now.fsync.tail());
            notes.recall(
                member,
                "had a slow disk",
                "syncs of its log",
                past,
                limits::FSYNC,
            );
            return None;
        };
        if above < limits::FSYNC {
            return Some(());
        }
        let mut because = format!(
            "{slow} of {count} syncs of its log took more than {}.",
            time(above)
        );
        if let Some((own, others)) = fsync(member).zip(elsewhere(cluster, member, fsync)) {
            because += &format!(
                " The mean is {}, and {} on the other members.",
                time(own),
                time(others)
            );
        }
        if let Some(took) = round_trip(cluster, member).filter(|took| *took < limits::ROUND_TRIP) {
            because += &format!(" The network is fine ({}).", time(took));
        }
        let finding = notes
            .blame(
                Level::problem_if(above >= limits::HEARTBEAT),
                member,
                "has a slow disk",
            )
            .because(because)
            .measured(FSYNC, above, limits::FSYNC)
            .step(BUSY_DISK)
            .step("Give the log a disk of its own with `--wal-dir`.");
        if member.leads() && cluster.voters().count() > 1 {
            finding.step("Until then, let another member lead: `etcdctl move-leader`.");
        }
        Some(())
    });
}

pub(super) fn disk_store(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let (because, metric, value, limit) = match member.value(|now| now.kind)? {
            Kind::Ours => {
                let share = member.window()?.rate(|at| at.store_wait)?;
                let because = format!(
                    "Writes wait for its commits {} of the time.",
                    percent(share)
                );
                (
                    because,
                    "kvstore_backlog_wait_seconds",
                    share,
                    limits::STORE_WAIT_SHARE,
                )
            }
            Kind::Go => {
                let Some(Tail { slow, count, above }) = member.tail(|at| Some(&at.commit)) else {
                    let past = member.value(|now| now.commit.tail());
                    notes.recall(
                        member,
                        "had a slow database",
                        "commits",
                        past,
                        limits::COMMIT,
                    );
                    return None;
                };
                let because = format!("{slow} of {count} commits took more than {}.", time(above));
                (
                    because,
                    "etcd_disk_backend_commit_duration_seconds",
                    above,
                    limits::COMMIT,
                )
            }
        };
        if value > limit {
            notes
                .blame(Warning, member, "has a database that does not keep up")
                .because(because)
                .measured(metric, value, limit)
                .step(BUSY_DISK)
                .step("`doctor --writers` shows which keys are written.");
        }
        Some(())
    });
}

/// Finds a member that stands out, although it is within the limits of the other checks.
pub(super) fn one_slow(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        member.value(|now| now.kind)?;
        let has_slow_disk = member
            .tail(|at| Some(&at.fsync))
            .is_some_and(|tail| tail.above >= limits::FSYNC);
        if has_slow_disk || !slow_links(cluster, member).is_empty() {
            return Some(());
        }
        // One hiccup moves a mean, so the buckets must agree.
        let outlier = |measure: &dyn Fn(&Member) -> Option<f64>, tail: Option<f64>, floor: f64| {
            let (own, others) = (measure(member)?, elsewhere(cluster, member, measure)?);
            let limit = floor.max(limits::OUTLIER * others);
            (own > limit && tail? >= floor).then_some((own, others, limit))
        };
        let tail =
            |histogram: fn(&Reading) -> Option<&Histogram>| Some(member.tail(histogram)?.above);
        // Without new events of any kind, there is nothing to compare.
        tail(|at| Some(&at.fsync))
            .or(tail(|at| Some(&at.work)))
            .or(round_trip_tail(cluster, member))?;
        let cores = member.window().and_then(|window| window.rate(|at| at.cpu));
        let uses = cores.map_or(String::new(), |cores| format!(" It uses {cores:.1} cores."));
        let causes = [
            (
                "disk",
                "A sync of its log",
                FSYNC,
                BUSY_DISK,
                outlier(&fsync, tail(|at| Some(&at.fsync)), limits::FSYNC / 2.0),
            ),
            (
                "network",
                "A round trip to it",
                "etcd_network_peer_round_trip_time_seconds",
                "Measure the way to it with `ping`.",
                outlier(
                    &|any| round_trip(cluster, any),
                    round_trip_tail(cluster, member),
                    limits::ROUND_TRIP / 2.0,
                ),
            ),
            (
                "load",
                "Reading or applying a request",
                "etcd_server_range_duration_seconds",
                "Spread the clients over all members, and look for large reads in its log.",
                outlier(
                    &|any| any.mean(|at| Some(&at.work)),
                    tail(|at| Some(&at.work)),
                    limits::WORK,
                ),
            ),
        ];
        let mut causes = causes.into_iter();
        if let Some((cause, what, metric, step, Some((own, others, limit)))) =
            causes.find(|cause| cause.4.is_some())
        {
            notes
                .blame(
                    Warning,
                    member,
                    &format!("is slower than the others, because of its {cause}"),
                )
                .because(format!(
                    "{what} takes {}, and {} on the other members.{uses}",
                    time(own),
                    time(others)
                ))
                .measured(metric, own, limit)
                .step(step);
        }
        Some(())
    });
}

pub(super) fn behind(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let window = member.window()?;
        let (lag, progress) = (cluster.lag(member)?, window.growth(|at| at.applied)?);
        let earlier_lag = cluster.highest(|any| any.before.as_ref())? - window.before.applied?;
        // Without a leader it cannot go on, and the check `leader` tells of that.
        if member.is_learner
            || !cluster.is_connected(member)
            || window.now.has_leader == Some(false)
        {
            return Some(());
        }
        // Members are not read at the same instant, so a busy cluster shows some lag anyway.
        let of_a_second = progress / window.seconds();
        if progress == 0.0 && earlier_lag > 0.0 {
            let has_synced = window
                .events(|at| Some(&at.fsync))
                .is_none_or(|syncs| syncs.count > 0.0);
            let (cause, step) = match window
                .now
                .snapshots_in_flight
                .is_some_and(|count| count > 0.0)
            {
                true => (
                    "It is getting a snapshot.",
                    "Wait for the snapshot, and restart no member meanwhile.",
                ),
                false if window.now.kind.is_none() => (
                    "Its metrics would tell whether that is its network or its disk.",
                    "Name them with `doctor --metrics-urls`, or read its log.",
                ),
                false if has_synced => (
                    "Its log is still written.",
                    "Read its log for a request that takes very long.",
                ),
                false => (
                    "It has not completed a sync of its log either, so its disk probably hangs.",
                    "Look for errors of the disk (`dmesg`). Repair it, or replace the member.",
                ),
            };
            let left = cluster.snapshot_left(member);
            let left = left.map(|bytes| format!(" The leader has {} left to send.", size(bytes)));
            let left = left.unwrap_or_default();
            notes
                .blame(Problem, member, "stands still")
                .because(format!(
                    "It has applied nothing for {}, and is {lag} entries behind. {cause}{left}",
                    time(window.seconds())
                ))
                .measured(APPLIED, lag, 0.0)
                .step(step);
        } else if earlier_lag > limits::LAG.max(of_a_second) && lag >= earlier_lag {
            notes
                .blame(
                    Level::problem_if(lag > limits::LAG_PROBLEM),
                    member,
                    "is behind and does not catch up",
                )
                .because(format!(
                    "Its lag went from {earlier_lag} to {lag} entries in {}.",
                    time(window.seconds())
                ))
                .measured(APPLIED, lag, limits::LAG)
                .step("Give it a disk and cores as fast as those of the others, or write less.");
        }
        Some(())
    });
}

pub(super) fn apply(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let window = member.window()?;
        let slow = window.growth(|at| at.slow_applies)?;
        let all = window.events(|at| Some(&at.work))?.count;
        let pending = window.now.pending?.min(window.before.pending?);
        // Many clients have many proposals under way. They wait only if few are applied.
        let pending_max = limits::PENDING.max(window.rate(|at| at.applied)?);
        let (because, metric, value, limit) = if slow > HICCUP.max(all / 100.0) {
            let because = format!(
                "{slow} requests in {} took too long to read or apply.",
                time(window.seconds())
            );
            (
                because,
                "etcd_server_slow_apply_total",
                slow,
                HICCUP.max(all / 100.0),
            )
        } else if pending > pending_max {
            let because = format!("At least {pending} writes waited at both looks.");
            (
                because,
                "etcd_server_proposals_pending",
                pending,
                pending_max,
            )
        } else {
            return Some(());
        };
        notes
            .blame(Warning, member, "lets requests wait")
            .because(because)
            .measured(metric, value, limit)
            .step("Its log names the slow requests: look for `apply request took too long`.");
        Some(())
    });
}

pub(super) fn late(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let window = member.window()?;
        let late = window.growth(|at| at.late_heartbeats)?;
        let rate = late / window.seconds();
        // One hiccup makes a heartbeat late for each follower.
        if rate > limits::LATE_RATE && late > HICCUP * (cluster.members.len() - 1) as f64 {
            notes
                .blame(Warning, member, "sends heartbeats too late")
                .because(format!(
                    "{late} were late in {}. The next step is an election.",
                    time(window.seconds())
                ))
                .measured(
                    "etcd_server_heartbeat_send_failures_total",
                    rate,
                    limits::LATE_RATE,
                )
                .step("Check its disk, and whether it gets enough CPU time.");
        }
        Some(())
    });
}

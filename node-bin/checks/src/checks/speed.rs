//! Latency checks: which member is slow, and whether its disk, network or load is the cause.

use super::links::{round_trip, round_trip_tail, slow_links};
use crate::{
    cluster::{Cluster, Member},
    details::Details,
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
const BUSY_DISK: &str = "Look for other processes using its disk (`iostat -x 1`).";
/// Occasional latency spikes are normal. A finding requires more than this many slow events.
const HICCUP: f64 = 2.0;

fn fsync(member: &Member) -> Option<f64> {
    member.mean(|at| Some(&at.fsync))
}

/// The median of `measure` across the other members.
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
            notes.recall(member, "had a slow disk", "WAL fsyncs", past, limits::FSYNC);
            return None;
        };
        if above < limits::FSYNC {
            return Some(());
        }
        let mut because = format!(
            "{slow} of {count} WAL fsyncs took more than {}.",
            time(above)
        );
        if let Some((own, others)) = fsync(member).zip(elsewhere(cluster, member, fsync)) {
            because += &format!(
                " The mean is {}, compared with {} on the other members.",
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
            .step("Put the WAL on a dedicated disk with `--wal-dir`.");
        if member.leads() && cluster.voters().count() > 1 {
            finding
                .step("Until then, transfer leadership to another member: `etcdctl move-leader`.");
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
                    "Writes are blocked on database commits {} of the time.",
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
                .blame(
                    Warning,
                    member,
                    "has a database that cannot keep up with writes",
                )
                .because(because)
                .measured(metric, value, limit)
                .step(BUSY_DISK)
                .step("Run `etcdctl top` to see who is writing, or `doctor --writers` to see which keys.");
        }
        Some(())
    });
}

/// Finds a member that is much slower than the others, even though it is within the other checks' thresholds.
pub(super) fn one_slow(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        member.value(|now| now.kind)?;
        let has_slow_disk = member
            .tail(|at| Some(&at.fsync))
            .is_some_and(|tail| tail.above >= limits::FSYNC);
        if has_slow_disk || !slow_links(cluster, member).is_empty() {
            return Some(());
        }
        // A single spike can skew a mean, so also require the histogram's tail latency to be high.
        let outlier = |measure: &dyn Fn(&Member) -> Option<f64>, tail: Option<f64>, floor: f64| {
            let own = measure(member)?;
            let others = elsewhere(cluster, member, measure)?;
            let limit = floor.max(limits::OUTLIER * others);
            (own > limit && tail? >= floor).then_some((own, others, limit))
        };
        let tail =
            |histogram: fn(&Reading) -> Option<&Histogram>| Some(member.tail(histogram)?.above);
        // The member cannot be evaluated if none of these histograms has enough new observations.
        tail(|at| Some(&at.fsync))
            .or(tail(|at| Some(&at.work)))
            .or(round_trip_tail(cluster, member))?;
        let cores = member.window().and_then(|window| window.rate(|at| at.cpu));
        let uses = cores.map_or(String::new(), |cores| {
            format!(" It is using {cores:.1} CPU cores.")
        });
        let causes = [
            (
                "disk",
                "A WAL fsync",
                FSYNC,
                BUSY_DISK,
                outlier(&fsync, tail(|at| Some(&at.fsync)), limits::FSYNC / 2.0),
            ),
            (
                "network",
                "A round trip to it",
                "etcd_network_peer_round_trip_time_seconds",
                "Measure the latency to it with `ping`.",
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
                "Spread clients across all members, and check its log for large reads.",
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
                    &format!("is slower than the other members because of its {cause}"),
                )
                .because(format!(
                    "{what} takes {}, compared with {} on the other members.{uses}",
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
        let lag = cluster.lag(member)?;
        let progress = window.growth(|at| at.applied)?;
        let earlier_lag = cluster.highest(|any| any.before.as_ref())? - window.before.applied?;
        // A member cannot make progress without a leader, which the `leader` check reports.
        if member.is_learner
            || !cluster.is_connected(member)
            || window.now.has_leader == Some(false)
        {
            return Some(());
        }
        // Members are not sampled at the same instant, so a busy cluster always shows some lag.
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
                    "It is receiving a snapshot.",
                    "Wait for the snapshot to finish, and do not restart any member in the meantime.",
                ),
                false if window.now.kind.is_none() => (
                    "Its metrics are needed to tell whether the network or the disk is the cause.",
                    "Pass its metrics URL with `doctor --metrics-urls`, or check its log.",
                ),
                false if has_synced => (
                    "It is still writing to its WAL.",
                    "Check its log for a long-running request.",
                ),
                false => (
                    "It has not completed a WAL fsync either, so its disk is probably hung.",
                    "Look for disk errors (`dmesg`). Repair the disk or replace the member.",
                ),
            };
            let left = cluster.snapshot_left(member);
            let left = left.map(|bytes| format!(" The leader has {} left to send.", size(bytes)));
            let left = left.unwrap_or_default();
            notes
                .blame(Problem, member, "is not making progress")
                .because(format!(
                    "It has applied nothing for {} and is {lag} entries behind. {cause}{left}",
                    time(window.seconds())
                ))
                .measured(APPLIED, lag, 0.0)
                .step(step);
        } else if earlier_lag > limits::LAG.max(of_a_second) && lag >= earlier_lag {
            notes
                .blame(
                    Level::problem_if(lag > limits::LAG_PROBLEM),
                    member,
                    "is behind and not catching up",
                )
                .because(format!(
                    "Its lag went from {earlier_lag} to {lag} entries in {}.",
                    time(window.seconds())
                ))
                .measured(APPLIED, lag, limits::LAG)
                .step("Give it a disk and CPU as fast as the other members', or reduce the write load.");
        }
        Some(())
    });
}

pub(super) fn overload(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let window = member.window()?;
        window.before.kind.and(window.now.kind)?;
        let Details { before, now, .. } = notes.context.of(member);
        let rejected = now.rejected - before.rejected;
        // A wait is recorded only when it ends, so the gauge is needed to see a queue that does not move.
        let mean_queue = (now.waited - before.waited) / window.seconds();
        let queue = mean_queue.max(now.waiting.min(before.waiting));
        let (effect, metric, value, limit) = if rejected > 0.0 {
            let effect = format!("rejected {rejected} request(s) with `too many requests`");
            (effect, "node_bin_in_flight_refused_total", rejected, 0.0)
        } else if queue > limits::ADMISSION_QUEUE {
            let effect = format!("kept about {queue:.0} request(s) waiting");
            (
                effect,
                "node_bin_in_flight_waiting",
                queue,
                limits::ADMISSION_QUEUE,
            )
        } else {
            return Some(());
        };
        notes
            .blame(
                Level::problem_if(rejected > 0.0),
                member,
                "is overloaded by its clients",
            )
            .because(format!(
                "The member's overload protection (admission control) {effect} during the sample."
            ))
            .measured(metric, value, limit)
            .step("Run `etcdctl top` to find the busiest client, and reduce its load.");
        Some(())
    });
}

pub(super) fn apply(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let window = member.window()?;
        let slow = window.growth(|at| at.slow_applies)?;
        let all = window.events(|at| Some(&at.work))?.count;
        let pending = window.now.pending?.min(window.before.pending?);
        // With many clients, many proposals are pending at any time. They count as a backlog only if the member would
        // need more than a second to apply them.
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
            let because = format!("At least {pending} writes were pending at both the start and the end of the sample.");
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
            .blame(Warning, member, "is slow to serve requests")
            .because(because)
            .measured(metric, value, limit)
            .step("Run `etcdctl top` to see which clients are causing the load.")
            .step("To identify the slow requests, search its log for `apply request took too long`.");
        Some(())
    });
}

pub(super) fn late(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let window = member.window()?;
        let late = window.growth(|at| at.late_heartbeats)?;
        let rate = late / window.seconds();
        // A single stall delays one heartbeat per follower, so scale the threshold by the number of followers.
        if rate > limits::LATE_RATE && late > HICCUP * (cluster.members.len() - 1) as f64 {
            notes
                .blame(Warning, member, "is sending heartbeats late")
                .because(format!(
                    "{late} heartbeats were late in {}. Longer delays will trigger an election.",
                    time(window.seconds())
                ))
                .measured(
                    "etcd_server_heartbeat_send_failures_total",
                    rate,
                    limits::LATE_RATE,
                )
                .step("Check its disk, and whether it has enough CPU.");
        }
        Some(())
    });
}

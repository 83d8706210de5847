//! Latency checks: which member is slow, and whether its disk, network or load is the cause.

use super::links::{round_trip, round_trip_tail, slow_links};
use crate::{
    cluster::{Cluster, Member, Window},
    finding::{
        Collector,
        Level::{self, Problem, Warning},
    },
    histogram::{Histogram, Tail},
    limits,
    reading::{Kind, Reading},
    text::{percent, size, time},
};

const FSYNC_METRIC: &str = "etcd_disk_wal_fsync_duration_seconds";
const APPLIED_METRIC: &str = "etcd_server_proposals_applied_total";
const BUSY_DISK_ADVICE: &str = "Look for other processes using its disk (`iostat -x 1`).";
/// Occasional latency spikes are normal. A finding requires more than this many slow events.
const TOLERATED_SLOW_EVENTS: f64 = 2.0;

fn mean_fsync(member: &Member) -> Option<f64> {
    member.mean(|reading| Some(&reading.fsync))
}

/// The median of `measure` across the other members.
fn median_of_others(
    cluster: &Cluster,
    member: &Member,
    measure: impl Fn(&Member) -> Option<f64>,
) -> Option<f64> {
    let mut values: Vec<f64> = cluster
        .responding_peers(member)
        .filter_map(measure)
        .collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

pub(super) fn slow_wal_disk(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let Some(Tail {
            slow_count: slow,
            count,
            latency: above,
        }) = member.tail(|reading| Some(&reading.fsync))
        else {
            let past_tail = member.value(|now| now.fsync.tail());
            collector.add_historical_hint(
                member,
                "had a slow disk",
                "WAL fsyncs",
                past_tail,
                limits::FSYNC,
            );
            return None;
        };
        if above < limits::FSYNC {
            return Some(());
        }
        let mut explanation = format!(
            "{slow} of {count} WAL fsyncs took more than {}.",
            time(above)
        );
        if let Some((value, peer_median)) =
            mean_fsync(member).zip(median_of_others(cluster, member, mean_fsync))
        {
            explanation += &format!(
                " The mean is {}, compared with {} on the other members.",
                time(value),
                time(peer_median)
            );
        }
        if let Some(latency) =
            round_trip(cluster, member).filter(|latency| *latency < limits::ROUND_TRIP)
        {
            explanation += &format!(" The network is fine ({}).", time(latency));
        }
        let finding = collector
            .add_member_finding(
                Level::problem_if(above >= limits::HEARTBEAT),
                member,
                "has a slow disk",
            )
            .explain(explanation)
            .add_evidence(FSYNC_METRIC, above, limits::FSYNC)
            .add_step(BUSY_DISK_ADVICE)
            .add_step("Put the WAL on a dedicated disk with `--wal-dir`.");
        if member.is_leader() && cluster.voters().count() > 1 {
            finding.add_step(
                "Until then, transfer leadership to another member: `etcdctl move-leader`.",
            );
        }
        Some(())
    });
}

pub(super) fn slow_backend_disk(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let (explanation, metric, value, limit) = match member.value(|now| now.kind)? {
            Kind::NodeBin => {
                let blocked_fraction = member.window()?.rate(|reading| reading.store_wait)?;
                let explanation = format!(
                    "Writes are blocked on database commits {} of the time.",
                    percent(blocked_fraction)
                );
                (
                    explanation,
                    "kvstore_backlog_wait_seconds",
                    blocked_fraction,
                    limits::STORE_WAIT_SHARE,
                )
            }
            Kind::Etcd => {
                let Some(Tail { slow_count: slow, count, latency: above }) = member.tail(|reading| Some(&reading.commit)) else {
                    let past_tail = member.value(|now| now.commit.tail());
                    collector.add_historical_hint(
                        member,
                        "had a slow database",
                        "commits",
                        past_tail,
                        limits::COMMIT,
                    );
                    return None;
                };
                let explanation = format!("{slow} of {count} commits took more than {}.", time(above));
                (
                    explanation,
                    "etcd_disk_backend_commit_duration_seconds",
                    above,
                    limits::COMMIT,
                )
            }
        };
        if value > limit {
            collector
                .add_member_finding(
                    Warning,
                    member,
                    "has a database that cannot keep up with writes",
                )
                .explain(explanation)
                .add_evidence(metric, value, limit)
                .add_step(BUSY_DISK_ADVICE)
                .add_step("Run `etcdctl top` to see who is writing, or `etcdctl doctor --writers` to see which keys.");
        }
        Some(())
    });
}

/// Finds a member that is much slower than the others, even though it is within the other checks' thresholds.
pub(super) fn slow_outlier(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        member.value(|now| now.kind)?;
        let has_slow_disk = member
            .tail(|reading| Some(&reading.fsync))
            .is_some_and(|tail| tail.latency >= limits::FSYNC);
        if has_slow_disk || !slow_links(cluster, member).is_empty() {
            return Some(());
        }
        // A single spike can skew a mean, so also require the histogram's tail latency to be high.
        let outlier = |measure: &dyn Fn(&Member) -> Option<f64>, tail: Option<f64>, floor: f64| {
            let value = measure(member)?;
            let peer_median = median_of_others(cluster, member, measure)?;
            let limit = floor.max(limits::OUTLIER * peer_median);
            (value > limit && tail? >= floor).then_some((value, peer_median, limit))
        };
        let tail =
            |histogram: fn(&Reading) -> Option<&Histogram>| Some(member.tail(histogram)?.latency);
        // The member cannot be evaluated if none of these histograms has enough new observations.
        tail(|reading| Some(&reading.fsync))
            .or(tail(|reading| Some(&reading.work)))
            .or(round_trip_tail(cluster, member))?;
        let cores = member
            .window()
            .and_then(|window| window.rate(|reading| reading.cpu));
        let cpu_text = cores.map_or(String::new(), |cores| {
            format!(" It is using {cores:.1} CPU cores.")
        });
        let causes = [
            (
                "disk",
                "A WAL fsync",
                FSYNC_METRIC,
                BUSY_DISK_ADVICE,
                outlier(
                    &mean_fsync,
                    tail(|reading| Some(&reading.fsync)),
                    limits::FSYNC / 2.0,
                ),
            ),
            (
                "network",
                "A round trip to it",
                "etcd_network_peer_round_trip_time_seconds",
                "Measure the latency to it with `ping`.",
                outlier(
                    &|peer| round_trip(cluster, peer),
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
                    &|peer| peer.mean(|reading| Some(&reading.work)),
                    tail(|reading| Some(&reading.work)),
                    limits::WORK,
                ),
            ),
        ];
        let mut causes = causes.into_iter();
        if let Some((cause, operation, metric, step, Some((value, peer_median, limit)))) =
            causes.find(|cause| cause.4.is_some())
        {
            collector
                .add_member_finding(
                    Warning,
                    member,
                    &format!("is slower than the other members because of its {cause}"),
                )
                .explain(format!(
                    "{operation} takes {}, compared with {} on the other members.{cpu_text}",
                    time(value),
                    time(peer_median)
                ))
                .add_evidence(metric, value, limit)
                .add_step(step);
        }
        Some(())
    });
}

pub(super) fn apply_lag(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let window = member.window()?;
        let lag = cluster.lag(member)?;
        let progress = window.growth(|reading| reading.applied)?;
        let earlier_lag = cluster.max_applied_index(|peer| peer.before.as_ref())? - window.before.applied?;
        // A member cannot make progress without a leader, which the `leader` check reports.
        if member.is_learner
            || !cluster.is_connected(member)
            || window.now.has_leader == Some(false)
        {
            return Some(());
        }
        // Members are not sampled at the same instant, so a busy cluster always shows some lag.
        let entries_per_second = progress / window.seconds();
        if progress == 0.0 && earlier_lag > 0.0 {
            let has_synced = window
                .events(|reading| Some(&reading.fsync))
                .is_none_or(|syncs| syncs.count > 0.0);
            let (cause, step) = if window
                .now
                .snapshots_in_flight
                .is_some_and(|count| count > 0.0) {
                (
                    "It is receiving a snapshot.",
                    "Wait for the snapshot to finish, and do not restart any member in the meantime.",
                )
            } else if window.now.kind.is_none() {
                (
                    "Its metrics are needed to tell whether the network or the disk is the cause.",
                    "Pass its metrics URL with `etcdctl doctor --metrics-urls`, or check its log.",
                )
            } else if has_synced {
                (
                    "It is still writing to its WAL.",
                    "Check its log for a long-running request.",
                )
            } else {
                (
                    "It has not completed a WAL fsync either, so its disk is probably hung.",
                    "Look for disk errors (`dmesg`). Repair the disk or replace the member.",
                )
            };
            let remaining = cluster.snapshot_bytes_remaining(member);
            let remaining = remaining.map(|bytes| format!(" The leader has {} left to send.", size(bytes)));
            let remaining = remaining.unwrap_or_default();
            collector
                .add_member_finding(Problem, member, "is not making progress")
                .explain(format!(
                    "It has applied nothing for {} and is {lag} entries behind. {cause}{remaining}",
                    time(window.seconds())
                ))
                .add_evidence(APPLIED_METRIC, lag, 0.0)
                .add_step(step);
        } else if earlier_lag > limits::LAG.max(entries_per_second) && lag >= earlier_lag {
            collector
                .add_member_finding(
                    Level::problem_if(lag > limits::LAG_PROBLEM),
                    member,
                    "is behind and not catching up",
                )
                .explain(format!(
                    "Its lag went from {earlier_lag} to {lag} entries in {}.",
                    time(window.seconds())
                ))
                .add_evidence(APPLIED_METRIC, lag, limits::LAG)
                .add_step("Give it a disk and CPU as fast as the other members', or reduce the write load.");
        }
        Some(())
    });
}

pub(super) fn overload(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let window = member.window()?;
        window.before.kind.and(window.now.kind)?;
        let Window { before, now } = window;
        let rejected = now.rejected - before.rejected;
        // A wait is recorded only after it completes, so only the gauge reveals a stalled queue.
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
        collector
            .add_member_finding(
                Level::problem_if(rejected > 0.0),
                member,
                "is overloaded by its clients",
            )
            .explain(format!(
                "The member's overload protection (admission control) {effect} during the sample."
            ))
            .add_evidence(metric, value, limit)
            .add_step("Run `etcdctl top` to find the busiest client, and reduce its load.");
        Some(())
    });
}

pub(super) fn slow_apply(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let window = member.window()?;
        let slow_applies = window.growth(|reading| reading.slow_applies)?;
        let total = window.events(|reading| Some(&reading.work))?.count;
        let pending = window.now.pending?.min(window.before.pending?);
        // With many clients, many proposals are pending at any time. They count as a backlog only if the member would
        // need more than a second to apply them.
        let pending_max = limits::PENDING.max(window.rate(|reading| reading.applied)?);
        let (explanation, metric, value, limit) = if slow_applies > TOLERATED_SLOW_EVENTS.max(total / 100.0) {
            let explanation = format!(
                "{slow_applies} requests in {} took too long to read or apply.",
                time(window.seconds())
            );
            (
                explanation,
                "etcd_server_slow_apply_total",
                slow_applies,
                TOLERATED_SLOW_EVENTS.max(total / 100.0),
            )
        } else if pending > pending_max {
            let explanation = format!("At least {pending} writes were pending at both the start and the end of the sample.");
            (
                explanation,
                "etcd_server_proposals_pending",
                pending,
                pending_max,
            )
        } else {
            return Some(());
        };
        collector
            .add_member_finding(Warning, member, "is slow to serve requests")
            .explain(explanation)
            .add_evidence(metric, value, limit)
            .add_step("Run `etcdctl top` to see which clients are causing the load.")
            .add_step("To identify the slow requests, search its log for `apply request took too long`.");
        Some(())
    });
}

pub(super) fn late_heartbeats(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let window = member.window()?;
        let late_count = window.growth(|reading| reading.late_heartbeats)?;
        let rate = late_count / window.seconds();
        // A single stall delays one heartbeat per follower, so scale the threshold by the number of followers.
        if rate > limits::LATE_RATE && late_count > TOLERATED_SLOW_EVENTS * (cluster.members.len() - 1) as f64 {
            collector
                .add_member_finding(Warning, member, "is sending heartbeats late")
                .explain(format!(
                    "{late_count} heartbeats were late in {}. Longer delays will trigger an election.",
                    time(window.seconds())
                ))
                .add_evidence(
                    "etcd_server_heartbeat_send_failures_total",
                    rate,
                    limits::LATE_RATE,
                )
                .add_step("Check its disk, and whether it has enough CPU.");
        }
        Some(())
    });
}

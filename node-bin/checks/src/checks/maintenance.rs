//! Maintenance checks: conditions that do no harm yet, but cause failures if they are ignored.

use std::collections::BTreeMap;

use crate::{
    cluster::{Cluster, Window},
    finding::{Collector, Level::Warning},
    limits,
    reading::Kind,
    text::{list, time},
};

/// The number of responses etcd queues per watch stream before it marks a watcher as slow (etcd: mvcc, `chanBufLen`).
const ETCD_WATCH_BUFFER: f64 = 128.0;

pub(super) fn clock_skew(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let skew = member.clock_ahead?;
        if skew.abs() > limits::CLOCK {
            let direction = if skew > 0.0 { "ahead of" } else { "behind" };
            collector
                .add_member_finding(Warning, member, "has clock skew")
                .explain(format!(
                    "Its clock is {} {direction} the clock of the machine running this check.",
                    time(skew.abs())
                ))
                .add_evidence("seconds between the clocks", skew.abs(), limits::CLOCK)
                .add_step(
                    "Run NTP on both machines. Logs, tokens and certificates depend on accurate time.",
                );
        }
        Some(())
    });
}

pub(super) fn file_descriptors(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let (open, max) = member.value(|now| now.files.zip(now.files_max))?;
        if open > max * limits::FILES {
            collector
                .add_member_finding(Warning, member, "is running out of file descriptors")
                .explain(format!("{open} of {max} are in use. The next burst of client connections will fail."))
                .add_evidence("process_open_fds", open, max * limits::FILES)
                .add_step("Raise `LimitNOFILE`, and look for clients that do not close their connections.");
        }
        Some(())
    });
}

pub(super) fn slow_watchers(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let window = member.window()?;
        let slow_count = window.now.slow_watchers?.min(window.before.slow_watchers?);
        let Window { before, now } = window;
        // The gauge also counts new watchers that are still catching up from an old revision.
        let is_stuck = match window.now.kind? {
            Kind::NodeBin => now.watch_requests == before.watch_requests,
            Kind::Etcd => {
                before.pending_events >= Some(ETCD_WATCH_BUFFER)
                    && now.pending_events >= before.pending_events
            }
        };
        if slow_count > 0.0 && !is_stuck {
            collector.mark_incomplete(format!(
                "watchers on {} are behind, but may simply be new",
                member.name
            ));
        } else if slow_count > 0.0 {
            collector
                .add_member_finding(
                    Warning,
                    member,
                    "has clients that consume watch events too slowly",
                )
                .explain(format!(
                    "At least {slow_count} watchers were behind at both the start and the end of the sample. Those clients \
                     have stale caches."
                ))
                .add_evidence("etcd_debugging_mvcc_slow_watcher_total", slow_count, 0.0)
                .add_step("Have the clients watch fewer keys, or give them more CPU.");
        }
        Some(())
    });
}

pub(super) fn versions(cluster: &Cluster, collector: &mut Collector) {
    let mut releases: BTreeMap<String, Vec<String>> = BTreeMap::new();
    collector.for_each_member(cluster, |_, member| {
        let version = member.now.as_ref()?.version.as_ref()?;
        let release = version
            .rsplit_once('.')
            .map_or(&**version, |(release, _)| release);
        releases
            .entry(release.into())
            .or_default()
            .push(member.name.clone());
        Some(())
    });
    if releases.len() > 1 {
        let groups = releases
            .iter()
            .map(|(release, names)| format!("{release} on {}", list(names)));
        collector
            .add_finding(Warning, "the members run different minor versions")
            .explain(format!(
                "The cluster runs {}. This is fine for a day, but not for weeks.",
                groups.collect::<Vec<_>>().join("; ")
            ))
            .add_step("Finish the upgrade.");
    }
    let mut readings = cluster
        .members
        .iter()
        .filter_map(|member| member.now.as_ref());
    if readings.any(|now| now.is_downgrading) {
        collector
            .add_finding(Warning, "a downgrade is in progress")
            .explain("A downgrade was enabled, but not all members run the older version yet.")
            .add_step("Finish the downgrade, or cancel it with `etcdctl downgrade cancel`.");
    }
}

/// Checks the members that run with `--backup-url`. Returns whether there are any.
fn continuous_backup(cluster: &Cluster, collector: &mut Collector) -> bool {
    let backup_members = cluster.members.iter().filter_map(|member| {
        let covered_until = member.value(|now| now.backup_covered)?;
        Some((member, member.now.as_ref()?, covered_until))
    });
    let backup_members: Vec<_> = backup_members.collect();
    for (member, now, covered_until) in &backup_members {
        let (age, state) = if *covered_until > 0.0 {
            (
                now.at - covered_until,
                "The backup contains no writes from the last",
            )
        } else {
            (
                now.uptime().unwrap_or(0.0),
                "It has not stored a base snapshot in",
            )
        };
        if age > limits::BACKUP_LAG {
            collector
                .add_member_finding(Warning, member, "has a continuous backup that is behind")
                .explain(format!("{state} {}.", time(age)))
                .add_evidence("node_bin_backup_covered_timestamp_seconds", age, limits::BACKUP_LAG)
                .add_step("Check its log for the cause, such as a full bucket or wrong credentials. Until that is fixed, \
                 take backups with `etcdctl snapshot save FILE`.");
        } else if *covered_until == 0.0 && now.backup_upload_failures > 0.0 {
            collector
                .add_member_finding(Warning, member, "has no confirmed continuous backup")
                .explain("An upload has failed since it started, and no backup is known to cover its writes yet.")
                .add_evidence("node_bin_backup_failures_total", now.backup_upload_failures, 0.0)
                .add_step("Check its log for the cause, such as wrong credentials or a directory that it may not write to.");
        } else if *covered_until == 0.0 {
            collector.mark_incomplete(format!(
                "{} has not stored its first base snapshot yet",
                member.name
            ));
        }
    }
    !backup_members.is_empty()
}

pub(super) fn backup(cluster: &Cluster, collector: &mut Collector) {
    if continuous_backup(cluster, collector) {
        return;
    }
    let mut is_recent = false;
    let mut min_uptime = f64::INFINITY;
    let mut undated_backups = Vec::new();
    collector.for_each_member(cluster, |_, member| {
        let (backups, uptime) = member.value(|now| now.backups.zip(now.uptime()))?;
        let new_backups = member
            .window()
            .and_then(|window| window.growth(|reading| reading.backups));
        if backups > 0.0 {
            is_recent |= uptime <= limits::BACKUP || new_backups > Some(0.0);
            undated_backups.push(format!(
                "{backups} from {} in {}",
                member.name,
                time(uptime)
            ));
        }
        min_uptime = min_uptime.min(uptime);
        Some(())
    });
    if is_recent {
        collector.incomplete_reasons.clear();
        collector.members_without_data.clear();
    } else if !undated_backups.is_empty() {
        collector.mark_incomplete(format!(
            "snapshots were saved ({}), but the metrics do not show when",
            list(undated_backups)
        ));
    } else if collector.incomplete_reason().is_none() && min_uptime <= limits::BACKUP {
        collector.mark_incomplete(format!(
            "a member has been running for less than {}",
            time(limits::BACKUP)
        ));
    } else if collector.incomplete_reason().is_none() && min_uptime.is_finite() {
        collector
            .add_finding(Warning, format!("no backup has been taken for {}", time(min_uptime)))
            .explain("No member has sent a snapshot to a client since it started. Disk-level backups cannot be detected.")
            .add_evidence("grpc_server_handled_total", min_uptime, limits::BACKUP)
            .add_step("Run `etcdctl snapshot save FILE` daily, and verify the file with `etcdctl doctor --backup FILE`.");
    }
}

pub(super) fn open_access(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        if member.is_open? {
            collector
                .add_member_finding(Warning, member, "lets anyone on the network read and write")
                .explain(
                    "Its client URL is not a loopback address, and it serves clients that present neither a \
                     certificate nor credentials.",
                )
                .add_step("Use https URLs with `--client-cert-auth` and `--trusted-ca-file`, or add the root user and run \
                 `etcdctl auth enable`.");
        }
        Some(())
    });
}

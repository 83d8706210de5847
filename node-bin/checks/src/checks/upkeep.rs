//! Maintenance checks: conditions that do no harm yet, but cause failures if they are ignored.

use std::collections::BTreeMap;

use crate::{
    cluster::Cluster,
    details::Details,
    finding::{Level::Warning, Notes},
    limits,
    reading::Kind,
    text::{list, time},
};

/// The number of responses etcd queues per watch stream before it marks a watcher as slow (etcd: mvcc, `chanBufLen`).
const GO_WATCH_BUFFER: f64 = 128.0;

pub(super) fn clock(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let ahead = member.clock_ahead?;
        if ahead.abs() > limits::CLOCK {
            let way = if ahead > 0.0 { "ahead of" } else { "behind" };
            notes
                .blame(Warning, member, "has clock skew")
                .because(format!(
                    "Its clock is {} {way} the clock of the machine running this check.",
                    time(ahead.abs())
                ))
                .measured("seconds between the clocks", ahead.abs(), limits::CLOCK)
                .step(
                    "Run NTP on both machines. Logs, tokens and certificates depend on accurate time.",
                );
        }
        Some(())
    });
}

pub(super) fn files(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let (open, most) = member.value(|now| now.files.zip(now.files_max))?;
        if open > most * limits::FILES {
            notes
                .blame(Warning, member, "is running out of file descriptors")
                .because(format!("{open} of {most} are in use. The next burst of client connections will fail."))
                .measured("process_open_fds", open, most * limits::FILES)
                .step("Raise `LimitNOFILE`, and look for clients that do not close their connections.");
        }
        Some(())
    });
}

pub(super) fn watchers(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let window = member.window()?;
        let slow = window.now.slow_watchers?.min(window.before.slow_watchers?);
        let Details { before, now, .. } = notes.context.of(member);
        // The gauge also counts new watchers that are still catching up from an old revision.
        let is_stuck = match window.now.kind? {
            Kind::Ours => now.watch_requests == before.watch_requests,
            Kind::Go => {
                before.pending_events >= Some(GO_WATCH_BUFFER)
                    && now.pending_events >= before.pending_events
            }
        };
        if slow > 0.0 && !is_stuck {
            notes.cannot(format!(
                "watchers on {} are behind, but may simply be new",
                member.name
            ));
        } else if slow > 0.0 {
            notes
                .blame(
                    Warning,
                    member,
                    "has clients that consume watch events too slowly",
                )
                .because(format!(
                    "At least {slow} watchers were behind at both the start and the end of the sample. Those clients \
                     have stale caches."
                ))
                .measured("etcd_debugging_mvcc_slow_watcher_total", slow, 0.0)
                .step("Have the clients watch fewer keys, or give them more CPU.");
        }
        Some(())
    });
}

pub(super) fn versions(cluster: &Cluster, notes: &mut Notes) {
    let mut releases: BTreeMap<String, Vec<String>> = BTreeMap::new();
    notes.each(cluster, |_, member| {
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
        notes
            .found(Warning, "the members run different minor versions")
            .because(format!(
                "The cluster runs {}. This is fine for a day, but not for weeks.",
                groups.collect::<Vec<_>>().join("; ")
            ))
            .step("Finish the upgrade.");
    }
    let mut readings = cluster
        .members
        .iter()
        .filter_map(|member| member.now.as_ref());
    if readings.any(|now| now.is_downgrading) {
        notes
            .found(Warning, "a downgrade is in progress")
            .because("A downgrade was enabled, but not all members run the older version yet.")
            .step("Finish the downgrade, or cancel it with `etcdctl downgrade cancel`.");
    }
}

/// Checks the members that run with `--backup-url`. Returns whether there are any.
fn continuous_backup(cluster: &Cluster, notes: &mut Notes) -> bool {
    let context = notes.context;
    let senders = cluster.members.iter().filter_map(|member| {
        let covered = context.of(member).now.backup_covered?;
        Some((member, member.now.as_ref()?, covered))
    });
    let senders: Vec<_> = senders.collect();
    for (member, now, covered) in &senders {
        let (age, state) = match *covered > 0.0 {
            true => (
                now.at - covered,
                "The backup contains no writes from the last",
            ),
            false => (
                now.uptime().unwrap_or(0.0),
                "It has not stored a base snapshot in",
            ),
        };
        if age > limits::BACKUP_COVERED {
            notes
                .blame(Warning, member, "has a continuous backup that is behind")
                .because(format!("{state} {}.", time(age)))
                .measured("node_bin_backup_covered_timestamp_seconds", age, limits::BACKUP_COVERED)
                .step("Check its log for the cause, such as a full bucket or wrong credentials. Until that is fixed, \
                 take backups with `etcdctl snapshot save FILE`.");
        } else if *covered == 0.0 {
            notes.cannot(format!(
                "{} has not stored its first base snapshot yet",
                member.name
            ));
        }
    }
    !senders.is_empty()
}

pub(super) fn backup(cluster: &Cluster, notes: &mut Notes) {
    if continuous_backup(cluster, notes) {
        return;
    }
    let mut is_recent = false;
    let mut watched = f64::INFINITY;
    let mut undated = Vec::new();
    notes.each(cluster, |_, member| {
        let (backups, uptime) = member.value(|now| now.backups.zip(now.uptime()))?;
        let new = member
            .window()
            .and_then(|window| window.growth(|at| at.backups));
        if backups > 0.0 {
            is_recent |= uptime <= limits::BACKUP || new > Some(0.0);
            undated.push(format!(
                "{backups} from {} in {}",
                member.name,
                time(uptime)
            ));
        }
        watched = watched.min(uptime);
        Some(())
    });
    if is_recent {
        notes.not_possible.clear();
    } else if !undated.is_empty() {
        notes.cannot(format!(
            "snapshots were saved ({}), but the metrics do not show when",
            list(undated)
        ));
    } else if notes.not_possible.is_empty() && watched <= limits::BACKUP {
        notes.cannot(format!(
            "a member has been running for less than {}",
            time(limits::BACKUP)
        ));
    } else if notes.not_possible.is_empty() && watched.is_finite() {
        notes
            .found(Warning, format!("no backup has been taken for {}", time(watched)))
            .because("No member has sent a snapshot to a client since it started. Disk-level backups cannot be detected.")
            .measured("grpc_server_handled_total", watched, limits::BACKUP)
            .step("Run `etcdctl snapshot save FILE` daily, and verify the file with `doctor --backup FILE`.");
    }
}

pub(super) fn open(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        if member.is_open? {
            notes
                .blame(Warning, member, "lets anyone on the network read and write")
                .because(
                    "Its client URL is not a loopback address, and it serves clients that present neither a \
                     certificate nor credentials.",
                )
                .step("Use https URLs with `--client-cert-auth` and `--trusted-ca-file`, or add the root user and run \
                 `etcdctl auth enable`.");
        }
        Some(())
    });
}

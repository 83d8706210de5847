//! Monitors the data directory's disk, and reports faults to the Raft node.
//!
//! The database is copy-on-write, so even a compaction needs free space. The member therefore starts rejecting client
//! writes before the disk is completely full, and keeps the remaining space as a reserve. It does not raise an alarm,
//! because an alarm would stop writes on the whole cluster until an operator cleared it.

use std::{sync::Arc, time::Duration};

use node_host::disk::{Space, Volume};
use node_member_core::server::RunningMember;
use raft_node::Fault;
use tokio::{
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep, timeout},
};

/// Interval between checks under load. Clients can write a few tens of megabytes in this time.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks while no entries are applied, and between attempts to reclaim space.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The reserve is one eighth of the file system, capped at what etcd needs for its next WAL segment.
const RESERVE_DIVISOR: u64 = 8;
const MAX_RESERVE_BYTES: u64 = 64 << 20;
/// A database commit that takes longer than this indicates a hung disk. A large commit takes seconds on a slow disk.
const COMMIT_STALL_THRESHOLD: Duration = Duration::from_secs(10);

/// How much space is left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FreeSpace {
    /// Less than the reserve.
    Full,
    /// Less than twice the reserve. The WAL releases its spare space.
    Low,
    Ample,
}

impl FreeSpace {
    fn classify(space: Space) -> FreeSpace {
        let reserve = (space.total / RESERVE_DIVISOR).min(MAX_RESERVE_BYTES);
        match space.free {
            free if free < reserve => FreeSpace::Full,
            free if free < 2 * reserve => FreeSpace::Low,
            _ => FreeSpace::Ample,
        }
    }
}

/// Monitors the disk until the future is dropped.
pub(super) async fn watch(member: Arc<RunningMember>) {
    let mut free_space = FreeSpace::Ample;
    let mut last_measurement = None;
    let mut last_applied = None;
    let mut reclaimed_at: Option<Instant> = None;
    let mut probe = SpaceProbe::default();
    loop {
        let applied = member.node.status().applied;
        let is_due = |(index, measured_at): (u64, Instant)| {
            index != applied || measured_at.elapsed() >= IDLE_INTERVAL
        };
        if free_space == FreeSpace::Full || last_measurement.is_none_or(is_due) {
            free_space = probe
                .measure(&member)
                .await
                .map_or(free_space, FreeSpace::classify);
            last_measurement = Some((applied, Instant::now()));
        }
        let is_full = free_space == FreeSpace::Full || member.reader.disk_is_full();
        let is_stalled = member.reader.commit_duration() > COMMIT_STALL_THRESHOLD;
        let fault = is_full.then_some(Fault::DiskFull);
        let fault = fault.or(is_stalled.then_some(Fault::DiskStalled));
        let is_corrupt = member.reader.has_found_corruption();
        let fault = fault.or(is_corrupt.then_some(Fault::Damaged));
        member.node.report_fault(fault);
        if (is_full || free_space == FreeSpace::Low)
            && reclaimed_at.is_none_or(|instant| instant.elapsed() >= IDLE_INTERVAL)
        {
            reclaimed_at = Some(Instant::now());
            member.node.reclaim_space();
        }
        if last_applied.replace(applied) == Some(applied) && fault.is_none() {
            // Sleep longer while idle, because wakeups account for most of an idle member's CPU time.
            let next_apply = member.node.wait_applied_in_background(applied + 1);
            if timeout(IDLE_INTERVAL, next_apply).await.is_err() {
                continue;
            }
        }
        sleep(BUSY_INTERVAL).await;
    }
}

/// Measures the free space on a blocking thread, because the file system may hang. One measurement runs at a time.
#[derive(Default)]
struct SpaceProbe {
    volume: Option<Volume>,
    measurement: Option<JoinHandle<(Volume, Space)>>,
}

impl SpaceProbe {
    /// Returns `None` if the measurement is slow, so that the caller can still report a stalled disk. If the file
    /// system reports no sizes, a full disk is detected only when a write fails.
    async fn measure(&mut self, member: &RunningMember) -> Option<Space> {
        let measurement = self.measurement.get_or_insert_with(|| {
            let volume = self.volume.take();
            let dir = member.config.snap_dir();
            spawn_blocking(move || {
                let mut volume = volume.unwrap_or_else(|| Volume::new(dir));
                let space = volume.space(2 * MAX_RESERVE_BYTES).unwrap_or_default();
                (volume, space)
            })
        });
        let result = timeout(IDLE_INTERVAL, measurement).await.ok()?;
        self.measurement = None;
        let (volume, mut space) = result.ok()?;
        self.volume = Some(volume);
        // Subtract the data that the store has not committed yet, because its next commit would otherwise eat into the
        // reserve.
        space.free = (space.free).saturating_sub(member.reader.uncommitted_bytes() as u64);
        Some(space)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_an_eighth_of_a_small_volume_and_64_mib_of_a_large_one() {
        for (total, free, expected) in [
            (400, 49, FreeSpace::Full),
            (400, 50, FreeSpace::Low),
            (400, 100, FreeSpace::Ample),
            (100_000, 63, FreeSpace::Full),
            (100_000, 128, FreeSpace::Ample),
            (0, 0, FreeSpace::Ample),
        ] {
            let [total, free] = [total, free].map(|mib: u64| mib << 20);
            assert_eq!(
                FreeSpace::classify(Space { total, free }),
                expected,
                "{free} of {total}"
            );
        }
    }
}

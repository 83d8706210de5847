//! One step of one member: runs its loops and checks the results.

use std::sync::atomic::Ordering;

use rand::RngExt;

use super::{MS, World};
use crate::ProposeError;

impl World {
    /// Runs the WAL loop, unless the disk is busy.
    pub(super) fn write(&mut self, id: u64) {
        let stalls = self.chance(self.scenario.stall);
        let latency = self.rng.random_range(0..4) * MS;
        let stall_time = self.rng.random_range(50..800) * MS;
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        process.write_files();
        if now < process.wal_busy_until || !process.has_pending_writes() {
            return;
        }
        process.wal_busy_until = now + if stalls { stall_time } else { latency };
        if !stalls && process.write().is_err() {
            // A failed write terminates the process.
            self.failed_writes += 1;
            self.crash(id);
        }
    }

    /// Runs the apply loop, unless the state machine is busy.
    pub(super) fn apply(&mut self, id: u64) {
        let stalls = self.chance(self.scenario.stall);
        let flush = self.chance(300);
        let stall_time = self.rng.random_range(20..400) * MS;
        let install_ms = self.rng.random_range(0..=self.scenario.install_ms_max);
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        if now < process.apply_busy_until {
            return;
        }
        if process.has_pending_install() && process.install_started_at.is_none() {
            process.install_started_at = Some(now);
            process.apply_busy_until = now + u32::try_from(install_ms).unwrap_or(1) * MS;
            return;
        }
        if stalls {
            process.apply_busy_until = now + stall_time;
            return;
        }
        process.install_started_at = None;
        if let Some(member) = self.members.get(&id) {
            let flush = flush && member.flushes;
            member.machine.should_flush.store(flush, Ordering::SeqCst);
        }
        if let Some(process) = self.process(id) {
            process.apply();
        }
    }

    /// Checks that all members apply the same entries.
    pub(super) fn check_applied_entries(&mut self, id: u64) {
        let now = self.now;
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let Some(process) = member.process.as_mut() else {
            return;
        };
        if member.machine.removed.lock().contains(&id) {
            process.removed_at.get_or_insert(now);
        }
        let next_index = process.checked_index + 1;
        for (index, request) in process.state().log.range(next_index..) {
            let first_applied = self.applied_requests.entry(*index).or_insert(*request);
            assert_eq!(first_applied, request, "member {id} at index {index}");
        }
        let applied = process.state().applied.0;
        process.checked_index = applied;
    }

    /// Runs the raft loop, then handles the responses to clients.
    pub(super) fn run_raft(&mut self, id: u64) {
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        process.run_raft(now);
        let (proposals, reads) = process.take_responses();
        for (request, result) in proposals {
            match result {
                // Scripted scenarios reuse request ID 0 for several membership changes, so it is not checked.
                _ if request == 0 => {}
                Ok(index) => {
                    let previous = self.acknowledged.insert(request, index);
                    assert_eq!(previous, None, "acknowledged once");
                }
                // The audit checks that the entry is not committed from now on.
                Err(ProposeError::LeaderLost) => self.leader_lost_count += 1,
                // The entry may or may not be applied.
                Err(
                    ProposeError::Timeout
                    | ProposeError::Stopped
                    | ProposeError::DiskFull
                    | ProposeError::Behind(_),
                ) => {}
                Err(_) => {
                    self.failed.insert(request);
                }
            }
        }
        for (min_index, result) in reads {
            if let Ok(index) = result {
                assert!(
                    index >= min_index,
                    "a read got {index} after {min_index} was acknowledged"
                );
                self.completed_reads += 1;
            }
        }
    }
}

//! One step of one member: runs its loops and checks the results.

use std::sync::atomic::Ordering;

use rand::Rng;

use super::{MS, World};
use crate::ProposeError;

impl World {
    /// Runs the WAL loop, unless the disk is busy.
    pub(super) fn write(&mut self, id: u64) {
        let stalls = self.chance(self.scenario.stall);
        let pause = self.rng.random_range(0..4) * MS;
        let stalled = self.rng.random_range(50..800) * MS;
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        process.write_files();
        if now < process.wal_until || !process.writes() {
            return;
        }
        process.wal_until = now + if stalls { stalled } else { pause };
        if !stalls && process.write().is_err() {
            // A failed write ends the process.
            self.failed_writes += 1;
            self.crash(id);
        }
    }

    /// Runs the apply loop, unless the state machine is busy.
    pub(super) fn apply(&mut self, id: u64) {
        let stalls = self.chance(self.scenario.stall);
        let flush = self.chance(300);
        let stalled = self.rng.random_range(20..400) * MS;
        let install = self.rng.random_range(0..=self.scenario.install_ms_max);
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        if now < process.apply_until {
            return;
        }
        if process.installs_next() && process.installing.is_none() {
            process.installing = Some(now);
            process.apply_until = now + u32::try_from(install).unwrap_or(1) * MS;
            return;
        }
        if stalls {
            process.apply_until = now + stalled;
            return;
        }
        process.installing = None;
        if let Some(member) = self.members.get(&id) {
            let flush = flush && member.flushes;
            member.machine.flush.store(flush, Ordering::SeqCst);
        }
        if let Some(process) = self.process(id) {
            process.apply();
        }
    }

    /// Checks that all members apply the same entries.
    pub(super) fn compare(&mut self, id: u64) {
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
        let from = process.checked + 1;
        for (index, request) in process.state().log.range(from..) {
            let first = self.truth.entry(*index).or_insert(*request);
            assert_eq!(first, request, "member {id} at index {index}");
        }
        let applied = process.state().applied.0;
        process.checked = applied;
    }

    /// Runs the raft loop, then handles the answers to clients.
    pub(super) fn run_raft(&mut self, id: u64) {
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        process.raft(now);
        let (proposals, reads) = process.answers();
        for (request, result) in proposals {
            match result {
                // Scripts make several changes with this ID.
                _ if request == 0 => {}
                Ok(index) => {
                    let before = self.acknowledged.insert(request, index);
                    assert_eq!(before, None, "acknowledged once");
                }
                // The audit checks that the entry is not committed from now on.
                Err(ProposeError::LeaderLost) => self.lost_with_leader += 1,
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
        for (floor, result) in reads {
            if let Ok(index) = result {
                assert!(
                    index >= floor,
                    "a read got {index} after {floor} was acknowledged"
                );
                self.reads_done += 1;
            }
        }
    }
}

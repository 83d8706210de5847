//! The health monitor, which determines this member's [`Health`] once per tick.
//!
//! Durations are counted in ticks, so a pause of the whole process is not mistaken for a disk that hangs.
//!
//! Invariants:
//!
//! * A member is behind only if it has a local fault, and the others have committed entries that it is missing.
//! * A sync that finishes within the request timeout is a fault only while the others commit quickly without it.

use std::{collections::VecDeque, time::Duration};

use crate::{Fault, Health, NodeConfig};

/// Number of quick commits after which the other members count as fast again, once this disk and the commits have been
/// slow together. Equally slow disks alternate, so a few commits are quick even then.
const REQUIRED_QUICK_COMMITS: u32 = 10;

/// What the driver knows at a tick.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HealthInputs {
    /// A fault that another thread or the application has reported.
    pub reported_fault: Option<Fault>,
    /// The oldest Ready that waits for a sync.
    pub syncing_ready: Option<u64>,
    /// The highest index that is known to be committed, even if its entry is missing here.
    pub committed: u64,
    pub applied: u64,
    /// The end of the log, if there is a leader.
    pub last_index: Option<u64>,
    /// Whether there is a leader, and another member that clients could use.
    pub has_others: bool,
}

/// Derives a [`Health`] from the inputs of successive ticks.
pub(super) struct Monitor {
    /// Ticks that a sync may take, and that the state machine may lag while there is a fault.
    stall_ticks: u64,
    /// Ticks without an applied entry after which the member is stuck.
    stuck_ticks: u64,
    ticks: u64,
    /// The number of the Ready that is being synced, and the tick at which that sync was first observed.
    current_sync: Option<(u64, u64)>,
    /// Commit indexes that are not applied yet, each with the tick at which it was first observed.
    unapplied: VecDeque<(u64, u64)>,
    committed: u64,
    /// The last tick at which the commit index advanced, or could not be expected to.
    committed_at: u64,
    /// Number of quick commits that are still required; see [`REQUIRED_QUICK_COMMITS`].
    quick_commits_remaining: u32,
    applied: u64,
    /// The last tick at which the state machine advanced, or could not be expected to.
    advanced_at: u64,
    /// The commit index when a fault last held the member back. The member is behind until it has applied this index.
    catch_up_index: u64,
    health: Health,
}

impl Monitor {
    pub(super) fn new(config: &NodeConfig) -> Self {
        let ticks = |time: Duration| time.div_duration_f64(config.tick).round().max(1.0) as u64;
        Monitor {
            stall_ticks: ticks(config.disk_stall_max),
            stuck_ticks: ticks(config.request_timeout),
            ticks: 0,
            current_sync: None,
            unapplied: VecDeque::new(),
            committed: 0,
            committed_at: 0,
            quick_commits_remaining: 0,
            applied: 0,
            advanced_at: 0,
            catch_up_index: 0,
            health: Health::Well,
        }
    }

    pub(super) fn health(&self) -> Health {
        self.health
    }

    /// Returns the new health if it has changed.
    pub(super) fn tick(&mut self, inputs: HealthInputs) -> Option<Health> {
        self.ticks += 1;
        let sync_ticks = self.sync_ticks(inputs.syncing_ready);
        let is_blocked = self.commit_ticks(inputs, sync_ticks) >= self.stuck_ticks;
        let is_stuck = self.idle_ticks(inputs) >= self.stuck_ticks;
        let lag = self.lag_ticks(inputs);
        let is_outrun = lag >= self.stall_ticks && self.quick_commits_remaining == 0;
        let is_stalled =
            sync_ticks >= self.stall_ticks && (is_outrun || sync_ticks >= self.stuck_ticks);
        // Corruption does not prevent entries from being applied.
        let is_corrupt = inputs.reported_fault == Some(Fault::Damaged);
        let fault = (inputs.reported_fault.filter(|_| !is_corrupt))
            .or(is_stalled.then_some(Fault::DiskStalled))
            .or(is_stuck.then_some(Fault::Stuck));
        let health = match (fault, self.health) {
            (Some(fault), _) if lag >= self.stall_ticks => {
                self.catch_up_index = inputs.committed;
                Health::Behind(fault)
            }
            (_, Health::Behind(previous_fault)) if inputs.applied < self.catch_up_index => {
                Health::Behind(previous_fault)
            }
            (Some(fault), _) => Health::Unwell(fault),
            (None, _) if is_corrupt => Health::Unwell(Fault::Damaged),
            (None, _) if is_blocked => Health::Unwell(Fault::NoCommits),
            (None, _) => Health::Well,
        };
        (health != self.health).then(|| {
            self.health = health;
            health
        })
    }

    /// Returns the number of ticks for which the current sync has been pending.
    fn sync_ticks(&mut self, syncing_ready: Option<u64>) -> u64 {
        if self.current_sync.map(|(number, _)| number) != syncing_ready {
            self.current_sync = syncing_ready.map(|number| (number, self.ticks));
        }
        self.current_sync.map_or(0, |(_, since)| self.ticks - since)
    }

    /// Returns the number of ticks for which entries have been waiting without any being committed.
    fn commit_ticks(&mut self, inputs: HealthInputs, sync_ticks: u64) -> u64 {
        let slow_ticks = self.stall_ticks.div_ceil(2);
        let waited_ticks = self.ticks - self.committed_at;
        let has_advanced = inputs.committed > self.committed;
        if !has_advanced
            && inputs
                .last_index
                .is_some_and(|last| last > inputs.committed)
        {
            if waited_ticks.min(sync_ticks) >= slow_ticks {
                self.quick_commits_remaining = REQUIRED_QUICK_COMMITS;
            }
            return waited_ticks;
        }
        if has_advanced && waited_ticks <= slow_ticks {
            self.quick_commits_remaining = self.quick_commits_remaining.saturating_sub(1);
        }
        self.committed = inputs.committed;
        self.committed_at = self.ticks;
        0
    }

    /// Returns the number of ticks for which committed entries have been waiting without any being applied.
    fn idle_ticks(&mut self, inputs: HealthInputs) -> u64 {
        if inputs.applied > self.applied || inputs.applied >= inputs.committed || !inputs.has_others
        {
            self.applied = inputs.applied;
            self.advanced_at = self.ticks;
        }
        self.ticks - self.advanced_at
    }

    /// Returns the number of ticks since the oldest unapplied entry was committed.
    fn lag_ticks(&mut self, inputs: HealthInputs) -> u64 {
        let unapplied = &mut self.unapplied;
        if unapplied
            .back()
            .is_none_or(|(index, _)| *index < inputs.committed)
        {
            unapplied.push_back((inputs.committed, self.ticks));
        }
        // Of the samples that are older than the limit, only the newest one matters.
        let is_old = |(_, tick): &(u64, u64)| self.ticks - tick >= self.stall_ticks;
        while unapplied
            .front()
            .is_some_and(|(index, _)| *index <= inputs.applied)
            || unapplied.get(1).is_some_and(is_old)
        {
            unapplied.pop_front();
        }
        unapplied.front().map_or(0, |(_, tick)| self.ticks - tick)
    }
}

#[cfg(test)]
mod tests {
    use transport_core::{ClusterId, MemberId};

    use super::*;

    const HEALTHY: HealthInputs = HealthInputs {
        reported_fault: None,
        syncing_ready: None,
        committed: 0,
        applied: 0,
        last_index: None,
        has_others: true,
    };

    /// Returns the health changes over 100 ticks, each with its tick.
    fn health_changes(inputs: impl Fn(u64) -> HealthInputs) -> Vec<(u64, Health)> {
        let mut monitor = Monitor::new(&NodeConfig::new(MemberId(1), ClusterId(1)));
        let change = |tick| {
            let new_health = monitor.tick(inputs(tick));
            assert!(monitor.unapplied.len() <= 11, "the samples are bounded");
            Some((tick, new_health?))
        };
        (0..100).filter_map(change).collect()
    }

    #[test]
    fn slow_disks_and_a_slow_state_machine_are_not_faults() {
        let slow_inputs = |tick| HealthInputs {
            syncing_ready: Some(tick / 9),
            committed: tick * 10,
            applied: tick / 20,
            ..HEALTHY
        };
        assert_eq!(health_changes(slow_inputs), []);
    }

    #[test]
    fn a_member_that_has_all_committed_entries_is_not_behind() {
        let hanging_disk = |tick| HealthInputs {
            syncing_ready: (tick < 80).then_some(1),
            ..HEALTHY
        };
        let unhealthy = Health::Unwell(Fault::DiskStalled);
        assert_eq!(
            health_changes(hanging_disk),
            [(70, unhealthy), (80, Health::Well)]
        );
        let full_disk = |tick| HealthInputs {
            reported_fault: Some(Fault::DiskFull),
            committed: tick + 1,
            applied: tick,
            ..HEALTHY
        };
        assert_eq!(
            health_changes(full_disk),
            [(0, Health::Unwell(Fault::DiskFull))]
        );
    }

    #[test]
    fn a_slow_disk_is_not_a_fault_if_the_other_disks_are_slow_too() {
        // Each sync takes 35 ticks. The other members' syncs finish 20 ticks before this member's.
        let slow_inputs = |tick: u64| HealthInputs {
            syncing_ready: Some(tick / 35),
            committed: (tick + 20) / 35,
            applied: tick / 35,
            last_index: Some(tick / 35 + 1),
            ..HEALTHY
        };
        assert_eq!(health_changes(slow_inputs), []);
    }

    #[test]
    fn a_member_is_unhealthy_while_its_leader_commits_nothing() {
        let blocked_inputs = |tick: u64| HealthInputs {
            committed: (tick >= 90).into(),
            applied: (tick >= 90).into(),
            last_index: Some(1),
            ..HEALTHY
        };
        let unhealthy = Health::Unwell(Fault::NoCommits);
        assert_eq!(
            health_changes(blocked_inputs),
            [(69, unhealthy), (90, Health::Well)]
        );
    }

    #[test]
    fn a_member_stays_behind_until_it_has_caught_up() {
        // The disk hangs for 30 ticks. Then the member applies twice as fast as the others commit.
        let hanging_disk = |tick: u64| HealthInputs {
            syncing_ready: (tick < 30).then_some(1),
            committed: tick + 1,
            applied: (tick.saturating_sub(30) * 2).min(tick + 1),
            ..HEALTHY
        };
        let behind = Health::Behind(Fault::DiskStalled);
        assert_eq!(
            health_changes(hanging_disk),
            [(10, behind), (45, Health::Well)]
        );
    }

    #[test]
    fn a_member_with_a_constant_lag_becomes_healthy_again() {
        let hanging_disk = |tick: u64| HealthInputs {
            syncing_ready: (tick < 30).then_some(1),
            committed: tick + 15,
            applied: if tick < 30 { 0 } else { tick },
            ..HEALTHY
        };
        let behind = Health::Behind(Fault::DiskStalled);
        assert_eq!(
            health_changes(hanging_disk),
            [(10, behind), (44, Health::Well)]
        );
    }

    #[test]
    fn a_member_that_applies_nothing_is_marked_stuck_only_if_it_has_peers() {
        let idle_inputs = |has_others| HealthInputs {
            committed: 1,
            has_others,
            ..HEALTHY
        };
        let stuck = Health::Behind(Fault::Stuck);
        assert_eq!(health_changes(|_| idle_inputs(true)), [(69, stuck)]);
        assert_eq!(health_changes(|_| idle_inputs(false)), []);
    }

    #[test]
    fn a_corruption_fault_takes_precedence_over_apply_lag() {
        let slow_inputs = |tick| HealthInputs {
            reported_fault: Some(Fault::Damaged),
            committed: tick * 10,
            applied: tick,
            ..HEALTHY
        };
        assert_eq!(
            health_changes(slow_inputs),
            [(0, Health::Unwell(Fault::Damaged))]
        );
    }
}

//! The health monitor: finds out whether this member is [well](Health), once per tick.
//!
//! Durations are counted in ticks, so a pause of the whole process is not mistaken for a disk that hangs.
//!
//! Invariants:
//!
//! * A member is behind only if it has a trouble of its own, and others have committed what it lacks.
//! * A sync that ends within the request timeout is a trouble only while the others commit quickly without it.

use std::{collections::VecDeque, time::Duration};

use crate::{Health, NodeConfig, Trouble};

/// Quick commits after which the others count as quick again, once this disk and the commits were slow together. Equally slow
/// disks take turns, so a few commits are quick even then.
const QUICK_COMMITS: u32 = 10;

/// What the driver knows at a tick.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HealthInputs {
    /// A trouble that another thread or the owner has reported.
    pub reported: Option<Trouble>,
    /// The oldest Ready that waits for a sync.
    pub syncing: Option<u64>,
    /// The highest index that is known to be committed, also if its entry is missing here.
    pub committed: u64,
    pub applied: u64,
    /// The end of the log, if there is a leader.
    pub last_index: Option<u64>,
    /// Whether there is a leader, and another member that clients could use.
    pub has_others: bool,
}

/// Turns the facts of successive ticks into a [`Health`].
pub(super) struct Monitor {
    /// Ticks that a sync may take, and that the state machine may lag with a trouble.
    stall_ticks: u64,
    /// Ticks without an applied entry after which the member is stuck.
    stuck_ticks: u64,
    ticks: u64,
    /// The sync in progress, and the tick that first saw it.
    syncing: Option<(u64, u64)>,
    /// Commit indexes that are not applied yet, each with the tick that first saw it.
    unapplied: VecDeque<(u64, u64)>,
    committed: u64,
    /// The last tick at which the commit index advanced, or could not be expected to.
    committed_at: u64,
    /// Quick commits that are still missing; see [`QUICK_COMMITS`].
    quick_commits_missing: u32,
    applied: u64,
    /// The last tick at which the state machine advanced, or could not be expected to.
    advanced_at: u64,
    /// The commit index when a trouble last held the member back. The member is behind until it has applied this index.
    missed: u64,
    health: Health,
}

impl Monitor {
    pub(super) fn new(config: &NodeConfig) -> Self {
        let ticks = |time: Duration| time.div_duration_f64(config.tick).round().max(1.0) as u64;
        Monitor {
            stall_ticks: ticks(config.disk_stall_max),
            stuck_ticks: ticks(config.request_timeout),
            ticks: 0,
            syncing: None,
            unapplied: VecDeque::new(),
            committed: 0,
            committed_at: 0,
            quick_commits_missing: 0,
            applied: 0,
            advanced_at: 0,
            missed: 0,
            health: Health::Well,
        }
    }

    pub(super) fn health(&self) -> Health {
        self.health
    }

    /// Returns the new health if it has changed.
    pub(super) fn tick(&mut self, facts: HealthInputs) -> Option<Health> {
        self.ticks += 1;
        let sync_ticks = self.sync_ticks(facts.syncing);
        let is_blocked = self.commit_ticks(facts, sync_ticks) >= self.stuck_ticks;
        let is_stuck = self.idle_ticks(facts) >= self.stuck_ticks;
        let lag = self.lag_ticks(facts);
        let is_outrun = lag >= self.stall_ticks && self.quick_commits_missing == 0;
        let is_stalled =
            sync_ticks >= self.stall_ticks && (is_outrun || sync_ticks >= self.stuck_ticks);
        // Damage keeps no entry from being applied.
        let is_damaged = facts.reported == Some(Trouble::Damaged);
        let trouble = (facts.reported.filter(|_| !is_damaged))
            .or(is_stalled.then_some(Trouble::DiskStalled))
            .or(is_stuck.then_some(Trouble::Stuck));
        let health = match (trouble, self.health) {
            (Some(trouble), _) if lag >= self.stall_ticks => {
                self.missed = facts.committed;
                Health::Behind(trouble)
            }
            (_, Health::Behind(before)) if facts.applied < self.missed => Health::Behind(before),
            (Some(trouble), _) => Health::Unwell(trouble),
            (None, _) if is_damaged => Health::Unwell(Trouble::Damaged),
            (None, _) if is_blocked => Health::Unwell(Trouble::NoCommits),
            (None, _) => Health::Well,
        };
        (health != self.health).then(|| {
            self.health = health;
            health
        })
    }

    /// For how long no sync has ended.
    fn sync_ticks(&mut self, syncing: Option<u64>) -> u64 {
        if self.syncing.map(|(number, _)| number) != syncing {
            self.syncing = syncing.map(|number| (number, self.ticks));
        }
        self.syncing.map_or(0, |(_, since)| self.ticks - since)
    }

    /// For how long entries have waited while none was committed.
    fn commit_ticks(&mut self, facts: HealthInputs, sync_ticks: u64) -> u64 {
        let slow = self.stall_ticks.div_ceil(2);
        let waited = self.ticks - self.committed_at;
        let has_advanced = facts.committed > self.committed;
        if !has_advanced && facts.last_index.is_some_and(|last| last > facts.committed) {
            if waited.min(sync_ticks) >= slow {
                self.quick_commits_missing = QUICK_COMMITS;
            }
            return waited;
        }
        if has_advanced && waited <= slow {
            self.quick_commits_missing = self.quick_commits_missing.saturating_sub(1);
        }
        self.committed = facts.committed;
        self.committed_at = self.ticks;
        0
    }

    /// For how long committed entries have waited while none was applied.
    fn idle_ticks(&mut self, facts: HealthInputs) -> u64 {
        if facts.applied > self.applied || facts.applied >= facts.committed || !facts.has_others {
            self.applied = facts.applied;
            self.advanced_at = self.ticks;
        }
        self.ticks - self.advanced_at
    }

    /// For how long the oldest unapplied entry has been committed.
    fn lag_ticks(&mut self, facts: HealthInputs) -> u64 {
        let unapplied = &mut self.unapplied;
        if unapplied
            .back()
            .is_none_or(|(index, _)| *index < facts.committed)
        {
            unapplied.push_back((facts.committed, self.ticks));
        }
        // Samples that are older than the limit say no more than the newest of them.
        let is_old = |(_, at): &(u64, u64)| self.ticks - at >= self.stall_ticks;
        while unapplied
            .front()
            .is_some_and(|(index, _)| *index <= facts.applied)
            || unapplied.get(1).is_some_and(is_old)
        {
            unapplied.pop_front();
        }
        unapplied.front().map_or(0, |(_, at)| self.ticks - at)
    }
}

#[cfg(test)]
mod tests {
    use transport_core::{ClusterId, MemberId};

    use super::*;

    const WELL: HealthInputs = HealthInputs {
        reported: None,
        syncing: None,
        committed: 0,
        applied: 0,
        last_index: None,
        has_others: true,
    };

    /// The changes of health in 100 ticks, each with its tick.
    fn changes(facts: impl Fn(u64) -> HealthInputs) -> Vec<(u64, Health)> {
        let mut monitor = Monitor::new(&NodeConfig::new(MemberId(1), ClusterId(1)));
        let change = |tick| {
            let changed = monitor.tick(facts(tick));
            assert!(monitor.unapplied.len() <= 11, "the samples are bounded");
            Some((tick, changed?))
        };
        (0..100).filter_map(change).collect()
    }

    #[test]
    fn slow_disks_and_a_slow_state_machine_are_no_trouble() {
        let slow = |tick| HealthInputs {
            syncing: Some(tick / 9),
            committed: tick * 10,
            applied: tick / 20,
            ..WELL
        };
        assert_eq!(changes(slow), []);
    }

    #[test]
    fn a_member_that_has_all_committed_entries_is_not_behind() {
        let hangs = |tick| HealthInputs {
            syncing: (tick < 80).then_some(1),
            ..WELL
        };
        let unwell = Health::Unwell(Trouble::DiskStalled);
        assert_eq!(changes(hangs), [(70, unwell), (80, Health::Well)]);
        let full = |tick| HealthInputs {
            reported: Some(Trouble::DiskFull),
            committed: tick + 1,
            applied: tick,
            ..WELL
        };
        assert_eq!(changes(full), [(0, Health::Unwell(Trouble::DiskFull))]);
    }

    #[test]
    fn a_slow_disk_is_no_trouble_if_those_of_the_others_are_slow_too() {
        // Each sync takes 35 ticks. Those of the others end 20 ticks before this member's.
        let slow = |tick: u64| HealthInputs {
            syncing: Some(tick / 35),
            committed: (tick + 20) / 35,
            applied: tick / 35,
            last_index: Some(tick / 35 + 1),
            ..WELL
        };
        assert_eq!(changes(slow), []);
    }

    #[test]
    fn a_member_is_unwell_while_its_leader_commits_nothing() {
        let blocked = |tick: u64| HealthInputs {
            committed: (tick >= 90).into(),
            applied: (tick >= 90).into(),
            last_index: Some(1),
            ..WELL
        };
        let unwell = Health::Unwell(Trouble::NoCommits);
        assert_eq!(changes(blocked), [(69, unwell), (90, Health::Well)]);
    }

    #[test]
    fn a_member_stays_behind_until_it_has_caught_up() {
        // The disk hangs for 30 ticks. Then the member applies twice as fast as the others commit.
        let hangs = |tick: u64| HealthInputs {
            syncing: (tick < 30).then_some(1),
            committed: tick + 1,
            applied: (tick.saturating_sub(30) * 2).min(tick + 1),
            ..WELL
        };
        let behind = Health::Behind(Trouble::DiskStalled);
        assert_eq!(changes(hangs), [(10, behind), (45, Health::Well)]);
    }

    #[test]
    fn a_member_that_always_lags_comes_back_too() {
        let hangs = |tick: u64| HealthInputs {
            syncing: (tick < 30).then_some(1),
            committed: tick + 15,
            applied: if tick < 30 { 0 } else { tick },
            ..WELL
        };
        let behind = Health::Behind(Trouble::DiskStalled);
        assert_eq!(changes(hangs), [(10, behind), (44, Health::Well)]);
    }

    #[test]
    fn a_member_that_applies_nothing_is_stuck_only_if_clients_can_go_elsewhere() {
        let idle = |has_others| HealthInputs {
            committed: 1,
            has_others,
            ..WELL
        };
        let stuck = Health::Behind(Trouble::Stuck);
        assert_eq!(changes(|_| idle(true)), [(69, stuck)]);
        assert_eq!(changes(|_| idle(false)), []);
    }

    #[test]
    fn damage_never_makes_a_member_behind() {
        let slow = |tick| HealthInputs {
            reported: Some(Trouble::Damaged),
            committed: tick * 10,
            applied: tick,
            ..WELL
        };
        assert_eq!(changes(slow), [(0, Health::Unwell(Trouble::Damaged))]);
    }
}

//! Leader transfer (Raft thesis, §3.10): who succeeds a leader, and when a leader hands over by itself.
//!
//! A leader that is [behind](crate::Health::Behind) applies nothing: its clients wait, and leases do not end. It is behind only if
//! the others are faster, so a cluster in which all disks hang keeps its leader. A leader whose log must not grow any more
//! hands over too, because nothing is committed while it leads. So does a damaged one, which cannot send a snapshot.
//!
//! A leader under which nothing commits may be the cause, for example if its large packets vanish. It lets another member try.
//!
//! Invariants:
//!
//! * A leader hands over by itself only to a voter that has stored all that is committed, and can be elected.
//! * A member that is behind or damaged does not take over. A lack of commits keeps no member from it.
//! * For a lack of commits, each member gives way once, until a leader has worked for a while.

use std::{cmp::Reverse, mem, time::Duration};

use raft::{GetEntriesContext, StateRole};
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::Driver;
use crate::{Health, Trouble, log::entry_bytes};

/// Pause after the first transfer, in election timeouts. Each further transfer soon after doubles it.
const PAUSE_TIMEOUTS: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Election timeouts without a leader after which a damaged member campaigns. The others begin within two.
const DAMAGED_TIMEOUTS: usize = 3;
/// A leader works if it still commits after this many request timeouts. One that cannot gives way sooner.
const WORKING_TIMEOUTS: u32 = 8;
/// What a link of 1 Mbit/s carries. All followers may share it.
const SLOWEST_LINK_BYTES_PER_SECOND: u64 = 100_000;
/// A follower that has missed more heartbeats may have just died.
const MISSED_HEARTBEATS: usize = 3;

/// Spaces transfers that do not help. Each one stops all proposals for a moment.
#[derive(Default)]
pub(super) struct HandOvers {
    last: Option<Duration>,
    pause: Duration,
    /// The term and the target of the last transfer. If this member still leads in that term, it has failed.
    tried: (u64, u64),
    /// Whether this member has asked another to try, for a lack of commits, and whether another has led since.
    has_asked: bool,
    has_given_way: bool,
    /// The last tick of this term without a lack of commits.
    unblocked_at: Duration,
    /// The current term, and when it began.
    term: (u64, Duration),
    /// The commit index at the last tick.
    committed: u64,
    /// Ticks since a leader was heard.
    leaderless_ticks: usize,
}

impl HandOvers {
    /// Whether a transfer may begin now. If so, it counts as begun.
    fn begin(&mut self, now: Duration, election_timeout: Duration) -> bool {
        self.pause = match self.last.map(|last| now - last) {
            Some(since) if since < self.pause => return false,
            Some(since) if since < self.pause * 2 => (self.pause * 2).min(PAUSE_MAX),
            _ => election_timeout * PAUSE_TIMEOUTS,
        };
        self.last = Some(now);
        true
    }
}

impl Driver {
    /// Why this member is no good leader: it is behind or damaged, or takes no entries.
    pub(super) fn holds_up(&self) -> Option<Trouble> {
        let health = self.monitor.health();
        let is_unfit =
            |trouble: &Trouble| *trouble == Trouble::Damaged || self.snapshot_is_overdue();
        health.behind().or(health.trouble().filter(is_unfit))
    }

    /// Whether this member leaves the next election to the others for now. Call it once per tick.
    pub(super) fn stands_back(&mut self) -> bool {
        let (raft, timeout) = (&self.raw.raft, self.config.election_ticks);
        let leaderless = &mut self.hand_overs.leaderless_ticks;
        // raft's own count begins again with each vote request of a higher term.
        *leaderless = match raft.leader_id != raft::INVALID_ID && raft.election_elapsed < timeout {
            true => raft.election_elapsed,
            false => leaderless.saturating_add(1),
        };
        self.monitor.health() == Health::Unwell(Trouble::Damaged)
            && raft.state == StateRole::Follower
            && *leaderless < DAMAGED_TIMEOUTS * timeout
    }

    /// Whether nothing commits in this term, and this member may give way for that. Call it once per tick.
    fn gives_way(&mut self, now: Duration) -> bool {
        let follows = self.leader().is_some_and(|leader| leader != self.id);
        let (state, raft) = (&mut self.hand_overs, &self.raw.raft);
        if state.term.0 != raft.term {
            state.term = (raft.term, now);
        }
        let (age, timeout) = (now - state.term.1, self.config.request_timeout);
        let log = &raft.raft_log;
        state.has_given_way |= state.has_asked && follows;
        if mem::replace(&mut state.committed, log.committed) < log.committed
            && age >= timeout.saturating_mul(WORKING_TIMEOUTS)
        {
            (state.has_asked, state.has_given_way) = (false, false);
        }
        if self.monitor.health() != Health::Unwell(Trouble::NoCommits) || age < timeout {
            state.unblocked_at = now;
            return false;
        }
        // A large append may still be on its way, and a new leader would discard it.
        let next = log.entries(
            log.committed + 1,
            self.config.append_bytes_max,
            GetEntriesContext::empty(false),
        );
        let bytes: usize = next.iter().flatten().map(entry_bytes).sum();
        let crossing = Duration::from_secs(
            (bytes * raft.prs().iter().skip(1).count()) as u64 / SLOWEST_LINK_BYTES_PER_SECOND,
        );
        !state.has_given_way && now >= state.unblocked_at + crossing
    }

    /// Transfers leadership if this member leads, and holds up the cluster. Call it once per tick.
    pub(super) fn hand_over(&mut self, now: Duration) {
        let blocked = self.gives_way(now).then_some(Trouble::NoCommits);
        let Some(trouble) = self.holds_up().or(blocked) else {
            return;
        };
        let (term, committed) = (self.raw.raft.term, self.raw.raft.raft_log.committed);
        let is_eligible = |_, matched| match trouble {
            // One that gets no entries. If disks are the cause, it cannot campaign, and this member goes on serving reads.
            Trouble::NoCommits => matched == committed,
            _ => matched >= committed,
        };
        if self.raw.raft.lead_transferee.is_none()
            && let Some(successor) = self.successor(is_eligible)
            && self.can_elect(trouble)
            && self.hand_overs.begin(now, self.config.election_timeout())
        {
            tracing::warn!(
                local_member_id = %self.id,
                transferee = %MemberId(successor),
                reason = %trouble,
                "this member holds up the cluster; transferring leadership"
            );
            self.hand_overs.tried = (term, successor);
            self.announce_commit();
            if trouble != Trouble::NoCommits {
                return self.raw.transfer_leader(successor);
            }
            // raft would first wait until the successor has the entries that do not reach it.
            self.hand_overs.has_asked = true;
            self.effects.send.push(Message {
                msg_type: MessageType::TimeoutNow as i32,
                from: self.id.0,
                to: successor,
                term,
                ..Message::default()
            });
        }
    }

    /// Whether a successor would find a majority.
    fn can_elect(&self, trouble: Trouble) -> bool {
        let votes = match trouble {
            // This member has a longer log, so it refuses its vote. A follower that catches up would have to begin again.
            Trouble::NoCommits => {
                let is_ready = |(id, _): &(u64, u64)| !self.catch_up.has(MemberId(*id));
                self.answering().filter(is_ready).count()
            }
            // A vote counts only when it is on the disk.
            _ => self.answering().count() + usize::from(self.jobs.oldest_sync().is_none()),
        };
        votes > self.configuration.voters.len() / 2
    }

    /// At a leader, the other voters that have answered within an election timeout, each with the end of its log.
    fn answering(&self) -> impl Iterator<Item = (u64, u64)> {
        let members = self
            .progress()
            .into_iter()
            .map(|(id, matched)| (id.0, matched));
        members.filter(|(id, _)| {
            *id != self.id.0
                && self.configuration.voters.contains(id)
                && self.flows.silent_ticks(*id) <= self.config.election_ticks
        })
    }

    /// Of the voters that answer and are `eligible` by id and end of log, the one that has the most of the log. Among equals,
    /// the one that stores entries fastest.
    pub(super) fn successor(&self, eligible: impl Fn(u64, u64) -> bool) -> Option<u64> {
        let raft = &self.raw.raft;
        let rank = |&(id, matched): &(u64, u64)| {
            let missing = raft.raft_log.committed.saturating_sub(matched);
            let has_failed = self.hand_overs.tried == (raft.term, id);
            let is_quiet =
                self.flows.silent_ticks(id) > MISSED_HEARTBEATS * self.config.heartbeat_ticks;
            (
                missing,
                has_failed || is_quiet,
                Reverse(matched),
                self.flows.latency(id),
                id,
            )
        };
        let candidates = self
            .answering()
            .filter(|(id, matched)| eligible(*id, *matched));
        candidates.min_by_key(rank).map(|(id, _)| id)
    }
}

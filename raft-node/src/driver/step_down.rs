//! Decides when a leader gives up leadership on its own.
//!
//! An *unfit* leader has a fault of its own. If it is [behind](crate::Health::Behind), its clients wait and leases do not
//! expire. If its log must not grow, nothing is committed, and if its data is corrupt, it cannot send a snapshot. A member
//! is only behind if the others are faster, so a cluster in which all disks hang keeps its leader.
//!
//! A *blocked* leader looks healthy but commits nothing. It may still be the cause, for example if the network drops its
//! large packets, so it lets another member try.
//!
//! Invariants:
//!
//! * An unfit member does not accept leadership. A lack of commits alone does not make a member unfit.
//! * A blocked leader always steps down eventually if another member can be elected. Each time that does not help, it waits
//!   twice as long.

use std::{mem, time::Duration};

use raft::GetEntriesContext;
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::context::Context;
use crate::{Fault, Health, log::entry_bytes};

/// Delay after the first attempt, in election timeouts. It doubles with each attempt that follows soon after.
const INITIAL_BACKOFF_TIMEOUTS: u32 = 2;
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A leader counts as working if it still commits after this many request timeouts.
const WORKING_TIMEOUTS: u32 = 8;
/// Maximum number of times that a blocked leader doubles its wait. With the default timeouts, it then waits four minutes.
const MAX_DOUBLINGS: u32 = 5;
/// The throughput of a 1 Mbit/s link, which all followers may have to share.
const SLOWEST_LINK_BYTES_PER_SECOND: u64 = 100_000;

/// Limits the rate of attempts to step down, because each one briefly stops all proposals.
#[derive(Default)]
pub(super) struct StepDown {
    last_attempt: Option<Attempt>,
    /// Whether this member has forced an election and has not followed another leader since.
    has_forced_election: bool,
    /// How often this member has stepped down for a lack of commits since a leader last worked.
    doublings: u32,
    /// The last tick at which this term's leader did not count as blocked.
    unblocked_at: Duration,
    /// The current term, and when it started.
    term: (u64, Duration),
    /// The commit index at the last tick.
    committed: u64,
}

#[derive(Clone, Copy)]
struct Attempt {
    started_at: Duration,
    /// Minimum time until the next attempt.
    backoff: Duration,
    term: u64,
    target: u64,
}

impl StepDown {
    /// Returns whether commits have been blocked for long enough that this member should step down if it leads.
    pub(super) fn tick(&mut self, cx: &Context, now: Duration, health: Health) -> bool {
        if self.term.0 != cx.term() {
            self.term = (cx.term(), now);
        }
        let age = now - self.term.1;
        let timeout = cx.config.request_timeout;
        if cx.is_following() && mem::take(&mut self.has_forced_election) {
            self.doublings = MAX_DOUBLINGS.min(self.doublings + 1);
        }
        let committed = cx.log().committed;
        if mem::replace(&mut self.committed, committed) < committed
            && age >= timeout.saturating_mul(WORKING_TIMEOUTS)
        {
            self.has_forced_election = false;
            self.doublings = 0;
        }
        if health != Health::Unwell(Fault::NoCommits) || age < timeout {
            self.unblocked_at = now;
            return false;
        }
        // It took one timeout to detect the fault.
        let backoff = timeout.saturating_mul((1 << self.doublings) - 1);
        now - self.unblocked_at >= backoff.saturating_add(transmission_time(cx))
    }

    /// Records and logs an attempt, or returns false if the previous one was too recent.
    pub(super) fn try_start(
        &mut self,
        cx: &Context,
        now: Duration,
        target: u64,
        reason: Fault,
    ) -> bool {
        let backoff = match self.last_attempt {
            Some(last) if now < last.started_at + last.backoff => return false,
            Some(last) if now < last.started_at + last.backoff * 2 => {
                (last.backoff * 2).min(MAX_BACKOFF)
            }
            _ => cx.config.election_timeout() * INITIAL_BACKOFF_TIMEOUTS,
        };
        self.last_attempt = Some(Attempt {
            started_at: now,
            backoff,
            term: cx.term(),
            target,
        });
        tracing::warn!(
            local_member_id = %cx.id(),
            transferee = %MemberId(target),
            %reason,
            "this leader is stalling the cluster; transferring leadership"
        );
        true
    }

    /// Tells a follower to campaign. An ordinary transfer would first wait for the entries that are not reaching it.
    pub(super) fn force_election(&mut self, cx: &mut Context, to: u64) {
        self.has_forced_election = true;
        cx.effects.send.push(Message {
            msg_type: MessageType::TimeoutNow as i32,
            from: cx.id().0,
            to,
            term: cx.term(),
            ..Message::default()
        });
    }

    /// Returns the target of the last attempt in `term`. If this member still leads in that term, the attempt has failed.
    pub(super) fn failed_target(&self, term: u64) -> Option<u64> {
        self.last_attempt
            .filter(|last| last.term == term)
            .map(|last| last.target)
    }
}

/// Returns how long the next append can take on a slow link. A new leader would discard it, so it gets time to arrive.
fn transmission_time(cx: &Context) -> Duration {
    let log = cx.log();
    let bytes_max = cx.config.append_bytes_max;
    let next_entries = log.entries(
        log.committed + 1,
        bytes_max,
        GetEntriesContext::empty(false),
    );
    let bytes: usize = next_entries.iter().flatten().map(entry_bytes).sum();
    let followers = cx.raw_node.raft.prs().iter().skip(1).count();
    Duration::from_secs((bytes * followers) as u64 / SLOWEST_LINK_BYTES_PER_SECOND)
}

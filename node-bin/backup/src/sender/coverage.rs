//! Tracks the recovery point: the latest time to which the cluster can be restored from the bucket alone.
//!
//! Invariants:
//!
//! - The recovery point advances to a time only if the bucket holds the read index obtained at that time. The index
//!   must be contained in a stored base, or in stored segments that continue a base in the same history.
//! - The recovery point advances to a time only if the sender confirmed shortly before that the bucket still holds the
//!   history, and no request has failed since. This also applies to an idle member.

use std::collections::VecDeque;

use transport_core::metrics::Gauge;

use super::{CONFIRM_INTERVAL, queue::Run};
use crate::name::HistoryId;

/// Maximum number of read indexes waiting for their entries to be stored. Beyond that, the oldest are discarded, which
/// only delays the recovery point.
const ASKED_MAX: usize = 4096;
/// How long a confirmation that the bucket still holds the history remains valid, in milliseconds.
const CONFIRMED_MS: u64 = 2 * CONFIRM_INTERVAL.as_millis() as u64;

/// The part of the current history that has been stored in the bucket.
#[derive(Clone, Copy)]
pub(super) struct Sent {
    pub history: HistoryId,
    pub began_ms: u64,
    pub run: Run,
    pub has_base: bool,
    /// Total size of the stored segments in bytes, before compression.
    pub bytes: u64,
    /// The number of confirmations that had failed by the time of the last successful confirmation.
    pub doubts: u64,
    /// Index of the last entry in the stored segments.
    last: u64,
}

pub(super) struct Coverage {
    current: Option<Sent>,
    /// The highest index that can be exported.
    reach: u64,
    /// Read indexes that are not covered yet, each with the time it was requested.
    asked: VecDeque<(u64, u64)>,
    has_caught_up: bool,
    /// When the last confirmation expires.
    valid_until_ms: u64,
    /// The most recent history whose objects disappeared from the bucket. It is remembered because one of its bases may
    /// still be uploading, and that base must not advance the recovery point.
    lost: Option<HistoryId>,
    covered: Gauge,
}

impl Coverage {
    pub(super) fn new(covered: Gauge) -> Coverage {
        covered.set(0.0);
        Coverage {
            current: None,
            reach: 0,
            asked: VecDeque::new(),
            has_caught_up: false,
            valid_until_ms: 0,
            lost: None,
            covered,
        }
    }

    /// Returns the newest history, or `None` until the first read index has been obtained.
    pub(super) fn current(&self) -> Option<Sent> {
        self.current.filter(|_| self.has_caught_up)
    }

    /// Returns the newest history if it holds the entries of `run`.
    pub(super) fn history_of(&self, run: Run) -> Option<Sent> {
        self.current.filter(|sent| sent.run == run)
    }

    /// Whether the member has obtained a read index since it started.
    pub(super) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    pub(super) fn began(
        &mut self,
        history: HistoryId,
        began_ms: u64,
        run: Run,
        now_ms: u64,
    ) -> Sent {
        self.valid_until_ms = now_ms + CONFIRMED_MS;
        *self.current.insert(Sent {
            history,
            began_ms,
            run,
            has_base: false,
            bytes: 0,
            doubts: 0,
            last: 0,
        })
    }

    pub(super) fn await_confirmation(&mut self) {
        self.valid_until_ms = 0;
    }

    pub(super) fn confirmed(&mut self, now_ms: u64, doubts: u64) {
        self.valid_until_ms = now_ms + CONFIRMED_MS;
        if let Some(sent) = &mut self.current {
            sent.doubts = doubts;
        }
        self.advance();
    }

    /// Records that the bucket has lost the objects of `history`, which may already have ended.
    pub(super) fn lost(&mut self, history: HistoryId) {
        self.lost = Some(history);
        if let Some(sent) = &mut self.current {
            sent.has_base &= sent.history != history;
        }
        if !self.current.is_some_and(|sent| sent.has_base) {
            self.reach = 0;
            self.covered.set(0.0);
        }
    }

    pub(super) fn asked(&mut self, index: u64, time_ms: u64) {
        // If the clock was set back, a timestamp in the future would block all later ones.
        self.asked.retain(|(_, earlier)| *earlier <= time_ms);
        if self.asked.len() == ASKED_MAX {
            self.asked.pop_front();
        }
        self.asked.push_back((index, time_ms));
        self.has_caught_up = true;
        self.advance();
    }

    pub(super) fn stored_segment(&mut self, last: u64, bytes: u64) {
        if let Some(sent) = &mut self.current {
            sent.last = last;
            sent.bytes = sent.bytes + bytes;
        }
        self.advance();
    }

    /// Records a stored base, which must not predate the start of its history.
    pub(super) fn stored_base(&mut self, history: HistoryId, index: u64) {
        if self.lost == Some(history) {
            return;
        }
        if let Some(sent) = self.current.as_mut().filter(|sent| sent.history == history) {
            sent.has_base = true;
        }
        self.reach = self.reach.max(index);
        self.advance();
    }

    fn advance(&mut self) {
        if let Some(sent) = self.current.filter(|sent| sent.has_base) {
            self.reach = self.reach.max(sent.last);
        }
        let reach = self.reach;
        let until_ms = self.valid_until_ms;
        while let Some((_, time_ms)) = self
            .asked
            .pop_front_if(|(index, time_ms)| *index <= reach && reach > 0 && *time_ms <= until_ms)
        {
            self.covered.set(time_ms as f64 / 1000.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use node_telemetry::metrics::declared::BACKUP_COVERED;

    use super::*;

    #[test]
    fn a_lost_history_covers_nothing_and_does_not_hinder_the_next() {
        let old = HistoryId(1);
        let new = HistoryId(2);
        let mut coverage = Coverage::new(BACKUP_COVERED.gauge(&Default::default(), &[]));
        coverage.began(old, 0, Run::default(), 0);
        coverage.stored_base(old, 5);
        coverage.lost(old);
        coverage.stored_base(old, 6);
        assert_eq!(coverage.reach, 0);
        coverage.began(new, 0, Run::default(), 0);
        // The upload of a base fails only now.
        coverage.lost(old);
        coverage.stored_base(new, 7);
        coverage.stored_segment(9, 1);
        assert_eq!(coverage.reach, 9);
    }

    #[test]
    fn an_idle_member_is_covered_only_while_the_bucket_confirms() {
        let mut coverage = Coverage::new(BACKUP_COVERED.gauge(&Default::default(), &[]));
        coverage.began(HistoryId(1), 0, Run::default(), 0);
        coverage.stored_base(HistoryId(1), 5);
        coverage.asked(5, CONFIRMED_MS);
        coverage.asked(5, CONFIRMED_MS + 1);
        assert_eq!(coverage.asked, [(5, CONFIRMED_MS + 1)]);
        coverage.confirmed(1, 0);
        assert_eq!(coverage.asked, []);
        coverage.await_confirmation();
        coverage.asked(5, 2);
        assert_eq!(coverage.asked, [(5, 2)]);
        // The clock is set back.
        coverage.asked(5, 1);
        assert_eq!(coverage.asked, [(5, 1)]);
    }
}

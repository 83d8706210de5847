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
const MAX_PENDING_READ_INDEXES: usize = 4096;
/// How long a confirmation that the bucket still holds the history remains valid, in milliseconds.
const CONFIRMATION_TTL_MS: u64 = 2 * CONFIRM_INTERVAL.as_millis() as u64;

/// The part of the current history that has been stored in the bucket.
#[derive(Clone, Copy)]
pub(super) struct UploadProgress {
    pub history: HistoryId,
    pub started_ms: u64,
    pub run: Run,
    pub has_base: bool,
    /// Total size of the stored segments in bytes, before compression.
    pub bytes: u64,
    /// The number of confirmations that had failed by the time of the last successful confirmation.
    pub failed_confirmations: u64,
    /// Index of the last entry in the stored segments.
    last_index: u64,
}

pub(super) struct Coverage {
    current: Option<UploadProgress>,
    /// The highest index that can be exported.
    exportable_index: u64,
    /// Read indexes that are not covered yet, each with the time it was requested.
    pending_read_indexes: VecDeque<(u64, u64)>,
    has_caught_up: bool,
    /// When the last confirmation expires.
    valid_until_ms: u64,
    /// The most recent history whose objects disappeared from the bucket. It is remembered because one of its bases may
    /// still be uploading, and that base must not advance the recovery point.
    lost_history: Option<HistoryId>,
    covered_gauge: Gauge,
}

impl Coverage {
    pub(super) fn new(covered_gauge: Gauge) -> Coverage {
        covered_gauge.set(0.0);
        Coverage {
            current: None,
            exportable_index: 0,
            pending_read_indexes: VecDeque::new(),
            has_caught_up: false,
            valid_until_ms: 0,
            lost_history: None,
            covered_gauge,
        }
    }

    /// Returns the newest history, or `None` until the first read index has been obtained.
    pub(super) fn current(&self) -> Option<UploadProgress> {
        self.current.filter(|_| self.has_caught_up)
    }

    /// Returns the newest history if it holds the entries of `run`.
    pub(super) fn history_for_run(&self, run: Run) -> Option<UploadProgress> {
        self.current.filter(|progress| progress.run == run)
    }

    /// Whether the member has obtained a read index since it started.
    pub(super) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    pub(super) fn record_history_start(
        &mut self,
        history: HistoryId,
        started_ms: u64,
        run: Run,
        now_ms: u64,
    ) -> UploadProgress {
        self.valid_until_ms = now_ms + CONFIRMATION_TTL_MS;
        *self.current.insert(UploadProgress {
            history,
            started_ms,
            run,
            has_base: false,
            bytes: 0,
            failed_confirmations: 0,
            last_index: 0,
        })
    }

    pub(super) fn invalidate_confirmation(&mut self) {
        self.valid_until_ms = 0;
    }

    pub(super) fn record_confirmation(&mut self, now_ms: u64, failed_confirmations: u64) {
        self.valid_until_ms = now_ms + CONFIRMATION_TTL_MS;
        if let Some(progress) = &mut self.current {
            progress.failed_confirmations = failed_confirmations;
        }
        self.advance();
    }

    /// Records that the bucket has lost the objects of `history`, which may already have ended.
    pub(super) fn record_loss(&mut self, history: HistoryId) {
        self.lost_history = Some(history);
        if let Some(progress) = &mut self.current {
            progress.has_base &= progress.history != history;
        }
        if !self.current.is_some_and(|progress| progress.has_base) {
            self.exportable_index = 0;
            self.covered_gauge.set(0.0);
        }
    }

    pub(super) fn record_read_index(&mut self, index: u64, time_ms: u64) {
        // If the clock was set back, a timestamp in the future would block all later ones.
        self.pending_read_indexes
            .retain(|(_, earlier)| *earlier <= time_ms);
        if self.pending_read_indexes.len() == MAX_PENDING_READ_INDEXES {
            self.pending_read_indexes.pop_front();
        }
        self.pending_read_indexes.push_back((index, time_ms));
        self.has_caught_up = true;
        self.advance();
    }

    pub(super) fn record_segment(&mut self, last_index: u64, bytes: u64) {
        if let Some(progress) = &mut self.current {
            progress.last_index = last_index;
            progress.bytes += bytes;
        }
        self.advance();
    }

    /// Records a stored base, which must not predate the start of its history.
    pub(super) fn record_base(&mut self, history: HistoryId, index: u64) {
        if self.lost_history == Some(history) {
            return;
        }
        if let Some(progress) = self
            .current
            .as_mut()
            .filter(|progress| progress.history == history)
        {
            progress.has_base = true;
        }
        self.exportable_index = self.exportable_index.max(index);
        self.advance();
    }

    fn advance(&mut self) {
        if let Some(progress) = self.current.filter(|progress| progress.has_base) {
            self.exportable_index = self.exportable_index.max(progress.last_index);
        }
        let exportable_index = self.exportable_index;
        let until_ms = self.valid_until_ms;
        while let Some((_, time_ms)) = self.pending_read_indexes.pop_front_if(|(index, time_ms)| {
            *index <= exportable_index && exportable_index > 0 && *time_ms <= until_ms
        }) {
            self.covered_gauge.set(time_ms as f64 / 1000.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use node_telemetry::metrics::declared::BACKUP_COVERED;

    use super::*;

    #[test]
    fn a_lost_history_is_not_exportable_and_does_not_affect_the_next_history() {
        let old = HistoryId(1);
        let new = HistoryId(2);
        let mut coverage = Coverage::new(BACKUP_COVERED.gauge(&Default::default(), &[]));
        coverage.record_history_start(old, 0, Run::default(), 0);
        coverage.record_base(old, 5);
        coverage.record_loss(old);
        coverage.record_base(old, 6);
        assert_eq!(coverage.exportable_index, 0);
        coverage.record_history_start(new, 0, Run::default(), 0);
        // A base upload for the old history fails only at this point.
        coverage.record_loss(old);
        coverage.record_base(new, 7);
        coverage.record_segment(9, 1);
        assert_eq!(coverage.exportable_index, 9);
    }

    #[test]
    fn backup_coverage_of_an_idle_member_advances_only_after_a_recent_bucket_check() {
        let mut coverage = Coverage::new(BACKUP_COVERED.gauge(&Default::default(), &[]));
        coverage.record_history_start(HistoryId(1), 0, Run::default(), 0);
        coverage.record_base(HistoryId(1), 5);
        coverage.record_read_index(5, CONFIRMATION_TTL_MS);
        coverage.record_read_index(5, CONFIRMATION_TTL_MS + 1);
        assert_eq!(
            coverage.pending_read_indexes,
            [(5, CONFIRMATION_TTL_MS + 1)]
        );
        coverage.record_confirmation(1, 0);
        assert_eq!(coverage.pending_read_indexes, []);
        coverage.invalidate_confirmation();
        coverage.record_read_index(5, 2);
        assert_eq!(coverage.pending_read_indexes, [(5, 2)]);
        // The clock is set back.
        coverage.record_read_index(5, 1);
        assert_eq!(coverage.pending_read_indexes, [(5, 1)]);
    }
}

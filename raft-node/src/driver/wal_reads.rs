//! Tracks the WAL reads that the snapshot file loop performs for lagging followers.
//!
//! A chunk contains only committed entries, so it remains valid if the term changes while it is being read.
//!
//! Invariant: each follower has at most one chunk that is being read or waiting to be sent.

use std::{collections::BTreeMap, time::Duration};

use transport_core::MemberId;

use super::context::Context;
use crate::{
    messages::{FileTask, WalRead},
    wal::{
        RECOVERY_ADVICE,
        reader::{Chunk, LogEnd, Query, Reader, Start, Unavailable},
    },
};

/// Timeout for one read, whose size is bounded. An unused reader is dropped after the same time.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What to send to a follower whose next entry is no longer in memory.
pub(super) enum FetchResult {
    Entries(Chunk),
    /// Nothing yet, because a read is in progress.
    Pending,
    Snapshot,
}

#[derive(Default)]
pub(super) struct WalReads {
    by_id: BTreeMap<MemberId, Slot>,
}

struct Slot {
    started_at: Duration,
    position: u64,
    /// The last read, or `None` while it is in progress.
    finished_read: Option<Box<WalRead>>,
    is_logged: bool,
}

impl WalReads {
    /// Returns the chunk at `start` if it has been read, and otherwise starts reading it.
    pub(super) fn fetch(
        &mut self,
        cx: &mut Context,
        now: Duration,
        to: MemberId,
        start: Start,
        total_bytes_max: u64,
    ) -> FetchResult {
        let query = Query {
            start,
            anchor: cx.raw_node.store().base(),
            total_bytes_max,
            // The snapshot file loop fills this in.
            end: LogEnd::default(),
        };
        let slot = self.by_id.entry(to).or_insert_with(|| Slot {
            started_at: now,
            position: 0,
            finished_read: Some(Box::new(WalRead {
                to,
                reader: Reader::new(cx.config.append_bytes_max),
                query: query.clone(),
                result: None,
            })),
            is_logged: false,
        });
        let Some(read) = &mut slot.finished_read else {
            let is_overdue = now >= slot.started_at + TIMEOUT;
            return if is_overdue {
                FetchResult::Snapshot
            } else {
                FetchResult::Pending
            };
        };
        let is_current = read.query.start == query.start;
        match read.result.take().filter(|_| is_current) {
            None => {
                slot.position = *query.start.after.end();
                read.query = query;
                slot.started_at = now;
                cx.effects
                    .files
                    .extend(slot.finished_read.take().map(FileTask::ReadWal));
                FetchResult::Pending
            }
            Some(Ok(chunk)) => {
                if !slot.is_logged {
                    slot.is_logged = true;
                    tracing::info!(
                        local_member_id = %cx.id(), remote_peer_id = %to, index = chunk.after.0 + 1,
                        "sending entries from the WAL to a lagging follower"
                    );
                }
                cx.metrics
                    .wal_entries_read
                    .increment(chunk.entries.len() as u64);
                FetchResult::Entries(chunk)
            }
            Some(Err(reason)) => {
                self.by_id.remove(&to);
                if let Unavailable::Unreadable(error) = reason {
                    // The usual advice for a corrupt WAL would be destructive. Recovery may not need this segment.
                    let error = error
                        .to_string()
                        .replace(&format!("; {RECOVERY_ADVICE}"), "");
                    tracing::warn!(
                        local_member_id = %cx.id(), remote_peer_id = %to, error,
                        "failed to read the WAL for a lagging follower; sending a snapshot instead"
                    );
                } else {
                    tracing::info!(
                        local_member_id = %cx.id(), remote_peer_id = %to, %reason, "a lagging follower needs a snapshot"
                    );
                }
                FetchResult::Snapshot
            }
        }
    }

    pub(super) fn on_finished(&mut self, read: Box<WalRead>) {
        if let Some(slot) = self.by_id.get_mut(&read.to) {
            slot.finished_read = Some(read);
        }
    }

    /// Returns the indexes after which entries are being read.
    pub(super) fn positions(&self) -> impl Iterator<Item = u64> {
        let pending = self
            .by_id
            .values()
            .filter(|slot| slot.finished_read.is_none());
        pending.map(|slot| slot.position)
    }

    pub(super) fn tick(&mut self, now: Duration) {
        self.by_id
            .retain(|_, slot| slot.finished_read.is_none() || now < slot.started_at + TIMEOUT);
    }
}

//! Decides when to take a local snapshot (Raft thesis, chapter 5).
//!
//! Invariant: compaction stops at the index of the last durable `.snap` file, and at raft's applied index.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use transport_core::raftpb::Snapshot;

use super::{
    catch_up::CatchUp, context::Context, membership::Membership, persistence::Persistence,
};
use crate::{
    admit,
    log::Log,
    messages::{ApplyTask, FileTask, WalTask},
};

/// The durable index of a state machine that is saved by its snapshots, which can include any applied entry.
pub(crate) const ALL_APPLIED: u64 = u64::MAX;

/// Time from a new `.snap` file to the removal of old ones. etcd: server/etcdserver/server.go, `purgeFileInterval`.
const PURGE_DELAY: Duration = Duration::from_secs(30);

/// Maximum number of local snapshots in progress, so that they do not pile up on a slow disk.
const MAX_UNSAVED: usize = 3;

/// On a full disk, a snapshot is taken after this many bytes of entries, so that the log can remove them.
const DISK_FULL_SNAPSHOT_BYTES: u64 = 4 << 20;

/// Tracks local snapshots. Each one is [taken](Self::on_taken), [written](Self::on_written) to a file, and then
/// [saved](Self::on_saved) in the WAL.
pub(crate) struct Snapshots {
    /// Index of the last snapshot on disk.
    last_index: u64,
    /// Index of the last snapshot that was requested. Entries are counted from here, so that the next snapshot does not
    /// depend on the speed of the disk.
    requested_index: u64,
    /// The next snapshot must contain this index.
    forced_index: u64,
    /// Number of snapshots that are being taken, written or recorded.
    unsaved_count: usize,
    /// Size of the entries that were applied before those snapshots, but after the last time that there was none.
    unsaved_bytes: u64,
    /// A snapshot that is newer than the durable state. Its file is written once the state is durable.
    awaiting_durability: Option<Box<Snapshot>>,
    /// When the last `.snap` file could not be written; `None` once there is a newer snapshot.
    failed_at: Option<Duration>,
    /// When old `.snap` files are removed; `None` if there is no new one.
    purge_at: Option<Duration>,
    /// The index up to which the state machine is durable; no `.snap` file is newer.
    durable: Arc<AtomicU64>,
    /// Bytes applied since a snapshot was last requested.
    applied_bytes: u64,
    /// Whether the next request only retries one that produced no snapshot.
    is_retry: bool,
    /// Whether the lack of snapshots was logged.
    has_warned: bool,
    /// See [`StateMachine::persists_on_snapshot`](crate::StateMachine::persists_on_snapshot).
    pub persists_on_snapshot: bool,
}

impl Snapshots {
    pub(super) fn new(log: &Log, durable: Arc<AtomicU64>) -> Self {
        Snapshots {
            durable,
            last_index: log.first() - 1,
            requested_index: log.first() - 1,
            forced_index: 0,
            unsaved_count: 0,
            unsaved_bytes: 0,
            awaiting_durability: None,
            failed_at: None,
            purge_at: None,
            applied_bytes: log.bytes() as u64,
            is_retry: false,
            has_warned: false,
            persists_on_snapshot: false,
        }
    }

    /// Index of the last snapshot on disk.
    pub(super) fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Requests a snapshot that contains `index`.
    pub(super) fn force(&mut self, index: u64) {
        self.forced_index = self.forced_index.max(index);
    }

    pub(super) fn on_applied(&mut self, bytes: usize) {
        self.applied_bytes += bytes as u64;
    }

    /// Records that a snapshot from the leader is on disk.
    pub(super) fn on_received(&mut self, snapshot: &Snapshot) {
        let index = snapshot.index();
        if index > self.last_index {
            self.last_index = index;
            self.requested_index = self.requested_index.max(index);
            self.applied_bytes = 0;
            self.failed_at = None;
        }
    }

    /// Purges old files and retries a failed snapshot, if either is due.
    pub(super) fn tick(&mut self, cx: &mut Context, now: Duration) {
        if self.purge_at.take_if(|purge_at| *purge_at <= now).is_some() {
            cx.effects.files.push(FileTask::Purge(self.last_index));
        }
        let Snapshots {
            last_index,
            requested_index,
            ..
        } = *self;
        let retry_delay = cx.config.election_timeout();
        let may_retry = self
            .failed_at
            .is_none_or(|failed_at| now >= failed_at + retry_delay);
        if self.unsaved_count == 0 && requested_index > last_index && may_retry {
            // The snapshot failed, or is still being written. Any snapshot will do, because one that is written in the
            // background is older than the last attempt.
            self.force(last_index + 1);
            self.is_retry = true;
            self.requested_index = last_index;
        }
    }

    /// Returns the size of the entries up to `applied` that no saved snapshot covers.
    pub(super) fn uncovered_bytes(&self, applied: u64) -> u64 {
        // A snapshot can reach beyond the index at which it was requested.
        let unrequested = if applied > self.requested_index {
            self.applied_bytes
        } else {
            0
        };
        unrequested
            + if self.unsaved_count > 0 {
                self.unsaved_bytes
            } else {
                0
            }
    }

    /// Whether the log must not grow any more, because no snapshot can be written.
    pub(super) fn is_overdue(&self, cx: &Context) -> bool {
        let bytes_max = cx.config.snapshot_bytes.saturating_mul(2);
        self.failed_at.is_some() && cx.raw_node.store().bytes() as u64 > bytes_max
    }

    pub(super) fn reclaim_space(&mut self, cx: &mut Context) {
        cx.effects.wal.push(WalTask::ReclaimSpace);
        if self.applied_bytes > DISK_FULL_SNAPSHOT_BYTES {
            self.force(self.requested_index + 1);
        }
    }

    /// Asks the state machine for a snapshot if enough entries were applied since the last one.
    pub(super) fn maybe_take(&mut self, cx: &mut Context, applied: u64, membership: &Membership) {
        let Snapshots {
            requested_index,
            forced_index,
            ..
        } = *self;
        let durable = match self.durable.load(Ordering::Acquire) {
            0 => return self.warn_if_snapshots_unsupported(cx, applied),
            ALL_APPLIED => applied,
            durable => durable,
        };
        let is_durable = |snapshot: &mut Box<Snapshot>| snapshot.index() <= durable;
        let covered = self.awaiting_durability.take_if(is_durable);
        cx.effects.files.extend(covered.map(FileTask::Save));
        // The highest index that a snapshot taken now is certain to reach.
        let available = if self.persists_on_snapshot {
            applied
        } else {
            durable
        };
        if available <= requested_index || self.awaiting_durability.is_some() {
            return;
        }
        let entry_count = applied.saturating_sub(requested_index);
        let is_snapshot_due = entry_count > cx.config.snapshot_count
            || (forced_index > requested_index && available >= forced_index)
            || (entry_count > 0 && self.applied_bytes > cx.config.snapshot_bytes);
        if is_snapshot_due
            && self.unsaved_count < MAX_UNSAVED
            && !membership.is_installing_snapshot()
        {
            self.unsaved_bytes = self.uncovered_bytes(applied);
            self.unsaved_count += 1;
            self.requested_index = applied;
            self.applied_bytes = 0;
            cx.effects.apply.push(ApplyTask::TakeSnapshot);
            if mem::take(&mut self.is_retry) {
                return;
            }
            tracing::info!(
                local_member_id = %cx.id(),
                local_member_applied_index = applied,
                local_member_snapshot_index = requested_index,
                local_member_snapshot_count = cx.config.snapshot_count,
                snapshot_forced = forced_index > requested_index,
                "triggering snapshot"
            );
        }
    }

    /// Warns once if a snapshot is due but the state machine will never allow one.
    fn warn_if_snapshots_unsupported(&mut self, cx: &Context, applied: u64) {
        let is_snapshot_due =
            applied > cx.config.snapshot_count || self.applied_bytes > cx.config.snapshot_bytes;
        // The durable index can only advance if something else holds a reference to it.
        let is_durable_index_fixed = Arc::strong_count(&self.durable) == 1;
        if is_snapshot_due && is_durable_index_fixed && !mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                local_member_id = %cx.id(),
                "the Raft log keeps growing because no snapshot can be taken; implement `is_saved_by_snapshots` or \
                 `durable` on the state machine"
            );
        }
    }

    /// Writes the state machine's snapshot to a file, as soon as the state machine is durable up to its index.
    pub(super) fn on_taken(
        &mut self,
        cx: &mut Context,
        snapshot: Option<Box<Snapshot>>,
        applied: u64,
    ) {
        let is_new = |index| self.last_index < index && index <= applied;
        let Some(snapshot) = snapshot.filter(|snapshot| is_new(snapshot.index())) else {
            self.unsaved_count -= 1;
            return;
        };
        let index = snapshot.index();
        if !admit::is_usable_snapshot(&snapshot) {
            cx.fatal(format!(
                "the state machine returned an invalid snapshot at index {index}"
            ));
            return;
        }
        self.requested_index = index;
        if index > self.durable.load(Ordering::Acquire) {
            let older = self.awaiting_durability.replace(snapshot);
            self.unsaved_count -= usize::from(older.is_some());
        } else {
            cx.effects.files.push(FileTask::Save(snapshot));
        }
    }

    /// Records a durable `.snap` file in the WAL. `None` means that the file could not be written.
    pub(super) fn on_written(
        &mut self,
        cx: &mut Context,
        now: Duration,
        snapshot: Option<Box<Snapshot>>,
        persistence: &mut Persistence,
        catch_up: &mut CatchUp,
    ) {
        self.failed_at = snapshot.is_none().then_some(now);
        let metadata = snapshot.and_then(|s| s.metadata).unwrap_or_default();
        if metadata.index <= self.last_index {
            // Writing failed, or the leader has sent a newer snapshot.
            self.unsaved_count -= 1;
            return;
        }
        catch_up.before_snapshot(cx, metadata.index);
        // Recovery ignores the record unless a hard state before it commits its index.
        persistence.write_commit_index(cx);
        cx.effects.wal.push(WalTask::Snapshot(metadata.into()));
    }

    /// Compacts the log once the WAL record for a snapshot is durable.
    pub(super) fn on_saved(&mut self, cx: &mut Context, now: Duration, index: u64) {
        self.unsaved_count -= 1;
        if index <= self.last_index {
            return;
        }
        self.last_index = index;
        cx.effects.files.push(FileTask::Release(index));
        self.purge_at.get_or_insert(now + PURGE_DELAY);
        let log = cx.raw_node.store();
        let target = log.catch_up_from(index, cx.config.catch_up_entries, cx.config.catch_up_bytes);
        if let Err(error) = cx.raw_node.mut_store().compact(target) {
            return cx.fatal(error);
        }
        tracing::info!(
            local_member_id = %cx.id(),
            snapshot_index = index,
            compact_index = cx.raw_node.store().first() - 1,
            "saved snapshot to disk"
        );
    }
}

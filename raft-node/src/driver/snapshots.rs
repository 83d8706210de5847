//! Snapshots (Raft thesis, chapter 5): when to take one, and when to send one (InstallSnapshot; etcd: `MsgSnap`).
//!
//! Invariant: compaction stops at the index of the last durable `.snap` file, and at raft's applied index.

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use raft::{ProgressState, SnapshotStatus};
use transport_core::{
    MemberId,
    raftpb::{Message, Snapshot},
};

use super::{ALL_APPLIED, Driver};
use crate::{
    admit,
    exchange::{ApplyTask, FileTask, WalTask},
    log::Log,
};

/// Snapshots being sent at the same time. A further one fails at once, and raft retries later. etcd:
/// server/etcdserver/raft.go, `maxInFlightMsgSnap`.
const SENDING_MAX: usize = 16;

/// Time from a new `.snap` file to the removal of old ones. etcd: server/etcdserver/server.go, `purgeFileInterval`.
const PURGE_DELAY: Duration = Duration::from_secs(30);

/// Snapshots of this member that are not complete. A slow disk gets no further ones.
const UNSAVED_MAX: usize = 3;

/// On a full disk, this many bytes of entries are worth a snapshot, which lets the log remove them.
const SHORTAGE_BYTES: u64 = 4 << 20;

/// Pause after the second snapshot in a row that failed to reach a member. It doubles with each further one.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(8);
/// Failures are forgotten after this time without another one.
const FAILURES_KEPT: Duration = Duration::from_secs(60);

/// What the driver knows of snapshots.
pub(crate) struct Snapshots {
    /// Index of the last snapshot on disk.
    last: u64,
    /// Index of the last snapshot that was asked for. Entries count from here, so that the next one does not depend on
    /// the speed of the disk.
    taken: u64,
    /// The next snapshot must contain this index.
    wanted: u64,
    /// Number of snapshots that are being taken, written or recorded.
    unsaved: usize,
    /// A snapshot that is newer than the durable state. Its file waits for it.
    early: Option<Box<Snapshot>>,
    /// When the last `.snap` file could not be written; `None` once there is a newer snapshot.
    failed_at: Option<Duration>,
    /// When old `.snap` files are removed; `None` if there is no new one.
    purge_at: Option<Duration>,
    /// The index up to which the state machine is durable; no `.snap` file is newer.
    durable: Arc<AtomicU64>,
    /// Bytes applied since a snapshot was last asked for.
    bytes: u64,
    /// Whether the next request only repeats one that has brought no snapshot.
    is_repeat: bool,
    /// Whether the lack of snapshots was logged.
    has_warned: bool,
    failed: Vec<MemberId>,
    retries: BTreeMap<MemberId, Retry>,
}

/// Snapshots in a row that failed to reach a member. raft sends the next one as soon as it learns of a failure, so the
/// report is held back.
#[derive(Default)]
struct Retry {
    /// The pause after the next failure.
    pause: Duration,
    /// The end of the last pause.
    at: Duration,
    is_held: bool,
}

impl Snapshots {
    pub(super) fn new(log: &Log, durable: Arc<AtomicU64>) -> Self {
        Snapshots {
            durable,
            last: log.first() - 1,
            taken: log.first() - 1,
            wanted: 0,
            unsaved: 0,
            early: None,
            failed_at: None,
            purge_at: None,
            bytes: log.bytes() as u64,
            is_repeat: false,
            has_warned: false,
            failed: Vec::new(),
            retries: BTreeMap::new(),
        }
    }

    /// Index of the last snapshot on disk.
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Requests a snapshot that contains `index`.
    pub(super) fn force(&mut self, index: u64) {
        self.wanted = self.wanted.max(index);
    }

    pub(super) fn applied(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }

    /// A snapshot from the leader is on disk.
    pub(super) fn received(&mut self, snapshot: &Snapshot) {
        let index = snapshot.index();
        if index > self.last {
            self.last = index;
            self.taken = self.taken.max(index);
            self.bytes = 0;
            self.failed_at = None;
        }
    }
}

impl Driver {
    pub(crate) fn last_term(&self) -> u64 {
        self.raw.raft.raft_log.last_term()
    }

    /// Does what waited for this tick.
    pub(super) fn tick_snapshots(&mut self, now: Duration) {
        self.report_due_failures(now);
        if self.snapshots.purge_at.take_if(|at| *at <= now).is_some() {
            self.effects
                .files
                .push(FileTask::Purge(self.snapshots.last));
        }
        let Snapshots { last, taken, .. } = self.snapshots;
        let pause = self.config.election_timeout();
        let may_repeat = self.snapshots.failed_at.is_none_or(|at| now >= at + pause);
        if self.snapshots.unsaved == 0 && taken > last && may_repeat {
            // It failed, or is still being written. Any snapshot will do: one that is written in the background is older
            // than the last try.
            self.snapshots.force(last + 1);
            self.snapshots.is_repeat = true;
            self.snapshots.taken = last;
        }
        self.maybe_snapshot();
    }

    /// Whether the log must not grow any more, because no snapshot can be written.
    pub(super) fn snapshot_is_overdue(&self) -> bool {
        let mut bytes_max = self.config.snapshot_bytes.saturating_mul(2);
        if self.raw.store().first() <= self.catch_up.target {
            // A snapshot would not free the entries that a follower needs.
            bytes_max = bytes_max.max(self.config.kept_bytes_max());
        }
        self.snapshots.failed_at.is_some() && self.raw.store().bytes() as u64 > bytes_max
    }

    pub(super) fn give_back_space(&mut self) {
        self.effects.wal.push(WalTask::GiveBackSpace);
        if self.snapshots.bytes > SHORTAGE_BYTES {
            self.snapshots.force(self.snapshots.taken + 1);
        }
    }

    /// Asks the state machine for a snapshot if enough entries were applied since the last one.
    pub(super) fn maybe_snapshot(&mut self) {
        let Snapshots { taken, wanted, .. } = self.snapshots;
        let durable = match self.snapshots.durable.load(Ordering::Acquire) {
            0 => return self.warn_without_snapshots(),
            ALL_APPLIED => self.published,
            durable => durable,
        };
        let is_durable = |snapshot: &mut Box<Snapshot>| snapshot.index() <= durable;
        let covered = self.snapshots.early.take_if(is_durable);
        self.effects.files.extend(covered.map(FileTask::Save));
        // The highest index that a snapshot taken now is certain to reach.
        let available = if self.persists_on_snapshot {
            self.published
        } else {
            durable
        };
        if available <= taken || self.snapshots.early.is_some() {
            return;
        }
        let entries = self.published.saturating_sub(taken);
        let due = entries > self.config.snapshot_count
            || (wanted > taken && available >= wanted)
            || (entries > 0 && self.snapshots.bytes > self.config.snapshot_bytes);
        if due && self.snapshots.unsaved < UNSAVED_MAX && self.installing.is_empty() {
            self.snapshots.unsaved += 1;
            self.snapshots.taken = self.published;
            self.snapshots.bytes = 0;
            self.effects.apply.push(ApplyTask::TakeSnapshot);
            if mem::take(&mut self.snapshots.is_repeat) {
                return;
            }
            tracing::info!(
                local_member_id = %self.id,
                local_member_applied_index = self.published,
                local_member_snapshot_index = taken,
                local_member_snapshot_count = self.config.snapshot_count,
                snapshot_forced = wanted > taken,
                "triggering snapshot"
            );
        }
    }

    /// Says once that a snapshot is due, and that the state machine will never allow one.
    fn warn_without_snapshots(&mut self) {
        let is_due = self.published > self.config.snapshot_count
            || self.snapshots.bytes > self.config.snapshot_bytes;
        // Without a second owner, the index cannot rise.
        let is_fixed = Arc::strong_count(&self.snapshots.durable) == 1;
        if is_due && is_fixed && !mem::replace(&mut self.snapshots.has_warned, true) {
            tracing::warn!(
                local_member_id = %self.id,
                "the log grows without snapshots; implement `is_saved_by_snapshots` or `durable` of the state machine"
            );
        }
    }

    pub(super) fn snapshot_taken(&mut self, snapshot: Option<Box<Snapshot>>) {
        let (last, published) = (self.snapshots.last, self.published);
        let is_new = |index| last < index && index <= published;
        let Some(snapshot) = snapshot.filter(|taken| is_new(taken.index())) else {
            self.snapshots.unsaved -= 1;
            return;
        };
        let index = snapshot.index();
        if !admit::is_usable(&snapshot) {
            self.fatal(format!(
                "the state machine returned an invalid snapshot at index {index}"
            ));
            return;
        }
        self.snapshots.taken = index;
        if index > self.snapshots.durable.load(Ordering::Acquire) {
            let older = self.snapshots.early.replace(snapshot);
            self.snapshots.unsaved -= usize::from(older.is_some());
        } else {
            self.effects.files.push(FileTask::Save(snapshot));
        }
    }

    /// The `.snap` file is durable, and the log can record it.
    pub(super) fn snapshot_written(&mut self, now: Duration, snapshot: Option<Snapshot>) {
        self.snapshots.failed_at = snapshot.is_none().then_some(now);
        let metadata = snapshot.and_then(|s| s.metadata).unwrap_or_default();
        if metadata.index <= self.snapshots.last {
            // Writing failed, or the leader has sent a newer snapshot.
            self.snapshots.unsaved -= 1;
            return;
        }
        // A start ignores the record unless a hard state before it commits its index.
        self.write_lazy_state();
        self.effects.wal.push(WalTask::Snapshot(metadata.into()));
    }

    pub(super) fn snapshot_saved(&mut self, now: Duration, index: u64) {
        self.snapshots.unsaved -= 1;
        if index <= self.snapshots.last {
            return;
        }
        self.snapshots.last = index;
        self.effects.files.push(FileTask::Release(index));
        self.snapshots.purge_at.get_or_insert(now + PURGE_DELAY);
        let log = self.raw.store();
        self.catch_up.target = log.catch_up_from(
            index,
            self.config.catch_up_entries,
            self.config.catch_up_bytes,
        );
        self.compact();
        tracing::info!(
            local_member_id = %self.id,
            snapshot_index = index,
            compact_index = self.raw.store().first() - 1,
            "saved snapshot to disk"
        );
    }

    /// Passes a snapshot message to the state machine, which sends it with an image.
    pub(super) fn send_snapshot(&mut self, message: Message) {
        let to = MemberId(message.to);
        if let Some(retry) = self.snapshots.retries.get_mut(&to) {
            // raft no longer waits for that report, and would take it for the outcome of this snapshot.
            retry.is_held = false;
        }
        if self.continues_snapshots && self.catch_up.receivers().any(|id| id == to) {
            // The snapshot of an earlier term goes on, and its report answers this message.
            return;
        }
        if self.catch_up.receivers().count() >= SENDING_MAX {
            self.snapshots.failed.push(to);
            return;
        }
        let index = message.snapshot.as_ref().map_or(0, |s| s.index());
        self.catch_up.sending(to, index);
        self.effects.apply.push(ApplyTask::Send(Box::new(message)));
    }

    pub(super) fn snapshot_report(&mut self, now: Duration, to: MemberId, ok: bool) {
        if ok {
            if let Some(index) = self.catch_up.arrived(now, to)
                && let Some(progress) = self.raw.raft.mut_prs().get_mut(to.0)
                && progress.state == ProgressState::Snapshot
            {
                // raft probes from here. The index that it has asked for may be compacted by now.
                progress.pending_snapshot = index;
            }
            self.snapshots.retries.remove(&to);
            return self.report(to, true);
        }
        self.catch_up.failed(to);
        let retry = self.snapshots.retries.entry(to).or_default();
        *retry = Retry {
            pause: (retry.pause * 2).clamp(RETRY_PAUSE, RETRY_PAUSE_MAX),
            at: now + retry.pause,
            is_held: true,
        };
        self.report_due_failures(now);
    }

    fn report_due_failures(&mut self, now: Duration) {
        let raw = &mut self.raw;
        self.snapshots.retries.retain(|to, retry| {
            if retry.at <= now && mem::take(&mut retry.is_held) {
                raw.report_snapshot(to.0, SnapshotStatus::Failure);
            }
            now < retry.at + FAILURES_KEPT
        });
    }

    /// Reports the snapshots that were never sent. Otherwise raft would wait for their outcome.
    pub(super) fn report_failed_sends(&mut self) {
        for to in mem::take(&mut self.snapshots.failed) {
            self.report(to, false);
        }
    }

    fn report(&mut self, to: MemberId, ok: bool) {
        let status = if ok {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.raw.report_snapshot(to.0, status);
    }
}

//! Sends snapshots to followers (InstallSnapshot; etcd: `MsgSnap`), with exponential backoff after failures.

use std::{collections::BTreeMap, mem, time::Duration};

use raft::{ProgressState, SnapshotStatus};
use transport_core::{MemberId, raftpb::Message};

use super::{catch_up::CatchUp, context::Context};
use crate::messages::ApplyTask;

/// Maximum number of concurrent transfers. A further one fails immediately, and raft retries later. etcd:
/// server/etcdserver/raft.go, `maxInFlightMsgSnap`.
const MAX_IN_FLIGHT_SNAPSHOTS: usize = 16;
/// Delay after the second consecutive failure for a member. It doubles with each further failure.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// The backoff is reset after this long without a failure.
const BACKOFF_RESET_INTERVAL: Duration = Duration::from_secs(60);

/// Tracks outgoing snapshots.
#[derive(Default)]
pub(crate) struct SnapshotSender {
    /// See [`Transport::continues_snapshots`](crate::Transport::continues_snapshots).
    pub survives_elections: bool,
    pub catch_up: CatchUp,
    /// The members whose transfer could not be started.
    unsent: Vec<MemberId>,
    retries: BTreeMap<MemberId, Retry>,
}

/// The backoff for one member. raft sends the next snapshot as soon as it learns of a failure, so the backoff works by
/// delaying that report.
#[derive(Default)]
struct Retry {
    /// The delay after the next failure.
    delay: Duration,
    /// When the current delay ends.
    report_at: Duration,
    is_report_pending: bool,
}

impl SnapshotSender {
    /// Passes a snapshot message to the state machine, which sends it with an image.
    pub(super) fn send(&mut self, cx: &mut Context, message: Message) {
        let to = MemberId(message.to);
        if let Some(retry) = self.retries.get_mut(&to) {
            // raft no longer waits for that report, and would take it for the outcome of this snapshot.
            retry.is_report_pending = false;
        }
        if self.survives_elections && self.catch_up.snapshot_receivers().any(|id| id == to) {
            // The transfer from an earlier term continues, and its outcome also counts for this message.
            return;
        }
        if self.catch_up.snapshot_receivers().count() >= MAX_IN_FLIGHT_SNAPSHOTS {
            self.unsent.push(to);
            return;
        }
        let index = message.snapshot.as_ref().map_or(0, |s| s.index());
        self.catch_up.on_snapshot_sent(to, index);
        cx.effects.apply.push(ApplyTask::Send(Box::new(message)));
    }

    /// Handles the outcome of a transfer. Returns the snapshot's index if it was delivered.
    pub(super) fn on_finished(
        &mut self,
        cx: &mut Context,
        now: Duration,
        to: MemberId,
        ok: bool,
    ) -> Option<u64> {
        if ok {
            let delivered = self.catch_up.on_snapshot_delivered(now, to);
            if let Some(index) = delivered
                && let Some(progress) = cx.raw_node.raft.mut_prs().get_mut(to.0)
                && progress.state == ProgressState::Snapshot
            {
                // raft probes from here. The index that it has asked for may be compacted by now.
                progress.pending_snapshot = index;
            }
            self.retries.remove(&to);
            cx.raw_node.report_snapshot(to.0, SnapshotStatus::Finish);
            return delivered;
        }
        self.catch_up.on_snapshot_failed(to);
        let retry = self.retries.entry(to).or_default();
        *retry = Retry {
            delay: (retry.delay * 2).clamp(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY),
            report_at: now + retry.delay,
            is_report_pending: true,
        };
        self.report_due_failures(cx, now);
        None
    }

    pub(super) fn report_due_failures(&mut self, cx: &mut Context, now: Duration) {
        let raw_node = &mut cx.raw_node;
        self.retries.retain(|to, retry| {
            if retry.report_at <= now && mem::take(&mut retry.is_report_pending) {
                raw_node.report_snapshot(to.0, SnapshotStatus::Failure);
            }
            now < retry.report_at + BACKOFF_RESET_INTERVAL
        });
    }

    /// Reports the snapshots that were never sent. Otherwise raft would wait for their outcome.
    pub(super) fn report_unsent(&mut self, cx: &mut Context) {
        for to in mem::take(&mut self.unsent) {
            cx.raw_node.report_snapshot(to.0, SnapshotStatus::Failure);
        }
    }
}

//! Sends snapshots to followers (InstallSnapshot; etcd: `MsgSnap`), with exponential backoff after failures.

use std::{collections::BTreeMap, mem, time::Duration};

use raft::{ProgressState, SnapshotStatus};
use transport_core::{MemberId, raftpb::Message};

use super::{catch_up::CatchUp, context::Context};
use crate::exchange::ApplyTask;

/// Maximum number of concurrent transfers. A further one fails immediately, and raft retries later. etcd:
/// server/etcdserver/raft.go, `maxInFlightMsgSnap`.
const SENDING_MAX: usize = 16;
/// Delay after the second consecutive failure for a member. It doubles with each further failure.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(8);
/// The backoff is reset after this long without a failure.
const FAILURES_KEPT: Duration = Duration::from_secs(60);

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
    pause: Duration,
    /// When the current delay ends.
    at: Duration,
    is_held: bool,
}

impl SnapshotSender {
    /// Passes a snapshot message to the state machine, which sends it with an image.
    pub(super) fn send(&mut self, cx: &mut Context, message: Message) {
        let to = MemberId(message.to);
        if let Some(retry) = self.retries.get_mut(&to) {
            // raft no longer waits for that report, and would take it for the outcome of this snapshot.
            retry.is_held = false;
        }
        if self.survives_elections && self.catch_up.receivers().any(|id| id == to) {
            // The transfer from an earlier term continues, and its outcome also counts for this message.
            return;
        }
        if self.catch_up.receivers().count() >= SENDING_MAX {
            self.unsent.push(to);
            return;
        }
        let index = message.snapshot.as_ref().map_or(0, |s| s.index());
        self.catch_up.sending(to, index);
        cx.effects.apply.push(ApplyTask::Send(Box::new(message)));
    }

    /// Handles the outcome of a transfer. Returns the snapshot's index if it was delivered.
    pub(super) fn finished(
        &mut self,
        cx: &mut Context,
        now: Duration,
        to: MemberId,
        ok: bool,
    ) -> Option<u64> {
        if ok {
            let delivered = self.catch_up.arrived(now, to);
            if let Some(index) = delivered
                && let Some(progress) = cx.raw.raft.mut_prs().get_mut(to.0)
                && progress.state == ProgressState::Snapshot
            {
                // raft probes from here. The index that it has asked for may be compacted by now.
                progress.pending_snapshot = index;
            }
            self.retries.remove(&to);
            cx.raw.report_snapshot(to.0, SnapshotStatus::Finish);
            return delivered;
        }
        self.catch_up.failed(to);
        let retry = self.retries.entry(to).or_default();
        *retry = Retry {
            pause: (retry.pause * 2).clamp(RETRY_PAUSE, RETRY_PAUSE_MAX),
            at: now + retry.pause,
            is_held: true,
        };
        self.report_due_failures(cx, now);
        None
    }

    pub(super) fn report_due_failures(&mut self, cx: &mut Context, now: Duration) {
        let raw = &mut cx.raw;
        self.retries.retain(|to, retry| {
            if retry.at <= now && mem::take(&mut retry.is_held) {
                raw.report_snapshot(to.0, SnapshotStatus::Failure);
            }
            now < retry.at + FAILURES_KEPT
        });
    }

    /// Reports the snapshots that were never sent. Otherwise raft would wait for their outcome.
    pub(super) fn report_unsent(&mut self, cx: &mut Context) {
        for to in mem::take(&mut self.unsent) {
            cx.raw.report_snapshot(to.0, SnapshotStatus::Failure);
        }
    }
}

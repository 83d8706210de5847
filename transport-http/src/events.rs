//! The event-based API. Received messages and delivery reports are queued until the application that drives the Raft
//! node consumes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use transport_core::{MemberId, raftpb::Message};

use crate::raft::{ProcessError, Raft, SnapshotStatus, TryProcess};

/// Maximum number of messages buffered in [`RaftEvents`]. Further messages wait in per-peer queues, which are bounded
/// by [`Limits::receive`](crate::Limits::receive) and [`Limits::proposal`](crate::Limits::proposal).
pub const EVENT_MESSAGES_MAX: usize = 256;

/// An event that the application must pass to its Raft node.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum RaftEvent {
    /// A message from another member. Messages from raft-rs may be [wrapped](Message::is_wrapped).
    Message(Message),
    /// Messages to this member were lost.
    Unreachable(MemberId),
    /// A snapshot transfer to this member has finished or failed.
    Snapshot(MemberId, SnapshotStatus),
    /// This member refuses connections, so it has probably crashed. See [`Raft::report_refused`].
    Refused(MemberId),
}

/// Creates the event queue for member `local`.
pub(crate) fn event_queue(local: MemberId, takes_wrapped: bool) -> (EventSender, RaftEvents) {
    let (messages, receiver) = mpsc::channel(EVENT_MESSAGES_MAX);
    let reports = Arc::<Reports>::default();
    let sender = EventSender {
        local,
        takes_wrapped,
        messages,
        reports: Arc::clone(&reports),
    };
    let events = RaftEvents {
        messages: receiver,
        reports,
        delivered_since_refusal: 0,
        stopped: CancellationToken::new(),
    };
    (sender, events)
}

/// The receiver for a transport's events. Each peer's messages are delivered in arrival order. Reports of unreachable
/// peers and snapshot outcomes take priority over messages. A refusal is delivered after the buffered messages, so that
/// a crashed peer's last messages do not contradict it.
///
/// ```
/// use transport_http::{RaftEvent, RaftEvents};
///
/// async fn print_messages(mut events: RaftEvents) {
///     while let Some(event) = events.recv().await {
///         if let RaftEvent::Message(message) = event {
///             println!("{:?} from {:x}", message.kind(), message.from);
///         }
///     }
/// }
/// ```
pub struct RaftEvents {
    messages: mpsc::Receiver<Message>,
    reports: Arc<Reports>,
    /// Number of messages that have been delivered while a refusal was pending.
    delivered_since_refusal: usize,
    pub(crate) stopped: CancellationToken,
}

impl RaftEvents {
    /// Waits for the next event. Returns `None` when the transport is stopped and no event is left.
    ///
    /// Cancel-safe: no event is lost if the future is dropped.
    pub async fn recv(&mut self) -> Option<RaftEvent> {
        loop {
            if let Some(report) = self.reports.take() {
                return Some(report);
            }
            if let Some(refusal) = self.take_refusal() {
                return Some(refusal);
            }
            tokio::select! {
                biased;
                message = self.messages.recv() => return message.map(RaftEvent::Message),
                () = self.reports.notify.notified() => {}
                () = self.stopped.cancelled() => return None,
            }
        }
    }

    /// Returns the next event if there is one, so that Raft can handle several events before its next `Ready`.
    pub fn try_recv(&mut self) -> Option<RaftEvent> {
        let report = self.reports.take().or_else(|| self.take_refusal());
        report.or_else(|| self.messages.try_recv().ok().map(RaftEvent::Message))
    }

    fn take_refusal(&mut self) -> Option<RaftEvent> {
        let refused = &mut self.reports.pending.lock().refused;
        // Other peers may never let the buffer drain, so wait only for as many messages as it can hold.
        if !refused.is_empty()
            && !self.messages.is_empty()
            && self.delivered_since_refusal < EVENT_MESSAGES_MAX
        {
            self.delivered_since_refusal += 1;
            return None;
        }
        self.delivered_since_refusal = 0;
        refused.pop_first().map(RaftEvent::Refused)
    }
}

/// The [`Raft`] behind [`RaftEvents`]. [`Transport::start_with_events`](crate::Transport::start_with_events) creates it.
pub struct EventSender {
    local: MemberId,
    takes_wrapped: bool,
    messages: mpsc::Sender<Message>,
    reports: Arc<Reports>,
}

impl EventSender {
    /// Rejects a message addressed to another member, which can happen when a URL is reassigned.
    fn check_recipient(&self, message: &Message) -> Result<(), ProcessError> {
        if message.to == self.local.0 {
            return Ok(());
        }
        Err(ProcessError::NotForUs(MemberId(message.to)))
    }
}

impl Raft for EventSender {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        self.check_recipient(&message)?;
        let result = self.messages.send(message).await;
        result.map_err(|_| ProcessError::Stopped)
    }

    fn try_process(&self, message: Message) -> TryProcess {
        if let Err(error) = self.check_recipient(&message) {
            return TryProcess::Done(Err(error));
        }
        match self.messages.try_send(message) {
            Ok(()) => TryProcess::Done(Ok(())),
            Err(mpsc::error::TrySendError::Full(message)) => TryProcess::Busy(message),
            Err(mpsc::error::TrySendError::Closed(_)) => {
                TryProcess::Done(Err(ProcessError::Stopped))
            }
        }
    }

    fn takes_wrapped(&self) -> bool {
        self.takes_wrapped
    }

    fn is_id_removed(&self, _: MemberId) -> bool {
        false
    }

    fn report_unreachable(&self, id: MemberId) {
        self.reports.pending.lock().unreachable.insert(id);
        self.reports.notify.notify_one();
    }

    fn report_refused(&self, id: MemberId) {
        self.reports.pending.lock().refused.insert(id);
        self.reports.notify.notify_one();
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        self.reports.pending.lock().snapshots.insert(id, status);
        self.reports.notify.notify_one();
    }
}

/// Reports that the application has not consumed yet.
///
/// Reports are kept out of the bounded message queue, because adding one must never block and none may be lost. For
/// example, Raft stops replicating to a member until it learns the outcome of that member's snapshot.
#[derive(Default)]
struct Reports {
    pending: Mutex<PendingReports>,
    notify: Notify,
}

/// The pending reports, at most one of each kind per member. A newer report replaces the older one.
#[derive(Default)]
struct PendingReports {
    unreachable: BTreeSet<MemberId>,
    refused: BTreeSet<MemberId>,
    snapshots: BTreeMap<MemberId, SnapshotStatus>,
}

impl Reports {
    fn take(&self) -> Option<RaftEvent> {
        let mut pending = self.pending.lock();
        if let Some((id, status)) = pending.snapshots.pop_first() {
            return Some(RaftEvent::Snapshot(id, status));
        }
        pending.unreachable.pop_first().map(RaftEvent::Unreachable)
    }
}

impl fmt::Debug for RaftEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftEvents")
            .field("messages", &self.messages.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures_util::FutureExt;

    use super::*;

    const LOCAL: MemberId = MemberId(1);
    const PEER: MemberId = MemberId(2);

    fn message(index: usize) -> Message {
        Message {
            to: LOCAL.0,
            index: index as u64,
            ..Message::default()
        }
    }

    #[test]
    fn a_full_event_queue_delays_messages_but_not_peer_and_snapshot_status_reports() {
        let (sender, mut events) = event_queue(LOCAL, false);
        for index in 0..EVENT_MESSAGES_MAX {
            let outcome = sender.try_process(message(index));
            assert_matches!(outcome, TryProcess::Done(Ok(())));
        }
        let last = message(EVENT_MESSAGES_MAX);
        assert_matches!(sender.try_process(last.clone()), TryProcess::Busy(returned) if returned == last);
        let mut processing = Box::pin(sender.process(last));
        assert_eq!(processing.as_mut().now_or_never(), None);
        sender.report_unreachable(PEER);
        sender.report_refused(PEER);
        sender.report_snapshot(PEER, SnapshotStatus::Failure);
        sender.report_snapshot(PEER, SnapshotStatus::Finish);

        let mut next = || events.recv().now_or_never().flatten();
        let finish = RaftEvent::Snapshot(PEER, SnapshotStatus::Finish);
        assert_eq!(
            next(),
            Some(finish),
            "the newer report replaces the older one"
        );
        assert_eq!(next(), Some(RaftEvent::Unreachable(PEER)));
        assert_eq!(next(), Some(RaftEvent::Message(message(0))));
        assert_eq!(processing.now_or_never(), Some(Ok(())));
        for index in 1..EVENT_MESSAGES_MAX {
            assert_eq!(next(), Some(RaftEvent::Message(message(index))));
        }
        assert_eq!(next(), Some(RaftEvent::Refused(PEER)));
        assert_eq!(
            next(),
            Some(RaftEvent::Message(message(EVENT_MESSAGES_MAX)))
        );
        assert_eq!(next(), None);
    }

    #[tokio::test]
    async fn report_unreachable_wakes_the_event_receiver() {
        let (sender, mut events) = event_queue(LOCAL, false);
        let receiver = tokio::spawn(async move { events.recv().await });
        tokio::task::yield_now().await;
        sender.report_unreachable(PEER);
        assert_eq!(receiver.await.unwrap(), Some(RaftEvent::Unreachable(PEER)));
    }

    #[tokio::test]
    async fn a_stopped_transport_has_no_events_after_the_last_message() {
        let (sender, mut events) = event_queue(LOCAL, false);
        sender.process(message(7)).await.unwrap();
        events.stopped.cancel();
        assert_eq!(events.recv().await, Some(RaftEvent::Message(message(7))));
        assert_eq!(events.recv().await, None);
        drop(events);
        assert_eq!(sender.process(message(8)).await, Err(ProcessError::Stopped));
    }

    #[tokio::test]
    async fn a_message_to_another_member_is_rejected() {
        let (sender, mut events) = event_queue(PEER, false);
        let rejected = Err(ProcessError::NotForUs(LOCAL));
        assert_eq!(sender.process(message(1)).await, rejected);
        assert_matches!(sender.try_process(message(1)), TryProcess::Done(outcome) if outcome == rejected);
        assert_eq!(events.try_recv(), None);
    }
}

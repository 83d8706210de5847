//! Integration with the `raft` crate (raft-rs). Requires the `raft` feature.

use raft::{RawNode, Ready, Storage, eraftpb};
use transport_core::raftpb::{Message, UnknownEnum, UnsupportedField};

use crate::{
    events::{RaftEvent, RaftEvents},
    raft::{Raft, SnapshotStatus},
    transport::Transport,
};

/// An error from stepping a received message. Log it and continue, since Raft retransmits lost messages.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StepError {
    /// The sender uses a type of message or entry that the `raft` crate does not have.
    #[error("cannot convert a received message: {0}")]
    Unknown(#[from] UnknownEnum),
    /// Raft rejected the message, such as a proposal while there is no leader.
    #[error("raft refused a received message: {0}")]
    Refused(#[from] raft::Error),
}

impl RaftEvent {
    /// Passes the event to a node of the `raft` crate. [`Refused`](Self::Refused) is ignored, because only the
    /// application knows whether an early election is safe for it.
    pub fn step<S: Storage>(self, node: &mut RawNode<S>) -> Result<(), StepError> {
        match self {
            RaftEvent::Message(message) => {
                let message = message.try_into()?;
                if !is_outranked_in_term_zero(&message, node) {
                    node.step(message)?;
                }
            }
            RaftEvent::Unreachable(id) => node.report_unreachable(id.0),
            RaftEvent::Snapshot(id, status) => node.report_snapshot(id.0, status.into()),
            RaftEvent::Refused(_) => {}
        }
        Ok(())
    }
}

/// Whether a node in term 0 would reject this pre-vote because of its priority. `raft` 0.7 panics in that case, because
/// the rejection has no term. Ignoring the request withholds the vote just as a rejection would.
fn is_outranked_in_term_zero<S: Storage>(message: &eraftpb::Message, node: &RawNode<S>) -> bool {
    let priority = match message.priority {
        0 => message.deprecated_priority.try_into().unwrap_or(i64::MAX),
        priority => priority,
    };
    node.raft.term == 0
        && message.msg_type == eraftpb::MessageType::MsgRequestPreVote
        && message.index <= node.raft.raft_log.last_index()
        && priority < node.raft.priority
}

impl RaftEvents {
    /// Waits for the next event and passes it to a node of the `raft` crate. Returns false when the transport is stopped
    /// and no event is left.
    ///
    /// If the node rejects an event, the event is dropped and logged at debug level, since Raft retransmits lost
    /// messages. Cancel-safe.
    pub async fn step<S: Storage>(&mut self, node: &mut RawNode<S>) -> bool {
        let Some(event) = self.recv().await else {
            return false;
        };
        if let Err(error) = event.step(node) {
            tracing::debug!(%error, "dropped a received message");
        }
        true
    }
}

impl<R: Raft> Transport<R> {
    /// Like [`send`](Transport::send), for messages of the `raft` crate. It always returns `Ok`.
    ///
    /// A message with a field that etcd does not have [is wrapped](Message::is_wrapped). If the receiver [does not
    /// accept wrapped messages](Raft::takes_wrapped), the message is dropped and logged, and the member is reported
    /// unreachable.
    pub fn send_raft(&self, messages: Vec<eraftpb::Message>) -> Result<(), UnsupportedField> {
        self.send(messages.into_iter().map(Message::from_raft_rs).collect());
        Ok(())
    }

    /// Sends the messages in a [`Ready`]. Call this only after its entries and hard state are durable, because some
    /// messages acknowledge them. See [`send_raft`](Self::send_raft).
    pub fn send_ready(&self, ready: &mut Ready) -> Result<(), UnsupportedField> {
        self.send_raft(ready.take_messages())?;
        self.send_raft(ready.take_persisted_messages())
    }
}

impl From<SnapshotStatus> for raft::SnapshotStatus {
    fn from(status: SnapshotStatus) -> Self {
        match status {
            SnapshotStatus::Finish => raft::SnapshotStatus::Finish,
            SnapshotStatus::Failure => raft::SnapshotStatus::Failure,
        }
    }
}

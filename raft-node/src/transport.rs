//! The way to the other members: implemented by the user of this crate.

use std::sync::Arc;

use transport_core::{MemberId, raftpb::Message};

use crate::Leadership;

/// Carries messages to other members; `I` is the state machine's [`Image`](crate::StateMachine::Image).
///
/// No method may block. Messages may be lost. They may also be reordered, but raft is then slow.
///
/// ```
/// use std::{collections::BTreeMap, sync::mpsc::SyncSender};
/// use raft_node::{Message, Transport};
///
/// /// A queue to each member, by id. Its reader calls `Node::step`.
/// struct Queues(BTreeMap<u64, SyncSender<Message>>);
///
/// impl Transport<()> for Queues {
///     fn send(&self, messages: Vec<Message>) {
///         for message in messages {
///             // raft sends a lost message again.
///             let _ = self.0.get(&message.to).map(|queue| queue.try_send(message));
///         }
///     }
///
///     fn send_snapshot(&self, _: Message, (): ()) {
///         unreachable!("this state machine has no images");
///     }
/// }
/// ```
pub trait Transport<I>: Send + Sync + 'static {
    /// Sends each message to the member in its `to` field. Called from the raft task and the WAL thread.
    fn send(&self, messages: Vec<Message>);

    /// Sends a snapshot message with its body. Called from the apply thread, never if the state machine has no images.
    /// The outcome must be reported exactly once, with [`Node::report_snapshot`](crate::Node::report_snapshot).
    fn send_snapshot(&self, message: Message, image: I);

    /// The leader or the term has changed. Called from the raft task, before the messages of the new term are sent. By
    /// default, does nothing.
    fn leadership(&self, leadership: Leadership) {
        let _ = leadership;
    }

    /// Whether [`leadership`](Transport::leadership) takes care of the snapshots on the way: when this member is elected
    /// again, each goes on with the new term in its message, or fails. The node then waits for its report, and begins no
    /// second one. By default false.
    fn continues_snapshots(&self) -> bool {
        false
    }

    /// Whether the member was removed from the cluster for good. By default, no member was.
    fn is_removed(&self, id: MemberId) -> bool {
        let _ = id;
        false
    }
}

/// [`Transport::is_removed`], for the parts of a node that do not send.
pub(crate) type IsRemoved = Arc<dyn Fn(MemberId) -> bool + Send + Sync>;

/// [`Transport::send`], for the loops that have no images.
pub(crate) type SendMessages = Arc<dyn Fn(Vec<Message>) + Send + Sync>;

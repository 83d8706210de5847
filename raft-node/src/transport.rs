//! The transport trait, which the application implements to send messages to other members.

use std::sync::Arc;

use transport_core::{MemberId, raftpb::Message};

use crate::Leadership;

/// Sends raft messages to other members. `I` is the state machine's [`Image`](crate::StateMachine::Image).
///
/// Methods must not block. Messages may be lost. They may also be reordered, although that slows raft down. Deliver
/// every field of a message, including those that Raft itself does not use for its type.
///
/// ```
/// use std::{collections::BTreeMap, sync::mpsc::SyncSender};
/// use raft_node::{Message, Transport};
///
/// /// One queue per member ID. The receiving end calls `Node::step`.
/// struct Queues(BTreeMap<u64, SyncSender<Message>>);
///
/// impl Transport<()> for Queues {
///     fn send(&self, messages: Vec<Message>) {
///         for message in messages {
///             // Raft retransmits lost messages.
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

    /// Sends a snapshot message with its body. Called from the apply thread, and only if the state machine provides
    /// images. Report the outcome exactly once with [`Node::report_snapshot`](crate::Node::report_snapshot).
    fn send_snapshot(&self, message: Message, image: I);

    /// Called from the raft task when the leader or the term changes, before any message of the new term is sent. The
    /// default implementation does nothing.
    fn leadership(&self, leadership: Leadership) {
        let _ = leadership;
    }

    /// Returns whether [`leadership`](Transport::leadership) takes care of snapshot transfers that are in progress when
    /// the term changes. If it does and this member is re-elected, the transport must either continue each transfer
    /// with the new term in its message, or fail the transfer. The node then waits for the outcome instead of starting
    /// a second transfer. Defaults to false.
    fn continues_snapshots(&self) -> bool {
        false
    }

    /// Returns whether votes should carry the term of the sender's commit index, which the members may need to elect a
    /// leader after an interrupted membership change. Return true if the transport preserves all 64 bits of a vote's
    /// `reject_hint`, where that term is stored. Defaults to false.
    fn carries_commit_term(&self) -> bool {
        false
    }

    /// Returns whether the member was permanently removed from the cluster. Defaults to false.
    fn is_removed(&self, id: MemberId) -> bool {
        let _ = id;
        false
    }

    /// Returns whether this member may elect itself while its configuration has no other voter. Return false while
    /// peers report a newer configuration. The member still replicates and votes.
    fn may_campaign_alone(&self) -> bool {
        true
    }
}

/// [`Transport::is_removed`] as a closure, for the parts of a node that do not send messages.
pub(crate) type IsRemoved = Arc<dyn Fn(MemberId) -> bool + Send + Sync>;

/// [`Transport::send`] as a closure, for the loops that do not handle snapshot images.
pub(crate) type SendMessages = Arc<dyn Fn(Vec<Message>) + Send + Sync>;

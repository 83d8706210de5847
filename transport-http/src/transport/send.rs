//! Sends messages and snapshots to the peers and remotes of a transport.

use transport_core::{
    MemberId,
    priority_queue::{DropReason, NotQueued},
    raftpb::Message,
};

use super::Transport;
use crate::{
    observe::log_fields::message_type,
    peer_table::PeerTable,
    queue::encoded_message::{EncodedMessage, EncodedMessages, has_appends},
    raft::{Raft, RaftCallbacks, SnapshotStatus},
    snapshot::{
        leader::KnownLeader,
        traits::{OutgoingSnapshot, notify_done},
    },
    stream::outbox::PendingWrites,
};

impl<R: Raft> Transport<R> {
    /// Queues each message for the member in its `to` field, without blocking. Messages addressed to ID 0 are ignored.
    /// Messages to unknown members are dropped and counted. A lost snapshot is reported through
    /// [`Raft::report_snapshot`].
    pub fn send(&self, mut messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        let peer_table = self.peer_table();

        // Sharing encoded entries is pointless if there is only one peer.
        let is_shared = peer_table.peers.len() > 1 && has_appends(&messages);
        let messages = if is_shared {
            self.0.env.sent_entries.share(&mut messages)
        } else {
            EncodedMessages::unshared(&mut messages)
        };
        self.enqueue(&peer_table, messages, &mut |_, _| {});
    }

    /// Like [`send`](Transport::send), but returns the messages that could not be queued, each with the reason. A
    /// queued message can still be lost. This uses more CPU time, because entries are encoded separately for each peer.
    #[must_use = "`send` is faster if the refused messages do not matter"]
    pub fn try_send(&self, mut messages: Vec<Message>) -> Vec<NotQueued> {
        let mut rejected = Vec::new();
        let messages = EncodedMessages::unshared(&mut messages);
        self.enqueue(&self.peer_table(), messages, &mut |message, reason| {
            let message = message.into_message();
            rejected.push(NotQueued { message, reason });
        });
        rejected
    }

    fn enqueue(
        &self,
        peer_table: &PeerTable,
        mut messages: EncodedMessages<'_>,
        on_drop: &mut impl FnMut(EncodedMessage, DropReason),
    ) {
        let mut pending_writes = PendingWrites::default();
        while let Some(to) = messages.first().map(|message| message.to) {
            if let Some(peer) = peer_table.peers.get(&to) {
                // This also consumes any directly following messages for the same peer.
                peer.send(&mut messages, &mut pending_writes, on_drop);
                continue;
            }
            let Some(message) = messages.next() else {
                break;
            };
            if to == 0 {
                on_drop(message, DropReason::UnknownPeer);
                continue;
            }
            if let Some(remote) = peer_table.remotes.get(&to) {
                remote.send(message, on_drop);
            } else {
                let unrouted = &self.0.env.metrics.unrouted;
                unrouted.count(DropReason::UnknownPeer, 1);
                self.0
                    .env
                    .report_if_snapshot(MemberId(to), message.as_ref());
                tracing::debug!(
                    "message-type" = message_type(message.as_ref()),
                    "unknown-target-peer-id" = %MemberId(to),
                    "ignored message send request; unknown remote peer target"
                );
                on_drop(message, DropReason::UnknownPeer);
            }
        }
        // Flush only after the whole batch is queued, so that each connection needs a single write.
        pending_writes.write();
    }

    /// Informs in-flight snapshot transfers of the current leader. This is optional, but if you use it, call it after
    /// every change of leader or term.
    ///
    /// A transfer pauses while there is no leader, and continues in the new term if its sender is re-elected. Raft then
    /// asks for another snapshot. Do not send that one, but wait for the outcome of the transfer in progress. If
    /// another member is elected, the sender aborts the transfer; if the transfer is resumable, the receiver aborts it
    /// too. A transfer that cannot resume, such as one to an etcd member, fails as soon as the next leader is elected.
    pub fn set_leader(&self, term: u64, leader: Option<MemberId>) {
        let known_leader = KnownLeader { term, id: leader };
        self.0.env.leader.send_replace(known_leader);
        self.0.transfers.cancel_if_leader_changed(known_leader);
    }

    /// Sends a snapshot with its database in the background. The outcome is reported through [`Raft::report_snapshot`],
    /// even if the peer is unknown.
    pub fn send_snapshot(&self, snapshot: OutgoingSnapshot) {
        let to = snapshot.message.to;
        if let Some(peer) = self.peer_table().peers.get(&to) {
            return peer.snapshots.send(snapshot);
        }
        tracing::warn!("remote-peer-id" = %MemberId(to), "refused to send database snapshot to an unknown peer");
        self.0
            .raft_handle
            .report_snapshot(MemberId(to), SnapshotStatus::Failure);
        notify_done(snapshot.done, false);
    }
}

//! Sends Raft messages to other members, and attaches the database to snapshot messages.

use std::{io, sync::Arc};

use kvstore::{Image, Reader};
use raft_node::{Leadership, Transport};
use transport_core::{MemberId, raftpb::Message};
use transport_http::SnapshotSource;

use super::inbound::PeerTransport;
use crate::lease_timers::LeaseTimers;

/// Sends raft's messages through the transport.
pub struct RaftTransport {
    /// Streams, pipelines and snapshot requests to the other members.
    pub transport: PeerTransport,
    /// Used to check whether a member has been removed.
    pub reader: Reader,
}

impl Transport<Image> for RaftTransport {
    fn send(&self, messages: Vec<Message>) {
        self.transport.send(messages);
    }

    fn send_snapshot(&self, message: Message, image: Image) {
        tracing::info!(
            remote_peer_id = %MemberId(message.to), index = image.index(), bytes = image.bytes(),
            "sending database snapshot"
        );
        raft_node_runtime::send_snapshot(&self.transport, message, Database { image, offset: 0 });
    }

    fn leadership(&self, leadership: Leadership) {
        self.transport
            .set_leader(leadership.term, leadership.leader);
    }

    fn carries_commit_term(&self) -> bool {
        true
    }

    fn continues_snapshots(&self) -> bool {
        true
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.reader.is_removed(id)
    }
}

/// A transport wrapper that reports outgoing lease changes to the lease timers.
pub(crate) struct LeaseTrackingTransport {
    pub transport: RaftTransport,
    pub leases: Arc<LeaseTimers>,
    pub may_campaign_alone: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Transport<Image> for LeaseTrackingTransport {
    fn send(&self, messages: Vec<Message>) {
        self.leases.sent_changes.record(&messages);
        self.transport.send(messages);
    }

    fn send_snapshot(&self, message: Message, image: Image) {
        self.transport.send_snapshot(message, image);
    }

    fn leadership(&self, leadership: Leadership) {
        self.transport.leadership(leadership);
    }

    fn carries_commit_term(&self) -> bool {
        true
    }

    fn continues_snapshots(&self) -> bool {
        self.transport.continues_snapshots()
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.transport.is_removed(id)
    }

    fn may_campaign_alone(&self) -> bool {
        (self.may_campaign_alone)()
    }
}

/// A snapshot's database, streamed directly from the store's file.
struct Database {
    image: Image,
    offset: u64,
}

impl SnapshotSource for Database {
    fn len(&self) -> u64 {
        self.image.bytes()
    }

    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let bytes_read = self.image.read(self.offset, buf)?;
        self.offset += bytes_read as u64;
        Ok(bytes_read)
    }

    fn seek(&mut self, offset: u64) -> io::Result<()> {
        self.offset = offset;
        Ok(())
    }
}

//! Lets tests drop all messages to and from a peer. Requires the `test-util` feature.

use std::sync::atomic::Ordering;

use transport_core::MemberId;

use crate::{environment::PeerContext, raft::Raft, transport::Transport};

impl<R: Raft> Transport<R> {
    /// Drops all messages to and from one member. Connections stay open.
    pub fn cut_peer(&self, id: MemberId) {
        self.set_paused(true, |member| member.id == id);
    }

    /// Undoes [`cut_peer`](Self::cut_peer).
    pub fn mend_peer(&self, id: MemberId) {
        self.set_paused(false, |member| member.id == id);
    }

    /// Drops all messages to and from all peers. Connections stay open.
    pub fn pause(&self) {
        let peer_table = self.peer_table();
        self.set_paused(true, |member| peer_table.peers.contains_key(&member.id.0));
    }

    /// Undoes [`pause`](Self::pause).
    pub fn resume(&self) {
        let peer_table = self.peer_table();
        self.set_paused(false, |member| peer_table.peers.contains_key(&member.id.0));
    }

    fn set_paused(&self, paused: bool, filter: impl Fn(&PeerContext) -> bool) {
        let peer_table = self.peer_table();
        let peers = peer_table.peers.values().map(|peer| &peer.context);
        let remotes = peer_table.remotes.values().map(|remote| &remote.context);
        peers
            .chain(remotes)
            .filter(|member| filter(member))
            .for_each(|member| member.paused.store(paused, Ordering::Relaxed));
    }
}

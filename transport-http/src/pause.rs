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
        let roster = self.roster();
        self.set_paused(true, |member| roster.peers.contains_key(&member.id.0));
    }

    /// Undoes [`pause`](Self::pause).
    pub fn resume(&self) {
        let roster = self.roster();
        self.set_paused(false, |member| roster.peers.contains_key(&member.id.0));
    }

    fn set_paused(&self, paused: bool, is_meant: impl Fn(&PeerContext) -> bool) {
        let roster = self.roster();
        let peers = roster.peers.values().map(|peer| &peer.context);
        let remotes = roster.remotes.values().map(|remote| &remote.context);
        peers
            .chain(remotes)
            .filter(|member| is_meant(member))
            .for_each(|member| member.paused.store(paused, Ordering::Relaxed));
    }
}

//! The peers and remotes of a transport, by ID.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use transport_core::MemberId;

use crate::{environment::PeerContext, peer::Peer, remote::Remote};

/// A remote learned from a request is removed after this long without a message.
const REMOTE_TTL: Duration = Duration::from_secs(600);
/// Interval between sweeps for expired remotes.
pub(crate) const REMOTE_SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// When the limit on remotes is reached, a remote that has had no message for this long may be removed before it
/// expires.
const REMOTE_IDLE_THRESHOLD: Duration = Duration::from_secs(60);

/// Peers and remotes, ordered by ID so that simulations are deterministic.
///
/// Invariant: the number of remotes learned from requests is bounded.
#[derive(Clone, Default)]
pub(crate) struct PeerTable {
    pub(crate) peers: BTreeMap<u64, Arc<Peer>>,
    pub(crate) remotes: BTreeMap<u64, Arc<Remote>>,
}

impl PeerTable {
    /// Returns the shared state of a peer or remote.
    pub(crate) fn context(&self, id: MemberId) -> Option<&Arc<PeerContext>> {
        let peer = self.peers.get(&id.0).map(|peer| &peer.context);
        peer.or_else(|| self.remotes.get(&id.0).map(|remote| &remote.context))
    }

    /// Returns the shared state of all peers, followed by that of all remotes.
    pub(crate) fn contexts(&self) -> impl Iterator<Item = &Arc<PeerContext>> {
        let peers = self.peers.values().map(|peer| &peer.context);
        peers.chain(self.remotes.values().map(|remote| &remote.context))
    }

    /// Makes room for another remote by removing expired remotes, and then idle ones if necessary. Only remotes that
    /// were learned from requests are removed. Returns whether there is room, together with the removed remotes.
    pub(crate) fn evict_remotes(&mut self, remotes_max: usize) -> (bool, Vec<Arc<Remote>>) {
        let now = Instant::now();
        let mut discovered: Vec<(Instant, u64)> = self
            .remotes
            .iter()
            .filter(|(_, remote)| !remote.pinned)
            .map(|(id, remote)| (remote.last_used(), *id))
            .collect();
        discovered.sort_unstable();
        let mut count = discovered.len();
        let mut evicted = Vec::new();
        for (last_used, id) in discovered {
            let idle_time = now.saturating_duration_since(last_used);
            if idle_time >= REMOTE_TTL
                || (count >= remotes_max && idle_time >= REMOTE_IDLE_THRESHOLD)
            {
                evicted.extend(self.remotes.remove(&id));
                count -= 1;
            }
        }
        (count < remotes_max, evicted)
    }

    /// Removes a peer, and any remote with the same ID that was learned from a request.
    pub(crate) fn remove(&mut self, id: MemberId) -> (Option<Arc<Peer>>, Option<Arc<Remote>>) {
        let is_discovered = self.remotes.get(&id.0).is_some_and(|r| !r.pinned);
        let remote = is_discovered.then(|| self.remotes.remove(&id.0)).flatten();
        (self.peers.remove(&id.0), remote)
    }

    /// Removes and returns the remotes that have expired or whose ID is in `removed`.
    pub(crate) fn sweep(&mut self, removed: &[u64]) -> Vec<Arc<Remote>> {
        let (_, mut evicted) = self.evict_remotes(usize::MAX);
        evicted.extend(removed.iter().filter_map(|id| self.remotes.remove(id)));
        evicted
    }
}

/// The current set of peers and remotes. It is copy-on-write: every change replaces the whole `PeerTable`.
///
/// `send` holds a read lock just long enough to obtain the `PeerTable`, and queues messages without that lock.
#[derive(Default)]
pub(crate) struct SharedPeerTable {
    current: RwLock<Arc<PeerTable>>,
    /// Held while the next table is prepared.
    update_lock: Mutex<()>,
}

impl SharedPeerTable {
    pub(crate) fn get(&self) -> Arc<PeerTable> {
        Arc::clone(&self.current.read())
    }

    /// Updates the table. Concurrent updates run one after the other.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut PeerTable) -> T) -> T {
        let _guard = self.update_lock.lock();
        let mut next = PeerTable::clone(&self.get());
        let outcome = change(&mut next);
        let new_table = Arc::new(next);
        let previous = mem::replace(&mut *self.current.write(), new_table);
        drop(previous);
        outcome
    }
}

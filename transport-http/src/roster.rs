//! The peers and remotes of a transport, by ID.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use transport_core::MemberId;

use crate::{environment::PeerContext, peer::Peer, remote::Remote};

/// A remote learned from a request is removed after this long without a message.
const REMOTE_EXPIRES: Duration = Duration::from_secs(600);
/// Interval between sweeps for expired remotes.
pub(crate) const REMOTE_SWEEP: Duration = Duration::from_secs(60);
/// When the limit on remotes is reached, a remote that has had no message for this long may be removed before it
/// expires.
const REMOTE_IDLE: Duration = Duration::from_secs(60);

/// Peers and remotes, ordered by ID so that simulations are deterministic.
///
/// Invariant: the number of remotes learned from requests is bounded.
#[derive(Clone, Default)]
pub(crate) struct Roster {
    pub(crate) peers: BTreeMap<u64, Arc<Peer>>,
    pub(crate) remotes: BTreeMap<u64, Arc<Remote>>,
}

impl Roster {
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
    pub(crate) fn make_room(&mut self, remotes_max: usize) -> (bool, Vec<Arc<Remote>>) {
        let now = Instant::now();
        let mut introduced: Vec<(Instant, u64)> = self
            .remotes
            .iter()
            .filter(|(_, remote)| !remote.pinned)
            .map(|(id, remote)| (remote.last_used(), *id))
            .collect();
        introduced.sort_unstable();
        let mut count = introduced.len();
        let mut ended = Vec::new();
        for (used, id) in introduced {
            let idle = now.saturating_duration_since(used);
            if idle >= REMOTE_EXPIRES || (count >= remotes_max && idle >= REMOTE_IDLE) {
                ended.extend(self.remotes.remove(&id));
                count -= 1;
            }
        }
        (count < remotes_max, ended)
    }

    /// Removes a peer, and any remote with the same ID that was learned from a request.
    pub(crate) fn remove(&mut self, id: MemberId) -> (Option<Arc<Peer>>, Option<Arc<Remote>>) {
        let is_introduced = self.remotes.get(&id.0).is_some_and(|r| !r.pinned);
        let remote = is_introduced.then(|| self.remotes.remove(&id.0)).flatten();
        (self.peers.remove(&id.0), remote)
    }

    /// Removes and returns the remotes that have expired or whose ID is in `removed`.
    pub(crate) fn sweep(&mut self, removed: &[u64]) -> Vec<Arc<Remote>> {
        let (_, mut ended) = self.make_room(usize::MAX);
        ended.extend(removed.iter().filter_map(|id| self.remotes.remove(id)));
        ended
    }
}

/// The current set of peers and remotes. It is copy-on-write: every change replaces the whole `Roster`.
///
/// `send` holds a read lock just long enough to obtain the `Roster`, and queues messages without that lock.
#[derive(Default)]
pub(crate) struct CurrentRoster {
    current: RwLock<Arc<Roster>>,
    /// Held while the next roster is prepared.
    changing: Mutex<()>,
}

impl CurrentRoster {
    pub(crate) fn get(&self) -> Arc<Roster> {
        Arc::clone(&self.current.read())
    }

    /// Changes the roster. Concurrent changes run one after the other.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Roster) -> T) -> T {
        let _changing = self.changing.lock();
        let mut next = Roster::clone(&self.get());
        let outcome = change(&mut next);
        let changed = Arc::new(next);
        let before = mem::replace(&mut *self.current.write(), changed);
        drop(before);
        outcome
    }
}

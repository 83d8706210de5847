//! The transport: adds and removes peers, and sends messages to them.
//!
//! etcd: server/etcdserver/api/rafthttp/transport.go, `Transport`.

mod send;
mod stop;

use std::{
    fmt,
    future::Future,
    sync::{Arc, Weak},
    time::Instant,
};

use go_fmt::quoted_list;
use tokio::{runtime::Handle, sync::Semaphore, time::sleep};
use tokio_util::sync::CancellationToken;
use transport_core::{
    MemberId,
    handshake::{Introduction, Membership},
    priority_queue::SharedBudget,
};
use transport_http_net::{UrlError, internal::LogGate};

use crate::{
    config::TransportConfig,
    environment::Environment,
    error::{CriticalError, StartError},
    events::{EventSender, RaftEvents, event_queue},
    net::{PeerUrl, client::Client, url_picker::UrlOrder},
    observe::{
        link::{LinkEvents, PeerStats},
        stale_series::StaleSeries,
    },
    peer::Peer,
    peer_table::{PeerTable, REMOTE_SWEEP_INTERVAL, SharedPeerTable},
    raft::{Raft, RaftHandle},
    remote::Remote,
    snapshot::incoming::Transfers,
};

/// Exchanges Raft messages with the other members of a cluster. Clones are handles of the same transport.
///
/// `R` receives the transport's callbacks. The default type is the one that
/// [`start_with_events`](Transport::start_with_events) uses.
///
/// Invariant: [`send`](Transport::send) never waits, and keeps the order of messages per channel. After
/// [`stop`](Transport::stop) no task of the transport is running.
///
/// ```
/// # use transport_http::{ClusterId, DropReason, MemberId, Message, Transport, TransportConfig};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (transport, _events) = Transport::start_with_events(TransportConfig::new(MemberId(1), ClusterId(7)))?;
/// let dropped = transport.try_send(vec![Message { from: 1, to: 2, ..Message::default() }]);
/// assert_eq!(dropped[0].reason, DropReason::UnknownPeer);
/// transport.stop().await;
/// # Ok(())
/// # }
/// ```
pub struct Transport<R: Raft = EventSender>(pub(crate) Arc<TransportState<R>>);

pub(crate) struct TransportState<R: Raft> {
    pub(crate) env: Arc<Environment>,
    pub(crate) raft_handle: Arc<RaftHandle<R>>,
    peer_table: SharedPeerTable,
    /// Limits the snapshots that are received at the same time.
    pub(crate) snapshot_receives: Arc<Semaphore>,
    pub(crate) transfers: Transfers,
    /// Limits the memory for posted messages.
    pub(crate) post_budget: SharedBudget,
    rejected_remotes_log: LogGate,
}

impl<R: Raft> UrlOrder for Weak<TransportState<R>> {
    fn rank(&self, url: &str) -> usize {
        let position = |state: Arc<TransportState<R>>| {
            let peer_table = state.peer_table.get();
            peer_table
                .contexts()
                .find_map(|peer| peer.picker.position(url))
        };
        self.upgrade().and_then(position).unwrap_or(usize::MAX)
    }

    fn record_failure(&self, url: &PeerUrl) {
        if let Some(state) = self.upgrade() {
            for peer in state.peer_table.get().contexts() {
                peer.picker.mark_unreachable(url);
            }
        }
    }
}

impl Transport {
    /// Starts a transport with no peers, and returns it with its event receiver. Must be called inside a tokio runtime.
    ///
    /// To make the transport tell a member that it has been removed from the cluster, call
    /// [`remove_member`](Transport::remove_member).
    pub fn start_with_events(config: TransportConfig) -> Result<(Self, RaftEvents), StartError> {
        let (sender, mut events) = event_queue(config.id, config.events_take_wrapped);
        let transport = Transport::start(config, Arc::new(sender))?;
        events.stopped = transport.0.env.cancel.clone();
        Ok((transport, events))
    }
}

impl<R: Raft> Transport<R> {
    /// Starts a transport with no peers that delivers messages to `raft`. Must be called inside a tokio runtime.
    pub fn start(config: TransportConfig, raft: Arc<R>) -> Result<Self, StartError> {
        let runtime = Handle::try_current()?;
        if config.id == MemberId(0) {
            return Err(StartError::NoMemberId);
        }
        for (name, is_zero) in [
            ("dial_timeout", config.dial_timeout.is_zero()),
            ("read_timeout", config.read_timeout.is_zero()),
            ("write_timeout", config.write_timeout.is_zero()),
            ("limits.flush_bytes", config.limits.flush_bytes == 0),
            ("limits.connections", config.limits.connections == 0),
        ] {
            if is_zero {
                return Err(StartError::Zero(name));
            }
        }
        if let Some(name) = config.reserved_header() {
            return Err(StartError::ReservedHeader(name.to_string()));
        }
        let raft_handle = Arc::new(RaftHandle::new(raft));
        let env = Arc::new(Environment::new(
            config,
            Arc::clone(&raft_handle) as _,
            runtime,
        ));
        let limits = &env.config.limits;
        let transport = Transport(Arc::new(TransportState {
            raft_handle,
            peer_table: SharedPeerTable::default(),
            snapshot_receives: Arc::new(Semaphore::new(limits.snapshot_receives)),
            transfers: Transfers::default(),
            post_budget: SharedBudget::new(limits.post_total_bytes),
            rejected_remotes_log: LogGate::default(),
            env,
        }));
        let env = &transport.0.env;
        env.spawn(remove_expired_remotes(
            Arc::downgrade(&transport.0),
            env.cancel.clone(),
        ));
        env.spawn(clear_idle_cache(Arc::clone(env)));
        Ok(transport)
    }

    /// Adds a member and connects to it. Does nothing if it is already a peer, if it is the local member, or if the
    /// transport is stopped.
    pub fn add_peer(&self, id: MemberId, urls: &[String]) -> Result<(), UrlError> {
        let peer_urls = PeerUrl::parse_list(urls)?;
        // Hold a tracker token, so that a concurrent `stop` also waits for the tasks that are started here.
        let _token = self.0.env.tracker.token();
        let new_peer = self.0.peer_table.update(|peer_table| {
            let is_new = !self.is_forbidden_id(id) && !peer_table.peers.contains_key(&id.0);
            let peer = is_new.then(|| Arc::new(Peer::new(&self.0.env, id, peer_urls)))?;
            peer_table.peers.insert(id.0, Arc::clone(&peer));
            Some(peer)
        });
        let Some(peer) = new_peer else {
            return Ok(());
        };
        peer.start(&self.0.raft_handle);
        tracing::info!(
            "local-member-id" = %self.0.env.config.id,
            "remote-peer-id" = %id,
            "remote-peer-urls" = %quoted_list(urls),
            "added remote peer"
        );
        Ok(())
    }

    /// Adds a member that is not a peer yet. Messages to it use the pipeline only. Does nothing if the ID is a peer or
    /// a remote already.
    pub fn add_remote(&self, id: MemberId, urls: &[String]) -> Result<(), UrlError> {
        self.insert_remote(id, PeerUrl::parse_list(urls)?, true);
        Ok(())
    }

    /// Replaces the URLs of a peer. Open connections are kept. Unknown IDs are ignored.
    pub fn update_peer(&self, id: MemberId, urls: &[String]) -> Result<(), UrlError> {
        let peer_urls = PeerUrl::parse_list(urls)?;
        let Some(peer) = self.peer_table().peers.get(&id.0).cloned() else {
            return Ok(());
        };
        peer.update(peer_urls);
        tracing::info!(
            "local-member-id" = %self.0.env.config.id,
            "remote-peer-id" = %id,
            "remote-peer-urls" = %quoted_list(urls),
            "updated remote peer"
        );
        Ok(())
    }

    /// [Adds](Self::add_peer) a member, or [updates](Self::update_peer) its URLs if it is already a peer. Does nothing
    /// if they are unchanged, so you can call it for every member after each membership change.
    pub fn add_or_update_peer(&self, id: MemberId, urls: &[String]) -> Result<(), UrlError> {
        self.add_peer(id, urls)?;
        let peer_urls = PeerUrl::parse_list(urls)?;
        match self.peer_table().peers.get(&id.0) {
            Some(peer) if !peer.context.picker.has_same_urls(&peer_urls) => {
                self.update_peer(id, urls)
            }
            _ => Ok(()),
        }
    }

    /// Removes a peer and closes its streams gracefully. Unknown IDs are ignored.
    pub fn remove_peer(&self, id: MemberId) {
        let (peer, remote) = self.0.peer_table.update(|peer_table| peer_table.remove(id));
        if let Some(remote) = remote {
            remote.stop();
        }
        if let Some(peer) = peer {
            self.stop_peer(id, &peer);
        }
    }

    /// Permanently removes a member. Its messages are rejected, and it cannot be added again. The removed member is
    /// notified when it next connects, which completes the [`critical_error`](Self::critical_error) future on that
    /// member.
    ///
    /// Call this when the removal is applied, and again after every restart, because the transport persists nothing.
    pub fn remove_member(&self, id: MemberId) {
        self.0.raft_handle.removed.write().insert(id);
        self.remove_peer(id);
        let pinned_remote = self
            .0
            .peer_table
            .update(|peer_table| peer_table.remotes.remove(&id.0));
        pinned_remote.iter().for_each(|remote| remote.stop());
    }

    /// Calls [`remove_peer`](Self::remove_peer) for all peers. Remotes are kept.
    pub fn remove_all_peers(&self) {
        let removed =
            (self.0.peer_table).update(|peer_table| std::mem::take(&mut peer_table.peers));
        for (id, peer) in removed {
            self.stop_peer(MemberId(id), &peer);
        }
    }

    /// Returns when the peer last became reachable, or `None` if it is unreachable or unknown.
    pub fn active_since(&self, id: MemberId) -> Option<Instant> {
        self.peer_table()
            .peers
            .get(&id.0)?
            .context
            .activity
            .active_since()
    }

    /// The state and the traffic of a peer; `None` if it is unknown.
    pub fn peer_stats(&self, id: MemberId) -> Option<PeerStats> {
        Some(self.peer_table().peers.get(&id.0)?.stats())
    }

    /// Subscribes to future changes in peer reachability and to snapshot failures.
    pub fn link_events(&self) -> LinkEvents {
        LinkEvents {
            events: self.0.env.link_events.subscribe(),
            stopped: self.0.env.cancel.clone(),
        }
    }

    /// Number of reachable peers.
    pub fn active_peers(&self) -> usize {
        self.peer_table()
            .peers
            .values()
            .filter(|peer| peer.context.activity.is_active())
            .count()
    }

    /// IDs of the peers, in ascending order.
    pub fn peers(&self) -> Vec<MemberId> {
        self.peer_table()
            .peers
            .keys()
            .copied()
            .map(MemberId)
            .collect()
    }

    /// Returns the IDs of the remotes in ascending order. These are the members [added](Self::add_remote) explicitly,
    /// and cluster members that sent a request while they were not peers.
    pub fn remotes(&self) -> Vec<MemberId> {
        let peer_table = self.peer_table();
        peer_table.remotes.keys().copied().map(MemberId).collect()
    }

    /// Waits for a fatal error, after which the application must stop the member.
    pub fn critical_error(&self) -> impl Future<Output = CriticalError> + Send + use<R> {
        let critical_error = Arc::clone(&self.0.raft_handle.critical_error);
        async move { critical_error.wait().await.clone() }
    }

    /// Returns a filter that removes the metric series of removed peers from a scrape.
    pub fn stale_series(&self) -> StaleSeries {
        self.0.env.metrics.stale_series.clone()
    }

    /// The configuration the transport was started with.
    pub fn config(&self) -> &TransportConfig {
        &self.0.env.config
    }

    /// Like [`TransportConfig::client`], but the client shares each peer's current URL with the transport: it prefers
    /// that URL, and a request that cannot reach it moves both on to the next one.
    #[doc(hidden)]
    pub fn client(&self) -> Client {
        Client::with_order(self.config().dialer(), Arc::new(Arc::downgrade(&self.0)))
    }

    pub(crate) fn peer_table(&self) -> Arc<PeerTable> {
        self.0.peer_table.get()
    }

    /// Adds the sender of a request as a remote, unless it is known or was removed from the cluster.
    pub(crate) fn discover_remote(&self, sender_info: &Introduction) {
        let id = sender_info.id;
        // Most senders are already peers, so check that before parsing the URLs.
        if self.is_forbidden_id(id) || self.peer_table().context(id).is_some() {
            return;
        }
        if self.0.raft_handle.is_id_removed(id) {
            return;
        }
        match PeerUrl::parse_list(&sender_info.urls) {
            Ok(urls) => self.insert_remote(id, urls, false),
            Err(error) => {
                if let Some(suppressed) = self.0.rejected_remotes_log.open() {
                    tracing::warn!(
                        "remote-peer-id" = %id,
                        error = %error,
                        "held-back" = suppressed,
                        "ignored the peer URLs that another member announced in its request"
                    );
                }
            }
        }
    }

    /// Warns that Raft's replies to an unknown sender will be lost.
    pub(crate) fn warn_about_missing_urls(&self, id: MemberId) {
        let is_eligible = !self.is_forbidden_id(id) && !self.0.raft_handle.is_id_removed(id);
        if is_eligible && let Some(suppressed) = self.0.rejected_remotes_log.open() {
            tracing::warn!(
                "local-member-id" = %self.0.env.config.id,
                "remote-peer-id" = %id,
                "held-back" = suppressed,
                "cannot answer a member whose URL is unknown; set `TransportConfig::advertise_urls` on every member, or \
                 call `add_peer` here"
            );
        }
    }

    /// Whether this ID must not be added as a peer or remote.
    fn is_forbidden_id(&self, id: MemberId) -> bool {
        id == MemberId(0)
            || id == self.0.env.config.id
            || self.0.env.cancel.is_cancelled()
            || self.0.raft_handle.removed.read().contains(&id)
    }

    fn insert_remote(&self, id: MemberId, urls: Vec<PeerUrl>, pinned: bool) {
        let env = &self.0.env;
        let _token = env.tracker.token();
        let (added, evicted) = self.0.peer_table.update(|peer_table| {
            if self.is_forbidden_id(id) || peer_table.context(id).is_some() {
                return (None, Vec::new());
            }
            let (has_capacity, evicted) = if pinned {
                (true, Vec::new())
            } else {
                peer_table.evict_remotes(env.config.limits.remotes)
            };
            if has_capacity {
                let remote = Arc::new(Remote::new(env, id, urls, pinned));
                peer_table.remotes.insert(id.0, remote);
            }
            (Some(has_capacity), evicted)
        });
        evicted.iter().for_each(|remote| remote.stop());
        match added {
            Some(true) => tracing::info!(
                "local-member-id" = %env.config.id,
                "remote-peer-id" = %id,
                "started remote peer pipeline"
            ),
            Some(false) => {
                if let Some(suppressed) = self.0.rejected_remotes_log.open() {
                    tracing::warn!("remote-peer-id" = %id, "held-back" = suppressed, "ignored an unknown remote peer, because too many are already connected");
                }
            }
            None => {}
        }
    }

    fn stop_peer(&self, id: MemberId, peer: &Peer) {
        peer.stop();
        tracing::info!(
            "local-member-id" = %self.0.env.config.id,
            "removed-remote-peer-id" = %id,
            "removed remote peer"
        );
    }
}

/// Periodically removes remotes that have expired or whose member was removed, until canceled.
async fn remove_expired_remotes<R: Raft>(
    state: Weak<TransportState<R>>,
    cancel: CancellationToken,
) {
    while (cancel
        .run_until_cancelled(sleep(REMOTE_SWEEP_INTERVAL))
        .await)
        .is_some()
        && let Some(state) = state.upgrade()
    {
        let peer_table = state.peer_table.get();
        let mut removed: Vec<u64> = peer_table.remotes.keys().copied().collect();
        removed.retain(|id| state.raft_handle.is_id_removed(MemberId(*id)));
        if !peer_table.remotes.is_empty() {
            let evicted = state
                .peer_table
                .update(|peer_table| peer_table.sweep(&removed));
            evicted.iter().for_each(|remote| remote.stop());
        }
    }
}

/// Runs until canceled, freeing the cache of encoded entries whenever no append has been sent for one link heartbeat
/// period.
async fn clear_idle_cache(env: Arc<Environment>) {
    let period = env.config.link_heartbeat_period();
    while (env.cancel.run_until_cancelled(sleep(period)).await).is_some() {
        env.sent_entries.clear_if_idle();
    }
}

/// Cancels all tasks without waiting if the last handle is dropped before `stop` is called.
impl<R: Raft> Drop for TransportState<R> {
    fn drop(&mut self) {
        self.env.cancel.cancel();
        let peer_table = self.peer_table.get();
        peer_table.peers.values().for_each(|peer| peer.stop());
        peer_table.remotes.values().for_each(|remote| remote.stop());
    }
}

impl<R: Raft> Membership for Transport<R> {
    fn is_removed(&self, id: MemberId) -> bool {
        self.0.raft_handle.is_id_removed(id)
    }

    fn is_peer(&self, id: MemberId) -> bool {
        self.peer_table().peers.contains_key(&id.0)
    }
}

impl<R: Raft> Clone for Transport<R> {
    fn clone(&self) -> Self {
        Transport(Arc::clone(&self.0))
    }
}

impl<R: Raft> fmt::Debug for Transport<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport")
            .field("config", self.config())
            .field("peers", &self.peers())
            .finish()
    }
}

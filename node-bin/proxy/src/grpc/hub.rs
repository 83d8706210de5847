//! Watch coalescing: serves identical client watches from a single upstream watch.
//!
//! Each watcher starts with its own upstream watch, so that the member checks its permissions. It joins a group of
//! identical watchers once the group can deliver every event that it still needs. If the group's upstream watch breaks,
//! it resumes on another member.
//!
//! If a client's stream falls behind, its watchers leave the group and continue with a separate upstream watch.
//!
//! A member checks an auth token only when a watch is created, and the proxy cannot reauthenticate. An upstream watch
//! that uses a token is therefore shared only by watchers on the same client stream. The proxy keeps it open for as
//! long as the member serves it.
//!
//! Invariants: all watchers in a group have the same credentials. A group waits for a slow stream only if it serves no
//! other stream.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use kvstore::pb::etcdserverpb::WatchCreateRequest;
use node_api::grpc::client_context::ClientContext;
use node_client::{Client, Error, Watch, namespace::Namespace};
use node_telemetry::metrics::declared::{JOINED_EVENTS, JOINED_WATCHERS};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use transport_core::metrics::{Counter, Gauge, SharedRecorder};

use super::{encoding::UpstreamResponse, outbox::Outbox, relay::to_status};

/// The watch ID of a progress notification that applies to the whole stream.
pub(super) const ALL_WATCHERS: i64 = -1;
/// Interval at which an idle upstream watch requests a progress notification. Without these notifications, a watch that
/// reconnects would resume from an old revision, which may have been compacted.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long the outbox of an upstream watch's only client may stay full before the watch is paused. Pausing stops the
/// member from sending more events. This applies to watches without an auth token.
const PAUSE_AFTER: Duration = Duration::from_millis(200);

/// The properties that watchers must share to be in the same group.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct GroupKey {
    /// The encoded request, without the watch ID and start revision.
    request: Vec<u8>,
    /// Identifies the client stream by the memory address of its outbox. Set only if the stream has an auth token.
    owner: Option<usize>,
    requires_leader: bool,
    allows_fragments: bool,
}

impl GroupKey {
    pub(super) fn new(
        request: &WatchCreateRequest,
        client: &ClientContext,
        outbox: &Arc<Outbox>,
    ) -> GroupKey {
        let normalized = WatchCreateRequest {
            start_revision: 0,
            watch_id: 0,
            ..request.clone()
        };
        GroupKey {
            request: normalized.encode_to_vec(),
            owner: client.token().map(|_| Arc::as_ptr(outbox).addr()),
            requires_leader: client.requires_leader(),
            allows_fragments: request.fragment,
        }
    }

    /// Whether the watchers should remain subscribed after this error on their upstream watch.
    pub(super) fn is_recoverable(&self, error: &Error) -> bool {
        error.is_transient() && !(self.requires_leader && error.is_leaderless())
    }
}

/// All watch groups of a proxy.
pub(super) struct Hub {
    namespace: Namespace,
    state: Mutex<State>,
    coalesced_watchers: Gauge,
    coalesced_events: Counter,
}

#[derive(Default)]
struct State {
    /// The groups, keyed by group ID. A group that is created for a new watcher has the ID of that watcher's
    /// subscription.
    groups: HashMap<u64, Group>,
    /// For each `GroupKey`, the up-to-date group that other watchers can join.
    joinable: HashMap<GroupKey, u64>,
    group_by_watcher: HashMap<u64, u64>,
    last_id: u64,
}

/// Everything needed to create a group's upstream watch.
#[derive(Clone)]
pub(super) struct Upstream {
    pub(super) key: GroupKey,
    pub(super) cluster: Client,
    pub(super) request: WatchCreateRequest,
}

struct Group {
    upstream: Upstream,
    /// The next revision to deliver.
    next_revision: i64,
    watchers: HashMap<u64, Watcher>,
    progress_requested: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

struct Watcher {
    id: i64,
    outbox: Arc<Outbox>,
    /// The first revision that this watcher needs. Its group may still be delivering earlier ones.
    first_revision: i64,
    wants_progress: bool,
}

/// A watcher's registration in the hub. Dropping it removes the watcher.
pub(super) struct Subscription {
    hub: Arc<Hub>,
    id: u64,
}

impl Hub {
    pub(super) fn new(namespace: Namespace, recorder: &SharedRecorder) -> Arc<Hub> {
        Arc::new(Hub {
            namespace,
            state: Mutex::default(),
            coalesced_watchers: JOINED_WATCHERS.gauge(recorder, &[]),
            coalesced_events: JOINED_EVENTS.counter(recorder, &[]),
        })
    }

    /// Adds a watcher whose upstream watch was created at `revision`.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        upstream: Upstream,
        watch: Watch,
        revision: i64,
        id: i64,
        outbox: Arc<Outbox>,
    ) -> Subscription {
        let next_revision = watch.next_revision();
        let state = &mut *self.state.lock();
        let watcher = Watcher {
            id,
            outbox,
            first_revision: next_revision,
            wants_progress: false,
        };
        let subscription_id = state.last_id + 1;
        self.create_group(
            state,
            upstream,
            watch,
            [(subscription_id, watcher)].into(),
            None,
        );
        state.coalesce(subscription_id, next_revision == revision + 1);
        self.update_metrics(state);
        Subscription {
            hub: Arc::clone(self),
            id: subscription_id,
        }
    }

    /// Creates a group with the next unused group ID. If `slow_outbox` is set, the group does not read from its
    /// upstream watch until that outbox has capacity.
    fn create_group(
        self: &Arc<Self>,
        state: &mut State,
        upstream: Upstream,
        watch: Watch,
        watchers: HashMap<u64, Watcher>,
        slow_outbox: Option<Arc<Outbox>>,
    ) {
        state.last_id += 1;
        let group_id = state.last_id;
        let next_revision = watch.next_revision();
        let progress_requested = Arc::new(Notify::new());
        if watchers.values().any(|watcher| watcher.wants_progress) {
            progress_requested.notify_one();
        }
        let may_pause = upstream.key.owner.is_none();
        let group_task =
            Arc::clone(self).run_group(group_id, watch, may_pause, Arc::clone(&progress_requested));
        let task = tokio::spawn(async move {
            if let Some(slow_outbox) = slow_outbox {
                slow_outbox.wait_for_capacity().await;
            }
            group_task.await;
        });
        (state.group_by_watcher).extend(watchers.keys().map(|watcher| (*watcher, group_id)));
        let group = Group {
            upstream,
            next_revision,
            watchers,
            progress_requested,
            _task: AbortOnDropHandle::new(task),
        };
        state.groups.insert(group_id, group);
    }

    /// Moves each stream that has fallen far behind the rest of its group into a new group.
    fn split_off_slow_streams(self: &Arc<Self>, state: &mut State, group_id: u64) {
        while let Some(group) = state.groups.get_mut(&group_id)
            && group.sole_outbox().is_none()
            && let Some(full_outbox) = group
                .watchers
                .values()
                .find(|watcher| watcher.outbox.is_full())
        {
            let full_outbox = Arc::clone(&full_outbox.outbox);
            let upstream = group.upstream.clone();
            let slow_watchers = group
                .watchers
                .extract_if(|_, watcher| Arc::ptr_eq(&watcher.outbox, &full_outbox));
            let request = WatchCreateRequest {
                start_revision: group.next_revision,
                ..upstream.request.clone()
            };
            let watch = Watch::for_proxy(&upstream.cluster, request);
            let watchers = slow_watchers.collect();
            self.create_group(state, upstream, watch, watchers, Some(full_outbox));
        }
    }

    /// Delivers responses from a group's upstream watch until the group is removed.
    async fn run_group(
        self: Arc<Self>,
        group_id: u64,
        mut watch: Watch,
        may_pause: bool,
        progress_requested: Arc<Notify>,
    ) {
        loop {
            // Await `created` outside the `select!`. Inside it, every progress request would cancel the watch's
            // creation.
            let next = match watch.created().await {
                Err(error) => Some(Err(error)),
                Ok(_) => tokio::select! {
                    next = watch.next() => Some(next),
                    () = progress_requested.notified() => None,
                    () = sleep(PROGRESS_INTERVAL) => None,
                },
            };
            match next {
                None => watch.request_progress(),
                // Recreating the watch failed, perhaps because its token expired. Only the clients can reauthenticate,
                // and they ignore a second `created` response, so close their streams.
                Some(Ok(response)) if response.created => {
                    let message = format!("the watch cannot go on: {}", response.cancel_reason);
                    self.close_streams(group_id, |_| Some(Status::unavailable(message)));
                }
                Some(Ok(head)) => {
                    let response =
                        UpstreamResponse::new(head, watch.take_events(), &self.namespace);
                    if let Some(slow_outbox) =
                        self.deliver(group_id, response, watch.next_revision())
                        && timeout(PAUSE_AFTER, slow_outbox.wait_for_capacity())
                            .await
                            .is_err()
                    {
                        let permit = (!may_pause)
                            .then(|| slow_outbox.stall_permits.0.try_acquire().ok())
                            .flatten();
                        if permit.is_none() {
                            watch.pause();
                        }
                        slow_outbox.wait_for_capacity().await;
                    }
                }
                Some(Err(error)) => {
                    self.close_streams(group_id, |key| {
                        (!key.is_recoverable(&error)).then(|| to_status(error))
                    });
                }
            }
            // Yield, so that the task is aborted here if its group has been removed.
            tokio::task::yield_now().await;
        }
    }

    /// Delivers a response to a group. Returns the outbox that the group must wait for, if any.
    fn deliver(
        self: &Arc<Self>,
        group_id: u64,
        response: UpstreamResponse,
        next_revision: i64,
    ) -> Option<Arc<Outbox>> {
        let state = &mut *self.state.lock();
        self.split_off_slow_streams(state, group_id);
        let group = state.groups.get_mut(&group_id)?;
        let revision = response.head.header.unwrap_or_default().revision;
        let is_canceled = response.head.canceled;
        let other_watchers = group.watchers.len() - 1;
        (self.coalesced_events).increment((other_watchers * response.events.count) as u64);
        group.deliver(response);
        group.next_revision = next_revision;
        let slow_outbox = group
            .sole_outbox()
            .filter(|outbox| !outbox.has_capacity())
            .cloned();
        if is_canceled {
            state.remove(group_id);
        } else if slow_outbox.is_some() {
            state.mark_unjoinable(group_id);
        } else {
            state.coalesce(group_id, next_revision == revision + 1);
        }
        self.update_metrics(state);
        slow_outbox
    }

    /// Closes a group's streams if `status_for` returns a status.
    fn close_streams(&self, group_id: u64, status_for: impl FnOnce(&GroupKey) -> Option<Status>) {
        let state = &mut *self.state.lock();
        if let Some(group) = state.groups.get(&group_id)
            && let Some(status) = status_for(&group.upstream.key)
        {
            (group.watchers.values()).for_each(|watcher| watcher.outbox.close(status.clone()));
            state.remove(group_id);
            self.update_metrics(state);
        }
    }

    fn update_metrics(&self, state: &State) {
        (self.coalesced_watchers).set((state.group_by_watcher.len() - state.groups.len()) as f64);
    }
}

impl State {
    /// Merges a group into the joinable group with the same key, if the joinable group can deliver every event that
    /// this group still needs. Otherwise, updates whether other groups may join this one.
    fn coalesce(&mut self, group_id: u64, is_up_to_date: bool) {
        let Some(group) = self.groups.get(&group_id) else {
            return;
        };
        match self.joinable.get(&group.upstream.key).copied() {
            None if is_up_to_date => _ = self.joinable.insert(group.upstream.key.clone(), group_id),
            Some(joinable) if joinable == group_id && !is_up_to_date => {
                self.mark_unjoinable(group_id)
            }
            Some(other)
                if other != group_id
                    && self.groups[&other].next_revision <= group.next_revision =>
            {
                self.merge(group_id, other);
            }
            _ => {}
        }
    }

    fn merge(&mut self, group_id: u64, target_group_id: u64) {
        let Some((group, target)) = self
            .groups
            .remove(&group_id)
            .zip(self.groups.get_mut(&target_group_id))
        else {
            return;
        };
        for (subscription_id, mut watcher) in group.watchers {
            watcher.first_revision = watcher.first_revision.max(group.next_revision);
            if watcher.wants_progress {
                target.progress_requested.notify_one();
            }
            target.watchers.insert(subscription_id, watcher);
            self.group_by_watcher
                .insert(subscription_id, target_group_id);
        }
    }

    /// Stops other groups from joining this one.
    fn mark_unjoinable(&mut self, group_id: u64) {
        if let Some(group) = self.groups.get(&group_id)
            && self.joinable.get(&group.upstream.key) == Some(&group_id)
        {
            self.joinable.remove(&group.upstream.key);
        }
    }

    fn remove(&mut self, group_id: u64) {
        self.mark_unjoinable(group_id);
        let Some(group) = self.groups.remove(&group_id) else {
            return;
        };
        for watcher in group.watchers.keys() {
            self.group_by_watcher.remove(watcher);
        }
    }

    fn group_for_watcher(&mut self, watcher: u64) -> Option<(u64, &mut Group)> {
        let group_id = *self.group_by_watcher.get(&watcher)?;
        Some((group_id, self.groups.get_mut(&group_id)?))
    }
}

impl Group {
    /// Returns the watchers' outbox if they all belong to the same stream.
    fn sole_outbox(&self) -> Option<&Arc<Outbox>> {
        let mut outboxes = self.watchers.values().map(|watcher| &watcher.outbox);
        let first = outboxes.next()?;
        outboxes
            .all(|outbox| Arc::ptr_eq(outbox, first))
            .then_some(first)
    }

    fn deliver(&mut self, response: UpstreamResponse) {
        let allows_fragments = self.upstream.key.allows_fragments;
        let revision = response.head.header.unwrap_or_default().revision;
        let is_progress = response.head.watch_id == ALL_WATCHERS;
        let full_response = response.messages(allows_fragments);
        for watcher in self.watchers.values_mut() {
            let mut id = watcher.id;
            let trimmed_response;
            let fragments = match response.events.first_revision {
                // The revision that the group needed was compacted, but the one that this watcher needs was not. Close
                // the stream, so that the client retries from its own revision.
                _ if (1..=watcher.first_revision).contains(&response.head.compact_revision) => {
                    let message = "a watch that this one had joined is compacted";
                    watcher.outbox.close(Status::unavailable(message));
                    continue;
                }
                _ if response.head.canceled => &full_response,
                Some(oldest_revision) if oldest_revision >= watcher.first_revision => {
                    &full_response
                }
                Some(_) => {
                    let rest = response.starting_at(watcher.first_revision);
                    if rest.events.first_revision.is_none() {
                        continue;
                    }
                    trimmed_response = rest.messages(allows_fragments);
                    &trimmed_response
                }
                // A progress notification must not move a client to an earlier revision.
                None if revision + 1 < watcher.first_revision => continue,
                None if !is_progress => &full_response,
                None if std::mem::take(&mut watcher.wants_progress) => {
                    // Send a stream-wide notification only if this is the stream's only watcher, because other watchers
                    // may be at different revisions.
                    if watcher.outbox.watchers.load(SeqCst) == 1 {
                        id = ALL_WATCHERS;
                    }
                    &full_response
                }
                None => continue,
            };
            watcher.outbox.push(id, fragments);
        }
    }
}

impl Subscription {
    /// Requests a progress notification for this watcher.
    pub(super) fn request_progress(&self) {
        if let Some((_, group)) = self.hub.state.lock().group_for_watcher(self.id)
            && let Some(watcher) = group.watchers.get_mut(&self.id)
        {
            watcher.wants_progress = true;
            group.progress_requested.notify_one();
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let state = &mut *self.hub.state.lock();
        let Some((group_id, group)) = state.group_for_watcher(self.id) else {
            return;
        };
        group.watchers.remove(&self.id);
        if group.watchers.is_empty() {
            state.remove(group_id);
        }
        state.group_by_watcher.remove(&self.id);
        self.hub.update_metrics(state);
    }
}

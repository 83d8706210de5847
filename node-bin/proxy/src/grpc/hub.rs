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

use kvstore::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use node_api::grpc::caller::Caller;
use node_client::{
    Client, Error, Watch,
    namespace::{Keys, Namespace},
};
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

use super::{
    outbox::{Encoded, Outbox},
    relay::status,
};

/// The watch ID of a progress notification that applies to the whole stream.
pub(super) const ALL_WATCHERS: i64 = -1;
/// Interval at which an idle upstream watch requests a progress notification. Without these notifications, a watch that
/// reconnects would resume from an old revision, which may have been compacted.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long the outbox of an upstream watch's only client may stay full before the watch is paused. Pausing stops the
/// member from sending more events. This applies to watches without an auth token.
const PAUSE_AFTER: Duration = Duration::from_millis(200);
/// Target size of a fragment, for clients that accept fragmented responses.
const FRAGMENT_BYTES: usize = 1 << 20;

/// The properties that watchers must share to be in the same group.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct GroupKey {
    /// The encoded request, without the watch ID and start revision.
    request: Vec<u8>,
    /// Identifies the client stream by the memory address of its outbox. Set only if the stream has an auth token.
    owner: Option<usize>,
    requires_leader: bool,
    in_fragments: bool,
}

impl GroupKey {
    pub(super) fn new(
        request: &WatchCreateRequest,
        caller: &Caller,
        outbox: &Arc<Outbox>,
    ) -> GroupKey {
        let common = WatchCreateRequest {
            start_revision: 0,
            watch_id: 0,
            ..request.clone()
        };
        GroupKey {
            request: common.encode_to_vec(),
            owner: caller.token().map(|_| Arc::as_ptr(outbox).addr()),
            requires_leader: caller.requires_leader(),
            in_fragments: request.fragment,
        }
    }

    /// Whether the watchers should remain subscribed after this error on their upstream watch.
    pub(super) fn outlasts(&self, error: &Error) -> bool {
        error.is_transient() && !(self.requires_leader && error.is_leaderless())
    }
}

/// All watch groups of a proxy.
pub(super) struct Hub {
    namespace: Namespace,
    state: Mutex<State>,
    joined_watchers: Gauge,
    joined_events: Counter,
}

#[derive(Default)]
struct State {
    /// The groups, each keyed by the number of its first watcher.
    groups: HashMap<u64, Group>,
    /// For each `GroupKey`, the up-to-date group that other watchers can join.
    current: HashMap<GroupKey, u64>,
    group_of: HashMap<u64, u64>,
    numbers: u64,
}

/// Everything needed to create a group's upstream watch.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) subject: GroupKey,
    pub(super) cluster: Client,
    pub(super) request: WatchCreateRequest,
}

struct Group {
    source: Source,
    /// The next revision to deliver.
    next: i64,
    watchers: HashMap<u64, Watcher>,
    wants_report: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

struct Watcher {
    id: i64,
    outbox: Arc<Outbox>,
    /// The first revision that this watcher needs. Its group may still be delivering earlier ones.
    first: i64,
    wants_report: bool,
}

/// A watcher's registration in the hub. Dropping it removes the watcher.
pub(super) struct Subscription {
    hub: Arc<Hub>,
    number: u64,
}

impl Hub {
    pub(super) fn new(namespace: Namespace, recorder: &SharedRecorder) -> Arc<Hub> {
        Arc::new(Hub {
            namespace,
            state: Mutex::default(),
            joined_watchers: JOINED_WATCHERS.gauge(recorder, &[]),
            joined_events: JOINED_EVENTS.counter(recorder, &[]),
        })
    }

    /// Adds a watcher whose upstream watch was created at `revision`.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        source: Source,
        (watch, revision): (Watch, i64),
        (id, outbox): (i64, Arc<Outbox>),
    ) -> Subscription {
        let next = watch.next_revision();
        let state = &mut *self.state.lock();
        let watcher = Watcher {
            id,
            outbox,
            first: next,
            wants_report: false,
        };
        let number = state.numbers + 1;
        self.found(state, source, watch, [(number, watcher)].into(), None);
        state.settle(number, next == revision + 1);
        self.count(state);
        Subscription {
            hub: Arc::clone(self),
            number,
        }
    }

    /// Creates a group with the next unused group number. If `behind` is set, the group does not read from its upstream
    /// watch until that outbox has room.
    fn found(
        self: &Arc<Self>,
        state: &mut State,
        source: Source,
        watch: Watch,
        watchers: HashMap<u64, Watcher>,
        behind: Option<Arc<Outbox>>,
    ) {
        state.numbers += 1;
        let number = state.numbers;
        let next = watch.next_revision();
        let wants_report = Arc::new(Notify::new());
        if watchers.values().any(|watcher| watcher.wants_report) {
            wants_report.notify_one();
        }
        let may_pause = source.subject.owner.is_none();
        let follow = Arc::clone(self).follow(number, watch, may_pause, Arc::clone(&wants_report));
        let task = tokio::spawn(async move {
            if let Some(behind) = behind {
                behind.room().await;
            }
            follow.await;
        });
        (state.group_of).extend(watchers.keys().map(|watcher| (*watcher, number)));
        let group = Group {
            source,
            next,
            watchers,
            wants_report,
            _task: AbortOnDropHandle::new(task),
        };
        state.groups.insert(number, group);
    }

    /// Moves each stream that has fallen far behind the rest of its group into a new group.
    fn split(self: &Arc<Self>, state: &mut State, number: u64) {
        while let Some(group) = state.groups.get_mut(&number)
            && group.only_stream().is_none()
            && let Some(full) = group.watchers.values().find(|it| it.outbox.is_full())
        {
            let full = Arc::clone(&full.outbox);
            let source = group.source.clone();
            let leaving = group
                .watchers
                .extract_if(|_, it| Arc::ptr_eq(&it.outbox, &full));
            let request = WatchCreateRequest {
                start_revision: group.next,
                ..source.request.clone()
            };
            let watch = Watch::without_leader(&source.cluster, request).resume_as_go();
            let watchers = leaving.collect();
            self.found(state, source, watch, watchers, Some(full));
        }
    }

    /// Delivers responses from a group's upstream watch until the group is removed.
    async fn follow(
        self: Arc<Self>,
        number: u64,
        mut watch: Watch,
        may_pause: bool,
        wants_report: Arc<Notify>,
    ) {
        loop {
            // Await `created` outside the `select!`. Inside it, every progress request would cancel the watch's
            // creation.
            let next = match watch.created().await {
                Err(error) => Some(Err(error)),
                Ok(_) => tokio::select! {
                    next = watch.next() => Some(next),
                    () = wants_report.notified() => None,
                    () = sleep(REPORT_INTERVAL) => None,
                },
            };
            match next {
                None => watch.report_progress(),
                // Recreating the watch failed, perhaps because its token expired. Only the clients can reauthenticate,
                // and they ignore a second `created` response, so close their streams.
                Some(Ok(response)) if response.created => {
                    let text = format!("the watch cannot go on: {}", response.cancel_reason);
                    self.end(number, |_| Some(Status::unavailable(text)));
                }
                Some(Ok(response)) => {
                    if let Some(behind) = self.deliver(number, response, watch.next_revision())
                        && timeout(PAUSE_AFTER, behind.room()).await.is_err()
                    {
                        let place = (!may_pause)
                            .then(|| behind.stalled.0.try_acquire().ok())
                            .flatten();
                        if place.is_none() {
                            watch.pause();
                        }
                        behind.room().await;
                    }
                }
                Some(Err(error)) => {
                    self.end(number, |subject| {
                        (!subject.outlasts(&error)).then(|| status(error))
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
        number: u64,
        mut response: WatchResponse,
        next: i64,
    ) -> Option<Arc<Outbox>> {
        response.translate(&self.namespace);
        let state = &mut *self.state.lock();
        self.split(state, number);
        let group = state.groups.get_mut(&number)?;
        let revision = response.header.unwrap_or_default().revision;
        let has_ended = response.canceled;
        let others = group.watchers.len() - 1;
        (self.joined_events).increment((others * response.events.len()) as u64);
        group.deliver(response);
        group.next = next;
        let behind = group.only_stream().filter(|only| !only.has_room()).cloned();
        if has_ended {
            state.remove(number);
        } else if behind.is_some() {
            state.close(number);
        } else {
            state.settle(number, next == revision + 1);
        }
        self.count(state);
        behind
    }

    /// Closes a group's streams if `why` returns a status.
    fn end(&self, number: u64, why: impl FnOnce(&GroupKey) -> Option<Status>) {
        let state = &mut *self.state.lock();
        if let Some(group) = state.groups.get(&number)
            && let Some(status) = why(&group.source.subject)
        {
            (group.watchers.values()).for_each(|watcher| watcher.outbox.end(status.clone()));
            state.remove(number);
            self.count(state);
        }
    }

    fn count(&self, state: &State) {
        (self.joined_watchers).set((state.group_of.len() - state.groups.len()) as f64);
    }
}

impl State {
    /// Merges a group into the joinable group with the same key, if the joinable group can deliver every event that
    /// this group still needs. Otherwise, updates whether other groups may join this one.
    fn settle(&mut self, number: u64, is_up_to_date: bool) {
        let Some(group) = self.groups.get(&number) else {
            return;
        };
        match self.current.get(&group.source.subject).copied() {
            None if is_up_to_date => _ = self.current.insert(group.source.subject.clone(), number),
            Some(own) if own == number && !is_up_to_date => self.close(number),
            Some(other) if other != number && self.groups[&other].next <= group.next => {
                self.join(number, other);
            }
            _ => {}
        }
    }

    fn join(&mut self, number: u64, other: u64) {
        let Some((group, joined)) = self.groups.remove(&number).zip(self.groups.get_mut(&other))
        else {
            return;
        };
        for (watcher_number, mut watcher) in group.watchers {
            watcher.first = watcher.first.max(group.next);
            if watcher.wants_report {
                joined.wants_report.notify_one();
            }
            joined.watchers.insert(watcher_number, watcher);
            self.group_of.insert(watcher_number, other);
        }
    }

    /// Stops other groups from joining this one.
    fn close(&mut self, number: u64) {
        if let Some(group) = self.groups.get(&number)
            && self.current.get(&group.source.subject) == Some(&number)
        {
            self.current.remove(&group.source.subject);
        }
    }

    fn remove(&mut self, number: u64) {
        self.close(number);
        let Some(group) = self.groups.remove(&number) else {
            return;
        };
        for watcher in group.watchers.keys() {
            self.group_of.remove(watcher);
        }
    }

    fn group_of(&mut self, watcher: u64) -> Option<(u64, &mut Group)> {
        let number = *self.group_of.get(&watcher)?;
        Some((number, self.groups.get_mut(&number)?))
    }
}

impl Group {
    /// Returns the watchers' outbox if they all belong to the same stream.
    fn only_stream(&self) -> Option<&Arc<Outbox>> {
        let mut outboxes = self.watchers.values().map(|watcher| &watcher.outbox);
        let first = outboxes.next()?;
        outboxes.all(|it| Arc::ptr_eq(it, first)).then_some(first)
    }

    fn deliver(&mut self, response: WatchResponse) {
        let in_fragments = self.source.subject.in_fragments;
        let revisions = || {
            response
                .events
                .iter()
                .flat_map(|event| &event.kv)
                .map(|kv| kv.mod_revision)
        };
        let oldest = revisions().next();
        let revision = response.header.unwrap_or_default().revision;
        let is_report = response.watch_id == ALL_WATCHERS;
        let whole = encode(response.clone(), in_fragments);
        for watcher in self.watchers.values_mut() {
            let mut id = watcher.id;
            let own;
            let parts = match oldest {
                // The revision that the group needed was compacted, but the one that this watcher needs was not. Close
                // the stream, so that the client retries from its own revision.
                _ if (1..=watcher.first).contains(&response.compact_revision) => {
                    let text = "a watch that this one had joined is compacted";
                    watcher.outbox.end(Status::unavailable(text));
                    continue;
                }
                _ if response.canceled => &whole,
                Some(oldest) if oldest >= watcher.first => &whole,
                Some(_) => {
                    let mut rest = response.clone();
                    rest.events
                        .drain(..revisions().take_while(|at| *at < watcher.first).count());
                    if rest.events.is_empty() {
                        continue;
                    }
                    own = encode(rest, in_fragments);
                    &own
                }
                // A progress notification must not move a client to an earlier revision.
                None if revision + 1 < watcher.first => continue,
                None if !is_report => &whole,
                None if std::mem::take(&mut watcher.wants_report) => {
                    // Send a stream-wide notification only if this is the stream's only watcher, because other watchers
                    // may be at different revisions.
                    if watcher.outbox.watchers.load(SeqCst) == 1 {
                        id = ALL_WATCHERS;
                    }
                    &whole
                }
                None => continue,
            };
            watcher.outbox.push(id, parts);
        }
    }
}

/// Encodes a response, splitting it into fragments if it is large and the client accepts them.
fn encode(mut response: WatchResponse, in_fragments: bool) -> Vec<Arc<Encoded>> {
    let mut parts = Vec::new();
    if in_fragments && response.encoded_len() > FRAGMENT_BYTES {
        let mut bytes = 0;
        for event in std::mem::take(&mut response.events) {
            bytes += event.encoded_len();
            if bytes > FRAGMENT_BYTES && !response.events.is_empty() {
                let events = std::mem::take(&mut response.events);
                parts.push(Encoded::new(WatchResponse {
                    events,
                    fragment: true,
                    ..response.clone()
                }));
                bytes = event.encoded_len();
            }
            response.events.push(event);
        }
    }
    parts.push(Encoded::new(response));
    parts
}

impl Subscription {
    /// Requests a progress notification for this watcher.
    pub(super) fn report_progress(&self) {
        if let Some((_, group)) = self.hub.state.lock().group_of(self.number)
            && let Some(watcher) = group.watchers.get_mut(&self.number)
        {
            watcher.wants_report = true;
            group.wants_report.notify_one();
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let state = &mut *self.hub.state.lock();
        let Some((number, group)) = state.group_of(self.number) else {
            return;
        };
        group.watchers.remove(&self.number);
        if group.watchers.is_empty() {
            state.remove(number);
        }
        state.group_of.remove(&self.number);
        self.hub.count(state);
    }
}

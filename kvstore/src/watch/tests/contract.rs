//! Property test of the watch guarantees: until it is canceled, each watcher receives every event for its keys exactly
//! once, in order, and in complete revisions.

use std::collections::BTreeMap;

use proptest::{prelude::*, sample::Index};
use testkit::{raftpb, request};

use super::*;
use crate::{
    mvcc::Event,
    watch::{NO_WATCHER, chunk::ChunkLimits},
};

const KEYS: u8 = 6;

/// Limits that are low enough for a few small events to reach them.
const TIGHT_LIMITS: Limits = Limits {
    queue_bytes: 900,
    total_bytes: usize::MAX,
    step: ChunkLimits {
        rows: 3,
        bytes: 600,
        revision_bytes: usize::MAX,
    },
    step_notifications: 3,
    round: ChunkLimits {
        rows: 5,
        bytes: 500,
        revision_bytes: usize::MAX,
    },
    round_watchers: 2,
    round_revisions: 4,
    locked_revisions: 3,
    batch_bytes: 300,
};

/// A revision with two puts is large, and so is a single put with its previous record.
const REVISION_BYTES: usize = size_of::<Event>() + 20;

#[derive(Clone, Debug)]
enum Step {
    Put(u8),
    Delete(u8, u8),
    /// Puts of several keys in one transaction.
    Txn(u8),
    Publish,
    Flush,
    Compact(Index),
    /// Replaces the store with a snapshot that has this many additional entries.
    Install(u8),
    Create {
        stream: usize,
        first: u8,
        last: u8,
        start: Option<Index>,
        prev_kv: bool,
    },
    Cancel(usize, Index),
    Deliver,
    CatchUp,
    Read(usize, usize),
    RequestProgress(usize),
    ReportProgress(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let key = || 0..KEYS;
    let stream = || 0..3_usize;
    prop_oneof![
        8 => key().prop_map(Step::Put),
        2 => (key(), key()).prop_map(|(first, last)| Step::Delete(first, last)),
        2 => any::<u8>().prop_map(Step::Txn),
        8 => Just(Step::Publish),
        1 => Just(Step::Flush),
        1 => any::<Index>().prop_map(Step::Compact),
        1 => (0..5_u8).prop_map(Step::Install),
        4 => (stream(), key(), key(), any::<Option<Index>>(), any::<bool>()).prop_map(
            |(stream, first, last, start, prev_kv)| Step::Create { stream, first, last, start, prev_kv }
        ),
        1 => (stream(), any::<Index>()).prop_map(|(stream, choice)| Step::Cancel(stream, choice)),
        6 => Just(Step::Deliver),
        6 => Just(Step::CatchUp),
        6 => (stream(), 0..4_usize).prop_map(|(stream, count)| Step::Read(stream, count)),
        1 => stream().prop_map(Step::RequestProgress),
        1 => stream().prop_map(Step::ReportProgress),
    ]
}

/// One change: revision, key, and the value if it was put.
type Change = (i64, u8, Option<String>);

/// The events that a watcher should receive, and those that it has received.
#[derive(Debug)]
struct WatcherModel {
    keys: (u8, u8),
    next: i64,
    prev_kv: bool,
    received: Vec<Change>,
}

impl WatcherModel {
    fn wants(&self, change: &Change) -> bool {
        change.0 >= self.next && (self.keys.0..=self.keys.1).contains(&change.1)
    }
}

#[derive(Default)]
struct Client {
    /// Create requests without a response, in order.
    pending_creates: Vec<(WatchCreateRequest, WatcherModel)>,
    watchers: BTreeMap<i64, WatcherModel>,
}

struct Simulation {
    fixture: Fixture,
    /// All entries, and the changes of each.
    entries: Vec<InternalRaftRequest>,
    history: Vec<Change>,
    live_keys: BTreeMap<u8, String>,
    revision: i64,
    compacted: i64,
    installs: usize,
    streams: Vec<WatchStream>,
    clients: Vec<Client>,
}

fn key_name(key: u8) -> String {
    char::from(b'a' + key).into()
}

impl Simulation {
    fn new(has_large_revisions: bool) -> Simulation {
        let fixture = Fixture::new();
        fixture.set_limits(TIGHT_LIMITS);
        if has_large_revisions {
            fixture.hub.stream_revisions_above(REVISION_BYTES);
        }
        Simulation {
            streams: (0..3).map(|_| fixture.hub.open()).collect(),
            clients: (0..3).map(|_| Client::default()).collect(),
            fixture,
            entries: Vec::new(),
            history: Vec::new(),
            live_keys: BTreeMap::new(),
            revision: 1,
            compacted: -1,
            installs: 0,
        }
    }

    /// Adds an entry to the log and to the model.
    fn append_entry(&mut self, entry: InternalRaftRequest, changes: Vec<(u8, bool)>) {
        self.entries.push(entry);
        self.revision += i64::from(!changes.is_empty());
        for (key, is_put) in changes {
            let value = is_put.then(|| self.revision.to_string());
            match &value {
                Some(value) => drop(self.live_keys.insert(key, value.clone())),
                None => drop(self.live_keys.remove(&key)),
            }
            self.history.push((self.revision, key, value));
        }
    }

    fn append_put(&mut self, key: u8) {
        let value = (self.revision + 1).to_string();
        self.append_entry(put(&key_name(key), &value), vec![(key, true)]);
    }

    fn apply_log(&mut self) {
        while let Some(entry) = self.entries.get(self.fixture.index as usize) {
            self.fixture.apply(&entry.clone());
        }
    }

    fn run_step(&mut self, step: Step) {
        match step {
            Step::Put(key) => self.append_put(key),
            Step::Delete(first, last) => {
                let deleted = self
                    .live_keys
                    .range(first..last.max(first))
                    .map(|(key, _)| (*key, false));
                let deleted = deleted.collect();
                self.append_entry(delete(&key_name(first), &key_name(last)), deleted);
            }
            Step::Txn(key_mask) => {
                let keys: Vec<u8> = (0..KEYS).filter(|key| key_mask >> key & 1 == 1).collect();
                let value = (self.revision + 1).to_string();
                let puts = keys
                    .iter()
                    .rev()
                    .map(|key| Request::RequestPut(request::put(key_name(*key), &value)));
                let changes = keys.iter().rev().map(|key| (*key, true)).collect();
                self.append_entry(txn(puts.collect()), changes);
            }
            Step::Publish => self.fixture.store.publish().unwrap(),
            Step::Flush => self.fixture.store.flush().unwrap(),
            Step::Compact(choice) => {
                let revision = 1 + choice.index(self.revision as usize) as i64;
                if revision > self.compacted {
                    self.compacted = revision;
                    self.append_entry(compaction(revision), Vec::new());
                }
            }
            Step::Install(extra_entries) => {
                (0..extra_entries).for_each(|key| self.append_put(key));
                self.install();
            }
            Step::Create {
                stream,
                first,
                last,
                start,
                prev_kv,
            } => {
                let start = start.map_or(0, |choice| {
                    1 + choice.index(self.revision as usize + 3) as i64
                });
                let range_end = if last < first {
                    String::new()
                } else {
                    key_name(last + 1)
                };
                let request = WatchCreateRequest {
                    prev_kv,
                    ..watch(key_name(first), range_end, start)
                };
                let expected = WatcherModel {
                    keys: (first, last.max(first)),
                    next: start,
                    prev_kv,
                    received: Vec::new(),
                };
                self.clients[stream]
                    .pending_creates
                    .push((request.clone(), expected));
                self.streams[stream].create(request, |_, _| Ok(()));
            }
            Step::Cancel(stream, choice) => {
                let ids: Vec<i64> = self.clients[stream].watchers.keys().copied().collect();
                if !ids.is_empty() {
                    self.streams[stream].cancel(*choice.get(&ids));
                }
            }
            Step::Deliver => drop(self.fixture.hub.deliver().unwrap()),
            Step::CatchUp => drop(self.fixture.hub.catch_up().unwrap()),
            Step::Read(stream, count) => {
                for _ in 0..count {
                    let Some(notification) = self.streams[stream].try_next() else {
                        return;
                    };
                    for notification in split_by_watcher(notification) {
                        self.receive(stream, &notification);
                    }
                }
            }
            Step::RequestProgress(stream) => self.streams[stream].request_progress(),
            Step::ReportProgress(stream) => self.streams[stream].report_progress(),
        }
        self.apply_log();
    }

    fn install(&mut self) {
        let mut leader = Fixture::new();
        for entry in &self.entries {
            leader.apply(entry);
        }
        // Two stores must not write to one backend.
        leader.store.close().unwrap();
        if leader.index > self.fixture.index {
            let metadata = raftpb::metadata(leader.index, 1, None);
            let install_result = self
                .fixture
                .store
                .install_on(leader.backend.clone(), &metadata);
            install_result.unwrap();
            self.fixture.index = leader.index;
            self.installs += 1;
        }
    }

    fn receive(&mut self, stream: usize, notification: &Notification) {
        let client = &mut self.clients[stream];
        let id = notification.watch_id;
        let revision = notification.revision;
        match &notification.content {
            Content::Created => {
                let (request, mut expected) = client.pending_creates.remove(0);
                if request.start_revision == 0 {
                    expected.next = revision + 1;
                }
                assert!(client.watchers.insert(id, expected).is_none());
            }
            Content::Refused(reason) => panic!("{reason}"),
            Content::Canceled => drop(client.watchers.remove(&id)),
            Content::Compacted(compact_revision) => {
                assert_eq!(revision, 0);
                let Some(expected) = client.watchers.remove(&id) else {
                    return assert!(self.installs > 1);
                };
                assert!(expected.next < *compact_revision && *compact_revision <= self.compacted);
            }
            Content::Progress => {
                let is_for_all = id == NO_WATCHER;
                let notified_watchers = client
                    .watchers
                    .iter()
                    .filter(|(other, _)| is_for_all || **other == id);
                for (id, expected) in notified_watchers {
                    let pending = self
                        .history
                        .iter()
                        .filter(|change| change.0 <= revision && expected.wants(change));
                    assert_eq!(
                        pending.count(),
                        0,
                        "{id} was told {revision} too early: {expected:?}"
                    );
                }
            }
            Content::Events { .. } | Content::LargeRevision(_) => {
                // A real stream would end at an error. Here, only the watcher does.
                let Some(expected) = client.watchers.get_mut(&id) else {
                    return assert!(self.installs > 1);
                };
                match responses(notification, usize::MAX) {
                    Ok(responses) => {
                        receive_events(&self.history, self.compacted, expected, &responses[0])
                    }
                    Err(error) => {
                        // The first keyspace is released when a second snapshot arrives.
                        assert!(
                            error == ApplyError::Compacted && self.installs > 1,
                            "{error}"
                        );
                        client.watchers.remove(&id);
                    }
                }
            }
        }
    }

    /// Lets all watchers receive their remaining events, and checks that none is missing.
    fn finish(mut self) {
        self.fixture.store.publish().unwrap();
        loop {
            self.fixture.deliver_all();
            let mut is_idle = true;
            for stream in 0..self.streams.len() {
                for notification in drain(&self.streams[stream]) {
                    self.receive(stream, &notification);
                    is_idle = false;
                }
            }
            if is_idle {
                break;
            }
        }
        for expected in self
            .clients
            .iter()
            .flat_map(|client| client.watchers.values())
        {
            let missing = self.history.iter().filter(|change| expected.wants(change));
            assert_eq!(missing.count(), 0, "{expected:?} of {:?}", self.history);
        }
        let registry = self.fixture.hub.inner.registry.lock();
        assert_eq!(registry.unsynced_count, 0);
        assert!(self.streams.iter().all(|stream| stream.queue.bytes() == 0));
    }
}

/// Checks that the events are the next ones for the watcher and end on a revision boundary.
fn receive_events(
    history: &[Change],
    compacted: i64,
    expected: &mut WatcherModel,
    response: &WatchResponse,
) {
    let last = response
        .events
        .last()
        .unwrap()
        .kv
        .as_ref()
        .unwrap()
        .mod_revision;
    assert_eq!(response.header.unwrap().revision, last);
    let pending = history
        .iter()
        .filter(|change| change.0 <= last && expected.wants(change));
    let pending: Vec<Change> = pending.cloned().collect();
    let mut actual = Vec::new();
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let is_put = event.r#type == EventType::Put as i32;
        let value = is_put.then(|| String::from_utf8(kv.value.to_vec()).unwrap());
        let key = kv.key[0] - b'a';
        actual.push((kv.mod_revision, key, value));
        let before = history
            .iter()
            .rfind(|change| change.0 < kv.mod_revision && change.1 == key);
        let before = before.and_then(|(_, _, value)| value.as_deref());
        let previous = event
            .prev_kv
            .as_ref()
            .map(|kv| std::str::from_utf8(&kv.value).unwrap());
        if previous.is_some() || (expected.prev_kv && kv.mod_revision > compacted) {
            assert_eq!(previous, before, "before {kv:?}");
        }
        assert!(expected.prev_kv || previous.is_none());
    }
    assert_eq!(actual, pending, "{expected:?}");
    expected.next = last + 1;
    expected.received.extend(actual);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn every_watcher_sees_every_event_once_and_in_order(
        steps in proptest::collection::vec(step(), 1..150),
        has_large_revisions in proptest::bool::weighted(0.5),
    ) {
        let mut simulation = Simulation::new(has_large_revisions);
        for step in steps {
            simulation.run_step(step);
        }
        simulation.finish();
    }
}

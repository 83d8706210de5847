//! The contract of watches, tested with random steps: every watcher sees every event of its keys once, in order, and in
//! whole revisions, until it is canceled.

use std::collections::BTreeMap;

use proptest::{prelude::*, sample::Index};
use testkit::{raftpb, request};

use super::*;
use crate::{
    mvcc::Event,
    watch::{NO_WATCHER, piece::PieceLimits},
};

const KEYS: u8 = 6;

/// Limits that a few small events reach.
const TIGHT: Limits = Limits {
    queue_bytes: 900,
    total_bytes: usize::MAX,
    ordinary_bytes: usize::MAX,
    step: PieceLimits {
        rows: 3,
        bytes: 600,
        revision_bytes: usize::MAX,
    },
    step_notifications: 3,
    round: PieceLimits {
        rows: 5,
        bytes: 500,
        revision_bytes: usize::MAX,
    },
    round_watchers: 2,
    round_revisions: 4,
    locked_revisions: 3,
    batch_bytes: 300,
};

/// A limit for one revision that three events never exceed, but four puts do.
const REVISION_BYTES: usize = 3 * (size_of::<Event>() + 40);

#[derive(Clone, Debug)]
enum Step {
    Put(u8),
    Delete(u8, u8),
    /// Puts of several keys in one transaction.
    Txn(u8),
    Publish,
    Flush,
    Compact(Index),
    /// Replaces the store by a snapshot with this many additional entries.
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
    AskProgress(usize),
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
        1 => (stream(), any::<Index>()).prop_map(|(stream, which)| Step::Cancel(stream, which)),
        6 => Just(Step::Deliver),
        6 => Just(Step::CatchUp),
        6 => (stream(), 0..4_usize).prop_map(|(stream, count)| Step::Read(stream, count)),
        1 => stream().prop_map(Step::AskProgress),
        1 => stream().prop_map(Step::ReportProgress),
    ]
}

/// One change: revision, key, and the value if it was put.
type Change = (i64, u8, Option<String>);

/// What a watcher should see, and what it has seen.
#[derive(Debug)]
struct Expected {
    keys: (u8, u8),
    next: i64,
    prev_kv: bool,
    seen: Vec<Change>,
}

impl Expected {
    fn wants(&self, change: &Change) -> bool {
        change.0 >= self.next && (self.keys.0..=self.keys.1).contains(&change.1)
    }
}

#[derive(Default)]
struct Client {
    /// Create requests without a response, in order.
    created: Vec<(WatchCreateRequest, Expected)>,
    watchers: BTreeMap<i64, Expected>,
}

struct Run {
    watched: Watched,
    /// All entries, and the changes of each.
    entries: Vec<InternalRaftRequest>,
    history: Vec<Change>,
    alive: BTreeMap<u8, String>,
    revision: i64,
    compacted: i64,
    limits_revisions: bool,
    streams: Vec<WatchStream>,
    clients: Vec<Client>,
}

fn name(key: u8) -> String {
    char::from(b'a' + key).into()
}

impl Run {
    fn new(limits_revisions: bool) -> Run {
        let watched = Watched::new();
        watched.limit(TIGHT);
        if limits_revisions {
            watched.hub.limit_revisions(REVISION_BYTES);
            // Revisions with two events are large, so watchers also have to wait for each other.
            watched.hub.inner.registry.lock().limits.ordinary_bytes = REVISION_BYTES / 3;
        }
        Run {
            streams: (0..3).map(|_| watched.hub.open()).collect(),
            clients: (0..3).map(|_| Client::default()).collect(),
            watched,
            entries: Vec::new(),
            history: Vec::new(),
            alive: BTreeMap::new(),
            revision: 1,
            compacted: -1,
            limits_revisions,
        }
    }

    /// Adds an entry to the log and to the model.
    fn log(&mut self, entry: InternalRaftRequest, changes: Vec<(u8, bool)>) {
        self.entries.push(entry);
        self.revision += i64::from(!changes.is_empty());
        for (key, put) in changes {
            let value = put.then(|| self.revision.to_string());
            match &value {
                Some(value) => drop(self.alive.insert(key, value.clone())),
                None => drop(self.alive.remove(&key)),
            }
            self.history.push((self.revision, key, value));
        }
    }

    fn log_put(&mut self, key: u8) {
        let value = (self.revision + 1).to_string();
        self.log(put(&name(key), &value), vec![(key, true)]);
    }

    fn apply_log(&mut self) {
        while let Some(entry) = self.entries.get(self.watched.index as usize) {
            self.watched.apply(&entry.clone());
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Put(key) => self.log_put(key),
            Step::Delete(first, last) => {
                let gone = self
                    .alive
                    .range(first..last.max(first))
                    .map(|(key, _)| (*key, false));
                let gone = gone.collect();
                self.log(delete(&name(first), &name(last)), gone);
            }
            Step::Txn(set) => {
                let keys: Vec<u8> = (0..KEYS).filter(|key| set >> key & 1 == 1).collect();
                let value = (self.revision + 1).to_string();
                let puts = keys
                    .iter()
                    .rev()
                    .map(|key| Request::RequestPut(request::put(name(*key), &value)));
                let changes = keys.iter().rev().map(|key| (*key, true)).collect();
                self.log(txn(puts.collect()), changes);
            }
            Step::Publish => self.watched.store.publish().unwrap(),
            Step::Flush => self.watched.store.flush().unwrap(),
            Step::Compact(at) => {
                let at = 1 + at.index(self.revision as usize) as i64;
                if at > self.compacted {
                    self.compacted = at;
                    self.log(compaction(at), Vec::new());
                }
            }
            Step::Install(more) => {
                (0..more).for_each(|key| self.log_put(key));
                self.install();
            }
            Step::Create {
                stream,
                first,
                last,
                start,
                prev_kv,
            } => {
                let start = start.map_or(0, |at| 1 + at.index(self.revision as usize + 3) as i64);
                let request = WatchCreateRequest {
                    prev_kv,
                    ..watch(name(first), name(last.max(first) + 1), start)
                };
                let expected = Expected {
                    keys: (first, last.max(first)),
                    next: start,
                    prev_kv,
                    seen: Vec::new(),
                };
                self.clients[stream]
                    .created
                    .push((request.clone(), expected));
                self.streams[stream].create(request, |_, _| Ok(()));
            }
            Step::Cancel(stream, which) => {
                let ids: Vec<i64> = self.clients[stream].watchers.keys().copied().collect();
                if !ids.is_empty() {
                    self.streams[stream].cancel(*which.get(&ids));
                }
            }
            Step::Deliver => drop(self.watched.hub.deliver().unwrap()),
            Step::CatchUp => drop(self.watched.hub.catch_up().unwrap()),
            Step::Read(stream, count) => {
                for _ in 0..count {
                    let Some(notification) = self.streams[stream].try_next() else {
                        return;
                    };
                    for notification in each(notification) {
                        self.receive(stream, &notification);
                    }
                }
            }
            Step::AskProgress(stream) => self.streams[stream].request_progress(),
            Step::ReportProgress(stream) => self.streams[stream].report_progress(),
        }
        self.apply_log();
    }

    fn install(&mut self) {
        let mut leader = Watched::new();
        for entry in &self.entries {
            leader.apply(entry);
        }
        // Two stores must not write to one backend.
        leader.store.close().unwrap();
        if leader.index > self.watched.index {
            let metadata = raftpb::metadata(leader.index, 1, None);
            let installed = self
                .watched
                .store
                .install_on(leader.backend.clone(), &metadata);
            installed.unwrap();
            self.watched.index = leader.index;
        }
    }

    fn receive(&mut self, stream: usize, notification: &Notification) {
        let client = &mut self.clients[stream];
        let id = notification.watch_id;
        let revision = notification.revision;
        match &notification.content {
            Content::Created => {
                let (request, mut expected) = client.created.remove(0);
                if request.start_revision == 0 {
                    expected.next = revision + 1;
                }
                assert!(client.watchers.insert(id, expected).is_none());
            }
            Content::Refused(reason) => panic!("{reason}"),
            Content::Canceled => drop(client.watchers.remove(&id)),
            Content::Compacted(at) => {
                assert_eq!(revision, 0);
                let expected = client.watchers.remove(&id).unwrap();
                let changes = self.history.iter().filter(|change| change.0 == at - 1);
                let was_oversized = self.limits_revisions
                    && changes.count() > 3
                    && self
                        .history
                        .iter()
                        .find(|change| expected.wants(change))
                        .is_some_and(|due| due.0 == at - 1);
                assert!(expected.next < *at && (*at <= self.compacted || was_oversized));
            }
            Content::Progress => {
                let all = id == NO_WATCHER;
                let informed = client
                    .watchers
                    .iter()
                    .filter(|(other, _)| all || **other == id);
                for (id, expected) in informed {
                    let due = self
                        .history
                        .iter()
                        .filter(|change| change.0 <= revision && expected.wants(change));
                    assert_eq!(
                        due.count(),
                        0,
                        "{id} was told {revision} too early: {expected:?}"
                    );
                }
            }
            Content::Events { .. } => {
                let expected = client.watchers.get_mut(&id).unwrap();
                receive_events(&self.history, self.compacted, expected, notification);
            }
        }
    }

    /// Lets all watchers read everything and checks that nothing is missing.
    fn finish(mut self) {
        self.watched.store.publish().unwrap();
        loop {
            self.watched.settle();
            let mut idle = true;
            for stream in 0..self.streams.len() {
                for notification in taken(&self.streams[stream]) {
                    self.receive(stream, &notification);
                    idle = false;
                }
            }
            if idle {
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
        let registry = self.watched.hub.inner.registry.lock();
        assert_eq!(registry.unsynced, 0);
        assert!(self.streams.iter().all(|stream| stream.queue.bytes() == 0));
    }
}

/// Checks that the events are the next ones for the watcher and end with a whole revision.
fn receive_events(
    history: &[Change],
    compacted: i64,
    expected: &mut Expected,
    notification: &Notification,
) {
    let header = ResponseHeader::default();
    let messages = notification.messages(&header, usize::MAX);
    let response = messages.iter().next().unwrap().to_pb();
    let last = response
        .events
        .last()
        .unwrap()
        .kv
        .as_ref()
        .unwrap()
        .mod_revision;
    assert_eq!(notification.revision, last);
    let due = history
        .iter()
        .filter(|change| change.0 <= last && expected.wants(change));
    let due: Vec<Change> = due.cloned().collect();
    let mut got = Vec::new();
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let put = event.r#type == EventType::Put as i32;
        let value = put.then(|| String::from_utf8(kv.value.to_vec()).unwrap());
        let key = kv.key[0] - b'a';
        got.push((kv.mod_revision, key, value));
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
    assert_eq!(got, due, "{expected:?}");
    expected.next = last + 1;
    expected.seen.extend(got);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn every_watcher_sees_every_event_once_and_in_order(
        steps in proptest::collection::vec(step(), 1..150),
        limits_revisions in proptest::bool::weighted(0.3),
    ) {
        let mut run = Run::new(limits_revisions);
        for step in steps {
            run.take(step);
        }
        run.finish();
    }
}

//! Watchers that have no part in an oversized revision, or that wait for memory that other streams hold.

use std::{
    pin::pin,
    task::{Context, Waker},
};

use proptest::prelude::*;

use super::*;
use crate::{pb::etcdserverpb::watch_create_request::FilterType, watch::registry::SyncState};

const VALUE_BYTES: usize = 10_000;
/// Limits in units of one deleted value. Half a value is added for the events' overhead.
const ORDINARY_KEYS: usize = 2;
const LIMIT_KEYS: usize = 10;
const LIMIT: usize = LIMIT_KEYS * VALUE_BYTES + VALUE_BYTES / 2;

/// Returns a store that has this many keys under each prefix.
fn filled(prefixes: &[(impl AsRef<str>, usize)]) -> Watched {
    let mut watched = Watched::new();
    let mut limits = Limits::default();
    limits.limit_revisions(LIMIT);
    limits.ordinary_bytes = ORDINARY_KEYS * VALUE_BYTES + VALUE_BYTES / 2;
    // Chunks end after one revision, so that the limit applies to all of their events.
    limits.step.rows = 1;
    limits.round.rows = 1;
    watched.limit(limits);
    let value = "v".repeat(VALUE_BYTES);
    for (prefix, count) in prefixes {
        for at in 0..*count {
            watched.put(&format!("{}/{at}", prefix.as_ref()), &value);
        }
    }
    watched
}

fn with_values(prefix: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        prev_kv: true,
        ..watch(format!("{prefix}/"), format!("{prefix}0"), 0)
    }
}

fn without_deletes(prefix: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        filters: vec![FilterType::Nodelete as i32],
        ..with_values(prefix)
    }
}

fn open(watched: &Watched, request: WatchCreateRequest) -> WatchStream {
    let stream = watched.watch(request);
    assert!(matches!(
        stream.try_next().unwrap().content,
        Content::Created
    ));
    stream
}

fn delete_prefix(watched: &mut Watched, prefix: &str) -> i64 {
    watched.delete(&format!("{prefix}/"), &format!("{prefix}0"))
}

fn sync_state(stream: &WatchStream) -> Option<SyncState> {
    let registry = stream.hub.registry.lock();
    let key = *registry.streams[stream.key as usize].watchers.get(&0)?;
    Some(registry.watchers[key as usize].sync_state)
}

fn event_count(watched: &Watched, stream: &WatchStream) -> usize {
    watched.settle();
    taken(stream).iter().map(Notification::event_count).sum()
}

/// Returns whether the catch-up task has been signaled, and resets the signal.
fn is_signaled(watched: &Watched) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    pin!(watched.hub.behind()).poll(&mut context).is_ready()
}

#[test]
fn a_compaction_right_after_an_oversized_delete_spares_watchers_without_events_in_it() {
    let mut watched = filled(&[("a", 11)]);
    let own = open(&watched, with_values("a"));
    let spared = [with_values("b"), without_deletes("a")].map(|request| open(&watched, request));
    delete_prefix(&mut watched, "a");
    watched.put("a/new", "v");
    let revision = watched.put("b/new", "v");
    watched.compact(revision);

    assert_eq!(watched.sent(&own), [format!("0@0 compacted {revision}")]);
    for stream in &spared {
        assert_eq!(event_count(&watched, stream), 1);
    }
}

#[test]
fn a_watcher_that_filters_out_an_oversized_delete_catches_up_past_it() {
    let mut watched = filled(&[("a", 0)]);
    // These exceed the limit even without their previous values.
    let puts = (0..2000).map(|at| Request::RequestPut(request::put(format!("a/{at}"), "v")));
    watched.run(txn(puts.collect()));
    let start_revision = delete_prefix(&mut watched, "a");
    watched.put("a/new", "v");
    let [all, puts] = [with_values("a"), without_deletes("a")].map(|request| {
        let request = WatchCreateRequest {
            start_revision,
            ..request
        };
        open(&watched, request)
    });
    assert_eq!(event_count(&watched, &puts), 1);
    assert_eq!(sync_state(&all), None);
}

#[test]
fn a_healthy_watcher_gets_its_events_once_the_frozen_stream_is_ended() {
    let mut watched = filled(&[("a", 8), ("b", 3), ("c", 2)]);
    let [frozen, healthy, ordinary] =
        ["a", "b", "c"].map(|prefix| open(&watched, with_values(prefix)));
    delete_prefix(&mut watched, "a");
    watched.settle();
    let being_sent = frozen.try_next();
    assert!(!frozen.blocks_others());

    delete_prefix(&mut watched, "b");
    delete_prefix(&mut watched, "c");
    watched.settle();
    assert!(frozen.blocks_others() && !ordinary.blocks_others());
    assert_eq!(event_count(&watched, &ordinary), 2);
    assert_eq!(event_count(&watched, &healthy), 0);

    drop(frozen);
    is_signaled(&watched);
    drop(being_sent);
    assert!(is_signaled(&watched));
    assert_eq!(event_count(&watched, &healthy), 3);
}

/// Makes a watcher wait for a slow client, and lets another client receive three keys this many times.
fn overtaken(times: usize) -> (Watched, [WatchStream; 3]) {
    let mut prefixes = vec![("slow".to_owned(), 3), ("waiting".to_owned(), 9)];
    prefixes.extend((0..=times).map(|number| (format!("busy/{number}"), 3)));
    let mut watched = filled(&prefixes);
    let streams = ["slow", "waiting", "busy"].map(|prefix| open(&watched, with_values(prefix)));
    for prefix in ["slow", "waiting"] {
        delete_prefix(&mut watched, prefix);
        watched.settle();
    }
    for number in 0..times {
        delete_prefix(&mut watched, &format!("busy/{number}"));
        assert_eq!(event_count(&watched, &streams[2]), 3);
    }
    (watched, streams)
}

#[test]
fn revisions_that_fit_overtake_a_waiting_watcher_up_to_the_size_of_the_limit() {
    let (mut watched, [slow, waiting, busy]) = overtaken(4);
    delete_prefix(&mut watched, "busy/4");
    assert_eq!(event_count(&watched, &busy), 0);

    assert_eq!(event_count(&watched, &slow), 3);
    assert_eq!(event_count(&watched, &waiting), 9);
    assert_eq!(event_count(&watched, &busy), 3);
}

#[test]
fn a_watcher_stops_waiting_when_the_one_before_it_is_closed() {
    let (mut watched, [_slow, waiting, busy]) = overtaken(4);
    delete_prefix(&mut watched, "busy/4");
    assert_eq!(event_count(&watched, &busy), 0);

    is_signaled(&watched);
    drop(waiting);
    assert!(is_signaled(&watched));
    assert_eq!(event_count(&watched, &busy), 3);
}

#[test]
fn small_shares_of_a_large_revision_count_against_the_limit() {
    let shares: Vec<_> = (0..8).map(|number| (format!("a/{number}"), 1)).collect();
    let mut watched = filled(&[&shares[..], &[("b".to_owned(), 3)]].concat());
    let frozen: Vec<_> = shares
        .iter()
        .map(|(prefix, _)| open(&watched, with_values(prefix)))
        .collect();
    let waiting = open(&watched, with_values("b"));
    delete_prefix(&mut watched, "a");
    watched.settle();
    delete_prefix(&mut watched, "b");
    assert_eq!(event_count(&watched, &waiting), 0);
    assert!(frozen.iter().all(WatchStream::blocks_others));
}

#[test]
fn a_compaction_ends_the_wait() {
    let mut watched = filled(&[("a", 8), ("b", 3)]);
    let [slow, waiting] = ["a", "b"].map(|prefix| open(&watched, with_values(prefix)));
    delete_prefix(&mut watched, "a");
    delete_prefix(&mut watched, "b");
    watched.settle();
    assert!(slow.blocks_others());
    let revision = watched.put("other", "v");
    watched.compact(revision);
    assert_eq!(
        watched.sent(&waiting),
        [format!("0@0 compacted {revision}")]
    );
    assert!(!slow.blocks_others());
}

#[test]
fn a_large_revision_does_not_shorten_the_queues_of_other_streams() {
    let mut watched = filled(&[("a", 8)]);
    watched.hub.limit_queues(7 * VALUE_BYTES);
    let [_frozen, healthy] = ["a", "b"].map(|prefix| open(&watched, with_values(prefix)));
    delete_prefix(&mut watched, "a");
    for at in 0..5 {
        watched.put(&format!("b/{at}"), &"v".repeat(VALUE_BYTES));
        watched.settle();
    }
    assert_eq!(sync_state(&healthy), Some(SyncState::Synced));
}

#[derive(Clone, Debug)]
enum Step {
    /// Deletes this many keys under a prefix.
    Delete(usize, usize),
    Deliver,
    CatchUp,
    /// A client finishes the notification that it is receiving and starts on the next.
    Read(usize),
    Compact,
}

const PREFIXES: usize = 3;
/// Each prefix has two watchers that want its deletes, followed by one that filters them out.
const CLIENTS: usize = 3 * PREFIXES;

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..PREFIXES, 1..LIMIT_KEYS + 3).prop_map(|(prefix, keys)| Step::Delete(prefix, keys)),
        4 => Just(Step::Deliver),
        6 => Just(Step::CatchUp),
        8 => (0..2 * PREFIXES).prop_map(Step::Read),
        1 => Just(Step::Compact),
    ]
}

struct Client {
    stream: WatchStream,
    being_sent: Option<Notification>,
    /// The revision and size of each delete that the client has yet to receive.
    due: Vec<(i64, usize)>,
    was_synced: bool,
    is_canceled: bool,
}

impl Client {
    /// Returns whether there was a notification.
    fn read(&mut self, compactions: &[i64]) -> bool {
        self.being_sent = self.stream.try_next();
        match self.being_sent.as_ref().map(|sent| &sent.content) {
            None => return false,
            Some(Content::Events { batch, .. }) => {
                for events in batch
                    .events()
                    .chunk_by(|a, b| a.revision().main == b.revision().main)
                {
                    assert_eq!(
                        (events[0].revision().main, events.len()),
                        self.due.remove(0)
                    );
                }
            }
            Some(Content::Compacted(at)) => {
                let is_oversized = self
                    .due
                    .first()
                    .is_some_and(|&(revision, keys)| revision + 1 == *at && keys > LIMIT_KEYS);
                assert!(
                    is_oversized || compactions.contains(at),
                    "{at}: {:?}",
                    self.due
                );
                self.is_canceled = true;
            }
            Some(other) => panic!("{other:?}"),
        }
        true
    }
}

fn explore(steps: &[Step]) {
    let name = |prefix: usize, number: usize| format!("{prefix}/{number}");
    let deletes = steps
        .iter()
        .enumerate()
        .filter_map(|(number, step)| match step {
            Step::Delete(prefix, keys) => Some((name(*prefix, number), *keys)),
            _ => None,
        });
    let mut watched = filled(&deletes.collect::<Vec<_>>());
    let client = |at: usize| {
        let request = if at < 2 * PREFIXES {
            with_values
        } else {
            without_deletes
        };
        Client {
            stream: open(&watched, request(&(at % PREFIXES).to_string())),
            being_sent: None,
            due: Vec::new(),
            was_synced: true,
            is_canceled: false,
        }
    };
    let mut clients: Vec<_> = (0..CLIENTS).map(client).collect();
    let mut compactions = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        match *step {
            Step::Delete(prefix, keys) => {
                let revision = delete_prefix(&mut watched, &name(prefix, number));
                clients[prefix].due.push((revision, keys));
                clients[prefix + PREFIXES].due.push((revision, keys));
            }
            Step::Deliver => drop(watched.hub.deliver().unwrap()),
            Step::CatchUp => drop(watched.hub.catch_up().unwrap()),
            Step::Read(at) => drop(clients[at].read(&compactions)),
            Step::Compact => {
                let revision = watched.put("other", "v");
                watched.compact(revision);
                compactions.push(revision);
            }
        }
        for client in &mut clients {
            // Only a revision with events for a watcher can make it fall behind.
            let is_synced = sync_state(&client.stream) == Some(SyncState::Synced);
            assert!(is_synced || !client.was_synced || !client.due.is_empty());
            client.was_synced = is_synced;
        }
        let is_deferred = |client: &Client| sync_state(&client.stream) == Some(SyncState::Deferred);
        if clients.iter().any(is_deferred) {
            let is_held = clients
                .iter()
                .any(|client| client.stream.queue.holds_large_revision());
            assert!(is_held || watched.hub.catch_up().unwrap());
        }
        assert!(watched.hub.inner.registry.lock().batched_large.get() <= LIMIT);
    }
    loop {
        watched.settle();
        let mut is_idle = true;
        for client in &mut clients {
            is_idle &= client.being_sent.is_none();
            is_idle &= !client.read(&compactions);
        }
        if is_idle {
            break;
        }
    }
    assert!(
        clients
            .iter()
            .all(|client| client.is_canceled || client.due.is_empty())
    );
}

proptest! {
    #[test]
    fn only_its_own_oversized_revision_or_a_compaction_cancels_a_watcher(
        steps in proptest::collection::vec(step(), 1..80),
    ) {
        explore(&steps);
    }
}

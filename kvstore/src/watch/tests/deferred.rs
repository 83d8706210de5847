//! Tests of watchers that have no events in an oversized revision, or that wait for memory held by other streams.

use std::{
    assert_matches,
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
fn fixture_with_keys(prefixes: &[(impl AsRef<str>, usize)]) -> Fixture {
    let mut fixture = Fixture::new();
    let mut limits = Limits::default();
    limits.limit_revisions(LIMIT);
    limits.ordinary_bytes = ORDINARY_KEYS * VALUE_BYTES + VALUE_BYTES / 2;
    // Limit each chunk to a single revision, so that the revision size limit applies to all events in the chunk.
    limits.step.rows = 1;
    limits.round.rows = 1;
    fixture.set_limits(limits);
    let value = "v".repeat(VALUE_BYTES);
    for (prefix, count) in prefixes {
        for index in 0..*count {
            fixture.put(&format!("{}/{index}", prefix.as_ref()), &value);
        }
    }
    fixture
}

fn watch_with_prev_kv(prefix: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        prev_kv: true,
        ..watch(format!("{prefix}/"), format!("{prefix}0"), 0)
    }
}

fn watch_without_deletes(prefix: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        filters: vec![FilterType::Nodelete as i32],
        ..watch_with_prev_kv(prefix)
    }
}

fn open_stream(fixture: &Fixture, request: WatchCreateRequest) -> WatchStream {
    let stream = fixture.watch(request);
    assert_matches!(stream.try_next().unwrap().content, Content::Created);
    stream
}

fn delete_prefix(fixture: &mut Fixture, prefix: &str) -> i64 {
    fixture.delete(&format!("{prefix}/"), &format!("{prefix}0"))
}

fn sync_state(stream: &WatchStream) -> Option<SyncState> {
    let registry = stream.hub.registry.lock();
    let key = *registry.streams[stream.key as usize].watchers.get(&0)?;
    Some(registry.watchers[key as usize].sync_state)
}

fn event_count(fixture: &Fixture, stream: &WatchStream) -> usize {
    fixture.deliver_all();
    drain(stream).iter().map(Notification::event_count).sum()
}

/// Returns whether the catch-up task has been signaled, and resets the signal.
fn take_catch_up_signal(fixture: &Fixture) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    pin!(fixture.hub.wait_unsynced())
        .poll(&mut context)
        .is_ready()
}

#[test]
fn compaction_after_an_oversized_delete_does_not_cancel_unaffected_watchers() {
    let mut fixture = fixture_with_keys(&[("a", 11)]);
    let affected = open_stream(&fixture, watch_with_prev_kv("a"));
    let unaffected = [watch_with_prev_kv("b"), watch_without_deletes("a")]
        .map(|request| open_stream(&fixture, request));
    delete_prefix(&mut fixture, "a");
    fixture.put("a/new", "v");
    let revision = fixture.put("b/new", "v");
    fixture.compact(revision);

    assert_eq!(
        fixture.receive_all(&affected),
        [format!("0@0 compacted {revision}")]
    );
    for stream in &unaffected {
        assert_eq!(event_count(&fixture, stream), 1);
    }
}

#[test]
fn a_watcher_that_filters_out_an_oversized_delete_catches_up_past_it() {
    let mut fixture = fixture_with_keys(&[("a", 0)]);
    // These exceed the limit even without their previous values.
    let puts = (0..2000).map(|index| Request::RequestPut(request::put(format!("a/{index}"), "v")));
    fixture.apply_and_publish(txn(puts.collect()));
    let start_revision = delete_prefix(&mut fixture, "a");
    fixture.put("a/new", "v");
    let [all, puts] = [watch_with_prev_kv("a"), watch_without_deletes("a")].map(|request| {
        let request = WatchCreateRequest {
            start_revision,
            ..request
        };
        open_stream(&fixture, request)
    });
    assert_eq!(event_count(&fixture, &puts), 1);
    assert_eq!(sync_state(&all), None);
}

#[test]
fn a_deferred_watcher_gets_its_events_once_the_stalled_stream_is_dropped() {
    let mut fixture = fixture_with_keys(&[("a", 8), ("b", 3), ("c", 2)]);
    let [stalled, healthy, ordinary] =
        ["a", "b", "c"].map(|prefix| open_stream(&fixture, watch_with_prev_kv(prefix)));
    delete_prefix(&mut fixture, "a");
    fixture.deliver_all();
    let in_flight = stalled.try_next();
    assert!(!stalled.blocks_others());

    delete_prefix(&mut fixture, "b");
    delete_prefix(&mut fixture, "c");
    fixture.deliver_all();
    assert!(stalled.blocks_others() && !ordinary.blocks_others());
    assert_eq!(event_count(&fixture, &ordinary), 2);
    assert_eq!(event_count(&fixture, &healthy), 0);

    drop(stalled);
    take_catch_up_signal(&fixture);
    drop(in_flight);
    assert!(take_catch_up_signal(&fixture));
    assert_eq!(event_count(&fixture, &healthy), 3);
}

/// Makes a watcher wait for a slow client, then lets another client receive a three-key delete `times` times.
fn overtake_waiting_watcher(times: usize) -> (Fixture, [WatchStream; 3]) {
    let mut prefixes = vec![("slow".to_owned(), 3), ("waiting".to_owned(), 9)];
    prefixes.extend((0..=times).map(|number| (format!("busy/{number}"), 3)));
    let mut fixture = fixture_with_keys(&prefixes);
    let streams =
        ["slow", "waiting", "busy"].map(|prefix| open_stream(&fixture, watch_with_prev_kv(prefix)));
    for prefix in ["slow", "waiting"] {
        delete_prefix(&mut fixture, prefix);
        fixture.deliver_all();
    }
    for number in 0..times {
        delete_prefix(&mut fixture, &format!("busy/{number}"));
        assert_eq!(event_count(&fixture, &streams[2]), 3);
    }
    (fixture, streams)
}

#[test]
fn smaller_revisions_bypass_a_deferred_watcher_only_up_to_the_memory_limit() {
    let (mut fixture, [slow, waiting, busy]) = overtake_waiting_watcher(4);
    delete_prefix(&mut fixture, "busy/4");
    assert_eq!(event_count(&fixture, &busy), 0);

    assert_eq!(event_count(&fixture, &slow), 3);
    assert_eq!(event_count(&fixture, &waiting), 9);
    assert_eq!(event_count(&fixture, &busy), 3);
}

#[test]
fn a_deferred_watcher_resumes_when_the_one_ahead_of_it_is_closed() {
    let (mut fixture, [_slow, waiting, busy]) = overtake_waiting_watcher(4);
    delete_prefix(&mut fixture, "busy/4");
    assert_eq!(event_count(&fixture, &busy), 0);

    take_catch_up_signal(&fixture);
    drop(waiting);
    assert!(take_catch_up_signal(&fixture));
    assert_eq!(event_count(&fixture, &busy), 3);
}

#[test]
fn a_large_revision_split_across_watchers_counts_against_one_memory_limit() {
    let prefixes: Vec<_> = (0..8).map(|number| (format!("a/{number}"), 1)).collect();
    let mut fixture = fixture_with_keys(&[&prefixes[..], &[("b".to_owned(), 3)]].concat());
    let stalled: Vec<_> = prefixes
        .iter()
        .map(|(prefix, _)| open_stream(&fixture, watch_with_prev_kv(prefix)))
        .collect();
    let waiting = open_stream(&fixture, watch_with_prev_kv("b"));
    delete_prefix(&mut fixture, "a");
    fixture.deliver_all();
    delete_prefix(&mut fixture, "b");
    assert_eq!(event_count(&fixture, &waiting), 0);
    assert!(stalled.iter().all(WatchStream::blocks_others));
}

#[test]
fn a_compaction_cancels_a_deferred_watcher() {
    let mut fixture = fixture_with_keys(&[("a", 8), ("b", 3)]);
    let [slow, waiting] =
        ["a", "b"].map(|prefix| open_stream(&fixture, watch_with_prev_kv(prefix)));
    delete_prefix(&mut fixture, "a");
    delete_prefix(&mut fixture, "b");
    fixture.deliver_all();
    assert!(slow.blocks_others());
    let revision = fixture.put("other", "v");
    fixture.compact(revision);
    assert_eq!(
        fixture.receive_all(&waiting),
        [format!("0@0 compacted {revision}")]
    );
    assert!(!slow.blocks_others());
}

#[test]
fn a_large_revision_does_not_shorten_the_queues_of_other_streams() {
    let mut fixture = fixture_with_keys(&[("a", 8)]);
    fixture.hub.limit_queues(7 * VALUE_BYTES);
    let [_stalled, healthy] =
        ["a", "b"].map(|prefix| open_stream(&fixture, watch_with_prev_kv(prefix)));
    delete_prefix(&mut fixture, "a");
    for index in 0..5 {
        fixture.put(&format!("b/{index}"), &"v".repeat(VALUE_BYTES));
        fixture.deliver_all();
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
    in_flight: Option<Notification>,
    /// The revision and size of each delete that the client has yet to receive.
    pending: Vec<(i64, usize)>,
    was_synced: bool,
    is_canceled: bool,
}

impl Client {
    /// Returns whether there was a notification.
    fn read(&mut self, compactions: &[i64]) -> bool {
        self.in_flight = self.stream.try_next();
        match self
            .in_flight
            .as_ref()
            .map(|notification| &notification.content)
        {
            None => return false,
            Some(Content::Events { batch, .. }) => {
                for events in batch
                    .events()
                    .chunk_by(|a, b| a.revision().main == b.revision().main)
                {
                    assert_eq!(
                        (events[0].revision().main, events.len()),
                        self.pending.remove(0)
                    );
                }
            }
            Some(Content::Compacted(compact_revision)) => {
                let is_oversized = self.pending.first().is_some_and(|&(revision, keys)| {
                    revision + 1 == *compact_revision && keys > LIMIT_KEYS
                });
                assert!(
                    is_oversized || compactions.contains(compact_revision),
                    "{compact_revision}: {:?}",
                    self.pending
                );
                self.is_canceled = true;
            }
            Some(other) => panic!("{other:?}"),
        }
        true
    }
}

fn run_steps(steps: &[Step]) {
    let name = |prefix: usize, number: usize| format!("{prefix}/{number}");
    let deletes = steps
        .iter()
        .enumerate()
        .filter_map(|(number, step)| match step {
            Step::Delete(prefix, keys) => Some((name(*prefix, number), *keys)),
            _ => None,
        });
    let mut fixture = fixture_with_keys(&deletes.collect::<Vec<_>>());
    let client = |index: usize| {
        let request = if index < 2 * PREFIXES {
            watch_with_prev_kv
        } else {
            watch_without_deletes
        };
        Client {
            stream: open_stream(&fixture, request(&(index % PREFIXES).to_string())),
            in_flight: None,
            pending: Vec::new(),
            was_synced: true,
            is_canceled: false,
        }
    };
    let mut clients: Vec<_> = (0..CLIENTS).map(client).collect();
    let mut compactions = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        match *step {
            Step::Delete(prefix, keys) => {
                let revision = delete_prefix(&mut fixture, &name(prefix, number));
                clients[prefix].pending.push((revision, keys));
                clients[prefix + PREFIXES].pending.push((revision, keys));
            }
            Step::Deliver => drop(fixture.hub.deliver().unwrap()),
            Step::CatchUp => drop(fixture.hub.catch_up().unwrap()),
            Step::Read(index) => drop(clients[index].read(&compactions)),
            Step::Compact => {
                let revision = fixture.put("other", "v");
                fixture.compact(revision);
                compactions.push(revision);
            }
        }
        for client in &mut clients {
            // Only a revision with events for a watcher can make it fall behind.
            let is_synced = sync_state(&client.stream) == Some(SyncState::Synced);
            assert!(is_synced || !client.was_synced || !client.pending.is_empty());
            client.was_synced = is_synced;
        }
        let is_deferred = |client: &Client| sync_state(&client.stream) == Some(SyncState::Deferred);
        if clients.iter().any(is_deferred) {
            let is_held = clients
                .iter()
                .any(|client| client.stream.queue.holds_large_revision());
            assert!(is_held || fixture.hub.catch_up().unwrap());
        }
        assert!(fixture.hub.inner.registry.lock().large_batched_bytes.get() <= LIMIT);
    }
    loop {
        fixture.deliver_all();
        let mut is_idle = true;
        for client in &mut clients {
            is_idle &= client.in_flight.is_none();
            is_idle &= !client.read(&compactions);
        }
        if is_idle {
            break;
        }
    }
    assert!(
        clients
            .iter()
            .all(|client| client.is_canceled || client.pending.is_empty())
    );
}

proptest! {
    #[test]
    fn only_its_own_oversized_revision_or_a_compaction_cancels_a_watcher(
        steps in proptest::collection::vec(step(), 1..80),
    ) {
        run_steps(&steps);
    }
}

//! Watchers of all keys during a crash run.
//!
//! If its member is killed, a watcher continues at another one, as etcd's clients do. Some leave that to
//! `node-client`. At the end every watcher must
//! have seen every revision once and in order, with the same events as the others.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::WatchResponse;
use testkit::request;
use tokio::{sync::mpsc, task::JoinSet, time::timeout};

use crate::{
    client::{Client, clients, of_product},
    history::revision,
    watching::{Watching, is_delete},
};

/// Pause before a watcher tries the next member.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Time without events after which a watcher tries another member. Under load there are always events.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Longest time for all watchers to see the last revision.
const FINISH_DEADLINE: Duration = Duration::from_secs(60);
/// Revision of the first change of a store.
const FIRST_CHANGE: i64 = 2;

/// The events that one watcher has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EventSummary {
    /// The last revision.
    revision: i64,
    events: u64,
    /// Hash of all events in order.
    hash: u64,
}

const NOTHING: EventSummary = EventSummary {
    revision: FIRST_CHANGE - 1,
    events: 0,
    hash: 0,
};

/// Running watchers.
pub struct Watchers {
    tasks: JoinSet<Result<(EventSummary, usize)>>,
    /// The last revision to watch; `i64::MAX` while it is not known.
    last: Arc<AtomicI64>,
}

impl Watchers {
    /// Starts the watchers on the current runtime, and waits until all have seen `revision`. Revisions up to it may
    /// then be compacted.
    pub async fn start(endpoints: &[String], revision: i64) -> Result<Watchers> {
        let last = Arc::new(AtomicI64::new(i64::MAX));
        let mut tasks = JoinSet::new();
        let (behind, mut caught_up) = mpsc::channel(1);
        let wait = || Behind {
            revision,
            _until_dropped: behind.clone(),
        };
        for first in 0..endpoints.len() {
            tasks.spawn(watch(clients(endpoints)?, first, last.clone(), wait()));
            let client = of_product(endpoints, first)?;
            tasks.spawn(watch_by_product(client, last.clone(), wait()));
        }
        drop(behind);
        // Nothing is sent. The channel closes when the last sender is dropped.
        match timeout(FINISH_DEADLINE, caught_up.recv()).await {
            Ok(_) => Ok(Watchers { tasks, last }),
            Err(_) => bail!("watchers did not see revision {revision} within {FINISH_DEADLINE:?}"),
        }
    }

    /// Waits until all watchers have seen `revision`, and compares their events.
    pub async fn finish(self, revision: i64) -> Result<()> {
        self.last.store(revision, Ordering::Relaxed);
        let ended = timeout(FINISH_DEADLINE, self.tasks.join_all()).await;
        let ended = ended.with_context(|| {
            format!("watchers did not see revision {revision} within {FINISH_DEADLINE:?}")
        })?;
        let all = ended.into_iter().collect::<Result<Vec<_>>>()?;
        let first = all.first().context("there were no watchers")?.0;
        if let Some((other, _)) = all.iter().find(|(seen, _)| *seen != first) {
            bail!("watchers saw different events: {first:?}, {other:?}");
        }
        let reconnects: usize = all.iter().map(|(_, reconnects)| reconnects).sum();
        println!(
            "{} watchers saw every revision up to {} once and in order, {} events, over {reconnects} reconnects",
            all.len(),
            first.revision,
            first.events
        );
        Ok(())
    }
}

/// Held by a watcher until it has seen this revision.
struct Behind {
    revision: i64,
    _until_dropped: mpsc::Sender<()>,
}

/// Watches all keys up to the last revision. Returns the events and the number of reconnects.
async fn watch(
    clients: Vec<Client>,
    first: usize,
    last: Arc<AtomicI64>,
    behind: Behind,
) -> Result<(EventSummary, usize)> {
    let mut behind = Some(behind);
    let mut seen = NOTHING;
    let mut attempt = 0;
    loop {
        let client = &clients[(first + attempt) % clients.len()];
        // If a stream ends for any reason, the watcher continues at the next member.
        let mut stream = Watching::open(client);
        let request = request::watch("", "\0", seen.revision + 1);
        if stream.create(request).await.is_ok() {
            while let Ok(Some(response)) = stream.next_within(SILENCE_MAX).await {
                note(&mut seen, &response).with_context(|| client.endpoint.to_owned())?;
                behind = behind.filter(|behind| seen.revision < behind.revision);
                if seen.revision >= last.load(Ordering::Relaxed) {
                    return Ok((seen, attempt));
                }
            }
        }
        if seen.revision >= last.load(Ordering::Relaxed) {
            return Ok((seen, attempt));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        attempt += 1;
    }
}

/// As [`watch`], with one watch of `node-client`. That hides its reconnects.
async fn watch_by_product(
    client: node_client::Client,
    last: Arc<AtomicI64>,
    behind: Behind,
) -> Result<(EventSummary, usize)> {
    let mut behind = Some(behind);
    let mut seen = NOTHING;
    let mut watch = node_client::Watch::new(&client, request::watch("", "\0", FIRST_CHANGE));
    while seen.revision < last.load(Ordering::Relaxed) {
        let noted = match timeout(SILENCE_MAX, watch.next()).await {
            Ok(Ok(response)) => note(&mut seen, &response),
            Ok(Err(error)) if !error.is_transient() => Err(error.into()),
            _ => Ok(()),
        };
        noted.context("node-client")?;
        behind = behind.filter(|behind| seen.revision < behind.revision);
    }
    Ok((seen, 0))
}

/// Records the events of a response. It is an error if a revision is missing, repeated or split.
fn note(seen: &mut EventSummary, response: &WatchResponse) -> Result<()> {
    if response.canceled {
        bail!("the watch was ended: {response:?}");
    }
    for events in response.events.chunk_by(|a, b| revision(a) == revision(b)) {
        let next = revision(&events[0]);
        if next != seen.revision + 1 {
            bail!("revision {next} came after {}", seen.revision);
        }
        seen.revision = next;
        for event in events {
            let kv = event.kv.clone().unwrap_or_default();
            let mut hasher = DefaultHasher::new();
            (seen.hash, next, is_delete(event), &kv.key, &kv.value).hash(&mut hasher);
            seen.hash = hasher.finish();
            seen.events += 1;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kvstore::pb::mvccpb::{Event, KeyValue};

    use super::*;

    fn response(revisions: &[i64]) -> WatchResponse {
        let events = revisions.iter().map(|revision| Event {
            kv: Some(KeyValue {
                mod_revision: *revision,
                ..Default::default()
            }),
            ..Default::default()
        });
        WatchResponse {
            events: events.collect(),
            ..Default::default()
        }
    }

    #[test]
    fn gaps_repetitions_and_ends_are_noticed() {
        let start = EventSummary {
            revision: 1,
            events: 0,
            hash: 0,
        };
        let noted = |responses: &[&[i64]]| {
            let mut seen = start;
            let mut responses = responses.iter();
            responses.try_for_each(|revisions| note(&mut seen, &response(revisions)))?;
            anyhow::Ok((seen.revision, seen.events))
        };
        assert_eq!(noted(&[&[2, 3, 3], &[], &[4]]).unwrap(), (4, 4));
        assert_eq!(
            noted(&[&[2], &[4]]).unwrap_err().to_string(),
            "revision 4 came after 2"
        );
        assert_eq!(
            noted(&[&[2, 3], &[3]]).unwrap_err().to_string(),
            "revision 3 came after 3"
        );
        let ended = WatchResponse {
            canceled: true,
            ..Default::default()
        };
        assert!(note(&mut start.clone(), &ended).is_err());
    }
}

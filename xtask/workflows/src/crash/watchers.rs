//! Watchers of all keys during a crash run.
//!
//! If its member is killed, a watcher resumes on another one, as etcd's clients do. Some watchers rely on `node-client`
//! for that. At the end, every watcher must have received every revision exactly once and in order, with the same
//! events as the others.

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
    client::{Client, clients, new_node_client},
    history::revision,
    watch_stream::{WatchStream, is_delete},
};

/// Delay before a watcher tries the next member.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time without events after which a watcher tries another member. Under load there are always events.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for all watchers to receive the last revision.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
/// Revision of the first write to a store.
const FIRST_WRITE_REVISION: i64 = 2;

/// A summary of the events that one watcher has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EventSummary {
    /// The last revision.
    revision: i64,
    events: u64,
    /// Hash of all events in order.
    hash: u64,
}

const EMPTY_SUMMARY: EventSummary = EventSummary {
    revision: FIRST_WRITE_REVISION - 1,
    events: 0,
    hash: 0,
};

/// Running watchers.
pub struct Watchers {
    tasks: JoinSet<Result<(EventSummary, usize)>>,
    /// The last revision to watch; `i64::MAX` while it is not known.
    last_revision: Arc<AtomicI64>,
}

impl Watchers {
    /// Starts the watchers on the current runtime, and waits until all have seen `revision`. Revisions up to it may
    /// then be compacted.
    pub async fn start(endpoints: &[String], revision: i64) -> Result<Watchers> {
        let last_revision = Arc::new(AtomicI64::new(i64::MAX));
        let mut tasks = JoinSet::new();
        let (caught_up_tx, mut caught_up_rx) = mpsc::channel(1);
        let new_guard = || CatchUpGuard {
            revision,
            _sender: caught_up_tx.clone(),
        };
        for first_member in 0..endpoints.len() {
            tasks.spawn(watch(
                clients(endpoints)?,
                first_member,
                last_revision.clone(),
                new_guard(),
            ));
            let client = new_node_client(endpoints, first_member)?;
            tasks.spawn(watch_with_node_client(
                client,
                last_revision.clone(),
                new_guard(),
            ));
        }
        drop(caught_up_tx);
        // Nothing is sent. The channel closes when the last sender is dropped.
        match timeout(FINISH_TIMEOUT, caught_up_rx.recv()).await {
            Ok(_) => Ok(Watchers {
                tasks,
                last_revision,
            }),
            Err(_) => bail!("watchers did not see revision {revision} within {FINISH_TIMEOUT:?}"),
        }
    }

    /// Waits until all watchers have seen `revision`, and compares their events.
    pub async fn finish(self, revision: i64) -> Result<()> {
        self.last_revision.store(revision, Ordering::Relaxed);
        let results = timeout(FINISH_TIMEOUT, self.tasks.join_all()).await;
        let results = results.with_context(|| {
            format!("watchers did not see revision {revision} within {FINISH_TIMEOUT:?}")
        })?;
        let summaries = results.into_iter().collect::<Result<Vec<_>>>()?;
        let first = summaries.first().context("there were no watchers")?.0;
        if let Some((other, _)) = summaries.iter().find(|(summary, _)| *summary != first) {
            bail!("watchers saw different events: {first:?}, {other:?}");
        }
        let reconnects: usize = summaries.iter().map(|(_, reconnects)| reconnects).sum();
        println!(
            "{} watchers saw every revision up to {} once and in order, {} events, over {reconnects} reconnects",
            summaries.len(),
            first.revision,
            first.events
        );
        Ok(())
    }
}

/// Held by a watcher until it has caught up to this revision.
struct CatchUpGuard {
    revision: i64,
    _sender: mpsc::Sender<()>,
}

/// Watches all keys up to the last revision. Returns the events and the number of reconnects.
async fn watch(
    clients: Vec<Client>,
    first_member: usize,
    last_revision: Arc<AtomicI64>,
    catch_up_guard: CatchUpGuard,
) -> Result<(EventSummary, usize)> {
    let mut catch_up_guard = Some(catch_up_guard);
    let mut summary = EMPTY_SUMMARY;
    let mut attempt = 0;
    loop {
        let client = &clients[(first_member + attempt) % clients.len()];
        // If the stream closes for any reason, the watcher resumes on the next member.
        let mut stream = WatchStream::open(client);
        let request = request::watch("", "\0", summary.revision + 1);
        if stream.create(request).await.is_ok() {
            while let Ok(Some(response)) = stream.next_within(IDLE_TIMEOUT).await {
                record_events(&mut summary, &response)
                    .with_context(|| client.endpoint.to_owned())?;
                catch_up_guard = catch_up_guard
                    .filter(|catch_up_guard| summary.revision < catch_up_guard.revision);
                if summary.revision >= last_revision.load(Ordering::Relaxed) {
                    return Ok((summary, attempt));
                }
            }
        }
        if summary.revision >= last_revision.load(Ordering::Relaxed) {
            return Ok((summary, attempt));
        }
        tokio::time::sleep(RETRY_DELAY).await;
        attempt += 1;
    }
}

/// Like [`watch`], but with a single `node-client` watch, which hides its reconnects.
async fn watch_with_node_client(
    client: node_client::Client,
    last_revision: Arc<AtomicI64>,
    catch_up_guard: CatchUpGuard,
) -> Result<(EventSummary, usize)> {
    let mut catch_up_guard = Some(catch_up_guard);
    let mut summary = EMPTY_SUMMARY;
    let mut watch =
        node_client::Watch::new(&client, request::watch("", "\0", FIRST_WRITE_REVISION));
    while summary.revision < last_revision.load(Ordering::Relaxed) {
        let result = match timeout(IDLE_TIMEOUT, watch.next()).await {
            Ok(Ok(response)) => record_events(&mut summary, &response),
            Ok(Err(error)) if !error.is_transient() => Err(error.into()),
            _ => Ok(()),
        };
        result.context("node-client")?;
        catch_up_guard =
            catch_up_guard.filter(|catch_up_guard| summary.revision < catch_up_guard.revision);
    }
    Ok((summary, 0))
}

/// Records the events of a response. Fails if a revision is missing, repeated or split across responses.
fn record_events(summary: &mut EventSummary, response: &WatchResponse) -> Result<()> {
    if response.canceled {
        bail!("the watch was ended: {response:?}");
    }
    for events in response.events.chunk_by(|a, b| revision(a) == revision(b)) {
        let next_revision = revision(&events[0]);
        if next_revision != summary.revision + 1 {
            bail!("revision {next_revision} came after {}", summary.revision);
        }
        summary.revision = next_revision;
        for event in events {
            let kv = event.kv.clone().unwrap_or_default();
            let mut hasher = DefaultHasher::new();
            (
                summary.hash,
                next_revision,
                is_delete(event),
                &kv.key,
                &kv.value,
            )
                .hash(&mut hasher);
            summary.hash = hasher.finish();
            summary.events += 1;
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
    fn gaps_duplicates_and_cancellations_are_detected() {
        let start = EventSummary {
            revision: 1,
            events: 0,
            hash: 0,
        };
        let summarize = |responses: &[&[i64]]| {
            let mut summary = start;
            let mut responses = responses.iter();
            responses
                .try_for_each(|revisions| record_events(&mut summary, &response(revisions)))?;
            anyhow::Ok((summary.revision, summary.events))
        };
        assert_eq!(summarize(&[&[2, 3, 3], &[], &[4]]).unwrap(), (4, 4));
        assert_eq!(
            summarize(&[&[2], &[4]]).unwrap_err().to_string(),
            "revision 4 came after 2"
        );
        assert_eq!(
            summarize(&[&[2, 3], &[3]]).unwrap_err().to_string(),
            "revision 3 came after 3"
        );
        let canceled_response = WatchResponse {
            canceled: true,
            ..Default::default()
        };
        assert!(record_events(&mut start.clone(), &canceled_response).is_err());
    }
}

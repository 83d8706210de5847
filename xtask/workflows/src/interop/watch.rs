//! Compares watches at Go's server and at ours.
//!
//! Each case is a list of steps for both servers. The responses to each watcher must be the same, with revisions
//! relative to the start of the case. Two things are ignored, because etcd does not guarantee them: how events are
//! grouped in responses, and the header of a response with events.

mod cases;
mod mixed;

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::{Context, Result, bail};
use kvstore::pb::{
    etcdserverpb::WatchResponse,
    mvccpb::{Event, KeyValue},
};
use testkit::request;

use self::cases::{CASES, Case, Step};
pub(super) use self::mixed::mixed;
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    watching::{Watching, is_delete},
};

/// Time to wait for unexpected responses after the last expected one.
const SILENCE: Duration = Duration::from_millis(300);
/// Flag for frequent progress notifications, so that cases need not wait long.
const PROGRESS: &str = "--watch-progress-notify-interval=200ms";

/// Runs all cases.
pub(super) fn compare(server: &Path, go: &GoEtcd) -> Result<()> {
    let all_of = |program: &Path| {
        Cluster::new(&[program], &[PROGRESS])?.run(|cluster| {
            let url = &cluster.members[0].client_url;
            let responses = CASES
                .iter()
                .map(|case| block_on(run(url, case)).context(case.name));
            responses.collect::<Result<Vec<_>>>()
        })
    };
    let theirs = all_of(&go.etcd)?;
    let own = all_of(server)?;
    let mut differing = 0;
    for ((case, theirs), own) in CASES.iter().zip(theirs).zip(own) {
        if own == theirs {
            println!("{}: the same", case.name);
        } else {
            println!(
                "{}: DIFFERENT\n  Go:   {theirs:?}\n  ours: {own:?}",
                case.name
            );
            differing += 1;
        }
    }
    match differing {
        0 => Ok(()),
        _ => bail!("{differing} cases are answered differently"),
    }
}

/// The responses to each watcher, by its id.
type Responses = BTreeMap<i64, Vec<String>>;

/// Runs a case at one server.
async fn run(endpoint: &str, case: &Case) -> Result<Responses> {
    let client = Client::lazy(endpoint)?;
    // Each case starts with a new revision, so compactions of earlier cases do not matter.
    let base = client.put("case", case.name).await?;
    let mut stream = Watching::open(&client);
    let mut responses = Responses::new();
    for step in (case.steps)() {
        match step {
            Step::Txn(operations) => {
                client.call(request::txn(operations)).await?;
            }
            Step::Compact(revision) => {
                let revision = base + revision;
                client.call(request::physical_compaction(revision)).await?;
            }
            Step::Create(mut request) => {
                if request.start_revision > 0 {
                    request.start_revision += base;
                }
                stream.create(request).await?;
            }
            Step::Cancel(id) => stream.cancel(id).await?,
            Step::AskProgress => stream.ask_progress().await?,
            Step::Await(mut count) => {
                while count > 0 {
                    let received = note(&mut responses, &stream.next().await?, base);
                    count = count
                        .checked_sub(received)
                        .context("more responses than expected")?;
                }
            }
        }
    }
    while let Some(surplus) = stream.next_within(SILENCE).await? {
        note(&mut responses, &surplus, base);
    }
    Ok(responses)
}

/// Records a response. Returns the number of its events, or 1 for a response without events.
fn note(responses: &mut Responses, response: &WatchResponse, base: i64) -> usize {
    let watcher = responses.entry(response.watch_id).or_default();
    let header = response.header.unwrap_or_default();
    let known = header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0;
    if response.events.is_empty() {
        let revision = match header.revision {
            0 => "none".to_string(),
            revision => (revision - base).to_string(),
        };
        let compacted = match response.compact_revision {
            0 => 0,
            revision => revision - base,
        };
        watcher.push(format!(
            "revision {revision}, known {known}, created {}, canceled {}, compacted {compacted}, reason {:?}",
            response.created, response.canceled, response.cancel_reason
        ));
        return 1;
    }
    watcher.extend(response.events.iter().map(|event| show(event, base)));
    response.events.len()
}

fn show(event: &Event, base: i64) -> String {
    let kind = if is_delete(event) { "delete" } else { "put" };
    let kv = event.kv.clone().unwrap_or_default();
    let previous = event.prev_kv.as_ref().map(|kv| record(kv, base));
    format!("{kind} {}, before: {previous:?}", record(&kv, base))
}

fn record(kv: &KeyValue, base: i64) -> String {
    let relative = |revision: i64| if revision == 0 { 0 } else { revision - base };
    format!(
        "{:?}={:?} ({} bytes) create {} mod {} version {} lease {}",
        String::from_utf8_lossy(&kv.key),
        String::from_utf8_lossy(&kv.value[..kv.value.len().min(20)]),
        kv.value.len(),
        relative(kv.create_revision),
        relative(kv.mod_revision),
        kv.version,
        kv.lease
    )
}

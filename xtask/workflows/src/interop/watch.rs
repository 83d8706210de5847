//! A differential test of watches on etcd and node-bin.
//!
//! Each case is a list of steps that runs against both servers. Each watcher must receive the same responses, with
//! revisions relative to the start of the case. Two things are ignored, because etcd does not guarantee them: how
//! events are grouped into responses, and the header of a response with events.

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
    watch_stream::{WatchStream, is_delete},
};

/// Time to wait for unexpected responses after the last expected one.
const QUIET_PERIOD: Duration = Duration::from_millis(300);
/// Flag for frequent progress notifications, so that cases need not wait long.
const PROGRESS_NOTIFY_FLAG: &str = "--watch-progress-notify-interval=200ms";

/// Runs all cases.
pub(super) fn compare(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let run_all_cases = |binary: &Path| {
        Cluster::new(&[binary], &[PROGRESS_NOTIFY_FLAG])?.run(|cluster| {
            let url = &cluster.members[0].client_url;
            let responses = CASES
                .iter()
                .map(|case| block_on(run(url, case)).context(case.name));
            responses.collect::<Result<Vec<_>>>()
        })
    };
    let etcd_responses = run_all_cases(&etcd.etcd)?;
    let node_bin_responses = run_all_cases(server)?;
    let mut mismatches = 0;
    for ((case, etcd_responses), node_bin_responses) in
        CASES.iter().zip(etcd_responses).zip(node_bin_responses)
    {
        if node_bin_responses == etcd_responses {
            println!("{}: the same", case.name);
        } else {
            println!(
                "{}: DIFFERENT\n  Go:   {etcd_responses:?}\n  ours: {node_bin_responses:?}",
                case.name
            );
            mismatches += 1;
        }
    }
    match mismatches {
        0 => Ok(()),
        _ => bail!("{mismatches} cases are answered differently"),
    }
}

/// The responses to each watcher, by its id.
type Responses = BTreeMap<i64, Vec<String>>;

/// Runs a case against one server.
async fn run(endpoint: &str, case: &Case) -> Result<Responses> {
    let client = Client::lazy(endpoint)?;
    // Each case starts with a new revision, so compactions of earlier cases do not matter.
    let base_revision = client.put("case", case.name).await?;
    let mut stream = WatchStream::open(&client);
    let mut responses = Responses::new();
    for step in (case.steps)() {
        match step {
            Step::Txn(operations) => {
                client.call(request::txn(operations)).await?;
            }
            Step::Compact(revision) => {
                let revision = base_revision + revision;
                client.call(request::physical_compaction(revision)).await?;
            }
            Step::Create(mut request) => {
                if request.start_revision > 0 {
                    request.start_revision += base_revision;
                }
                stream.create(request).await?;
            }
            Step::Cancel(id) => stream.cancel(id).await?,
            Step::RequestProgress => stream.request_progress().await?,
            Step::Await(mut count) => {
                while count > 0 {
                    let received =
                        record_response(&mut responses, &stream.next().await?, base_revision);
                    count = count
                        .checked_sub(received)
                        .context("more responses than expected")?;
                }
            }
        }
    }
    while let Some(extra_response) = stream.next_within(QUIET_PERIOD).await? {
        record_response(&mut responses, &extra_response, base_revision);
    }
    Ok(responses)
}

/// Records a response. Returns the number of its events, or 1 for a response without events.
fn record_response(
    responses: &mut Responses,
    response: &WatchResponse,
    base_revision: i64,
) -> usize {
    let watcher = responses.entry(response.watch_id).or_default();
    let header = response.header.unwrap_or_default();
    let has_full_header = header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0;
    if response.events.is_empty() {
        let revision = match header.revision {
            0 => "none".to_string(),
            revision => (revision - base_revision).to_string(),
        };
        let compact_revision = match response.compact_revision {
            0 => 0,
            revision => revision - base_revision,
        };
        watcher.push(format!(
            "revision {revision}, known {has_full_header}, created {}, canceled {}, compacted {compact_revision}, reason {:?}",
            response.created, response.canceled, response.cancel_reason
        ));
        return 1;
    }
    watcher.extend(
        response
            .events
            .iter()
            .map(|event| format_event(event, base_revision)),
    );
    response.events.len()
}

fn format_event(event: &Event, base_revision: i64) -> String {
    let kind = if is_delete(event) { "delete" } else { "put" };
    let kv = event.kv.clone().unwrap_or_default();
    let previous = event
        .prev_kv
        .as_ref()
        .map(|kv| format_kv(kv, base_revision));
    format!(
        "{kind} {}, before: {previous:?}",
        format_kv(&kv, base_revision)
    )
}

fn format_kv(kv: &KeyValue, base_revision: i64) -> String {
    let relative = |revision: i64| {
        if revision == 0 {
            0
        } else {
            revision - base_revision
        }
    };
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

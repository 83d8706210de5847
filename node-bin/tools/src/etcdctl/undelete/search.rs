//! Finds recent deletions by watching the entire history, and prints the command that reverts each one.

use std::{cell::RefCell, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::future::try_join_all;
use kvstore::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use node_client::{Client, Error, Watch, keys::prefix};
use serde_json::json;
use tokio::time::sleep;

use super::{
    command_line::command_line,
    deletions::{Deletion, Deletions},
    report::{counted, shown},
};
use crate::{
    etcdctl::{Context, Failure, Format, Outcome, print},
    progress,
};

/// Idle time before requesting a progress notification. etcd pauses for 100 ms between batches of history.
const QUIET: Duration = Duration::from_millis(500);
/// The key prefix of Kubernetes objects.
const KUBERNETES: &[u8] = b"/registry/";

pub(super) async fn search(cx: &Context, prefixes: &[Bytes], newest: i64) -> Outcome {
    let spinner = progress::spinner("reading the history");
    let deletions = RefCell::default();
    let scans = prefixes.iter().map(|it| scan(cx, it, newest, &deletions));
    let oldest = try_join_all(scans).await?.into_iter().fold(1, i64::max);
    drop(spinner);
    let (deletions, unlisted) = deletions.into_inner().last(oldest);
    let command =
        |deletion: &Deletion| command_line(&cx.given, prefixes, deletion.first_revision - 1);
    if cx.format == Format::Json {
        let objects = deletions.iter().map(|deletion| {
            json!({
                "first_revision": deletion.first_revision,
                "last_revision": deletion.last_revision,
                "count": deletion.keys,
                "example": STANDARD.encode(&deletion.example),
                "command": command(deletion),
            })
        });
        let all = json!({"oldest_revision": oldest, "deletions": Vec::from_iter(objects), "unlisted": unlisted});
        return print(format!("{all}\n"));
    }
    let mut text = format!("The history has the revisions {oldest} to {newest}.\n");
    if unlisted > 0 {
        text += &format!(
            "It has {unlisted} more deletions than these; a longer --prefix shows them.\n"
        );
    }
    for deletion in &deletions {
        let (what, command) = (described(deletion, cx.is_hex), command(deletion));
        text += &format!("\n{what}\n  {command}\n");
    }
    text += match deletions.is_empty() {
        true => {
            "No key with such a prefix was deleted after the first of them. For an older deletion, give --from a snapshot file.\n"
        }
        false => {
            "\nEach command creates all absent keys of its revision. Without --yes, it only lists them.\n"
        }
    };
    if (deletions.iter()).any(|deletion| deletion.example.starts_with(KUBERNETES)) {
        text += "Kubernetes deletes an object again if it has a deletionTimestamp. Use a revision from before that was set.\n";
    }
    print(text)
}

fn described(deletion: &Deletion, is_hex: bool) -> String {
    let example = shown(&deletion.example, is_hex);
    let keys = match deletion.keys {
        1 => example,
        keys => format!("{}, such as {example}", counted(keys)),
    };
    match (deletion.first_revision, deletion.last_revision) {
        (first, last) if first == last => format!("Revision {first} deleted {keys}:"),
        (first, last) => format!("Revisions {first} to {last} deleted {keys}:"),
    }
}

/// Reads the events under a prefix up to revision `newest`, and collects the deletions. Returns the oldest revision
/// that can still be read.
async fn scan(
    cx: &Context,
    begin: &[u8],
    newest: i64,
    deletions: &RefCell<Deletions>,
) -> Outcome<i64> {
    let (key, range_end) = prefix(begin);
    let mut oldest = 1;
    while oldest < newest {
        let request = WatchCreateRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            start_revision: oldest + 1,
            ..WatchCreateRequest::default()
        };
        let mut watch = Watch::new(&cx.cluster, request);
        let canceled = loop {
            let response = next(&cx.cluster, &key, &mut watch, newest);
            let response = cx.connection.soon(response).await?;
            if response.canceled {
                break response;
            }
            let mut deletions = deletions.borrow_mut();
            response.events.iter().for_each(|it| deletions.add(it));
            if reached(&response) >= newest {
                return Ok(oldest);
            }
        };
        // The compaction revision is reported only when a watch is canceled.
        if canceled.compact_revision <= oldest {
            let text = format!("cannot read the history: {}", canceled.cancel_reason);
            return Err(Failure::new(1, text));
        }
        oldest = canceled.compact_revision;
    }
    Ok(oldest)
}

/// Returns the next watch response. If the watch is idle, requests a progress notification, and returns it only if it
/// has reached revision `newest`.
async fn next(
    cluster: &Client,
    key: &Bytes,
    watch: &mut Watch,
    newest: i64,
) -> Result<WatchResponse, Error> {
    let mut has_asked = false;
    loop {
        let response = tokio::select! {
            response = watch.next() => response?,
            waited = silence(cluster, key) => {
                waited?;
                watch.report_progress();
                has_asked = true;
                continue;
            }
        };
        let is_report = !response.canceled && response.events.is_empty();
        if !is_report || (has_asked && reached(&response) >= newest) {
            return Ok(response);
        }
    }
}

/// Waits until the member has had time to send more of the history.
///
/// etcd 3.4.16 sends progress notifications even for a watch that has not caught up. However, it does not create new
/// watches while it is reading history. Creating a second watch therefore waits until that read has finished.
async fn silence(cluster: &Client, key: &Bytes) -> Result<(), Error> {
    sleep(QUIET).await;
    cluster.key(key).watch().await.map(drop)
}

/// Returns the revision up to which the watch has delivered all events.
fn reached(response: &WatchResponse) -> i64 {
    match response.events.last().and_then(|event| event.kv.as_ref()) {
        Some(last) => last.mod_revision,
        None => response.header.unwrap_or_default().revision,
    }
}

//! `doctor --writers`: lists the keys modified in the most recent revisions. It uses a watch to read the history that
//! the store already retains.

use std::{cmp::Reverse, collections::HashMap, fmt::Write};

use kvstore::{
    grouping::{MAX_GROUP_BYTES, group},
    pb::{
        etcdserverpb::{StatusRequest, WatchCreateRequest},
        mvccpb::KeyValue,
    },
};
use node_checks::text::{percent, printable, size};
use node_cli::{
    ToolError,
    client::{Connection, SHORT_TIMEOUT},
    names::escaped,
    output::pluralize,
    password::Input,
};
use node_client::{Client, Watch};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::Diagnosis;

/// Number of revisions to read.
const REVISIONS: i64 = 2000;
/// Maximum number of keys or prefixes that are counted individually. Any further ones are combined in one table row.
const MAX_NAMES: usize = 100_000;
/// Maximum displayed length of the reason for a canceled watch, in characters.
const MAX_REASON_CHARS: usize = 200;
const ROWS: usize = 10;

/// The number and total size of changes, by key or by prefix.
#[derive(Default)]
struct ChangeCounts(HashMap<String, (usize, usize)>);

impl ChangeCounts {
    fn add(&mut self, name: &[u8], bytes: usize) {
        let name = Some(display_name(name));
        let name = name.filter(|name| self.0.len() < MAX_NAMES || self.0.contains_key(name));
        let counts = self
            .0
            .entry(name.unwrap_or_else(|| "(others)".into()))
            .or_default();
        *counts = (counts.0 + 1, counts.1 + bytes);
    }

    /// Appends a table of the most frequently modified keys or prefixes to `text`, and returns its rows as JSON.
    fn append_table(self, heading: &str, total: usize, text: &mut String) -> Vec<Value> {
        let mut rows: Vec<_> = self.0.into_iter().collect();
        rows.sort_by(|a, b| (Reverse(a.1), &a.0).cmp(&(Reverse(b.1), &b.0)));
        // Writing to a string cannot fail.
        let _ = writeln!(text, "\n changes  share    bytes  {heading}");
        let rows = rows.into_iter().take(ROWS).map(|(name, (changes, bytes))| {
            let percentage = percent(changes as f64 / total as f64);
            let size_text = size(bytes as f64);
            let _ = writeln!(text, "{changes:>8} {percentage:>6} {size_text:>8}  {name}");
            json!({ heading: name, "changes": changes, "bytes": bytes })
        });
        rows.collect()
    }
}

/// Escapes a key or a prefix, and truncates a long key. A prefix is always complete, so that `du` accepts it.
fn display_name(name: &[u8]) -> String {
    match name.split_at_checked(MAX_GROUP_BYTES) {
        Some((start, [_, ..])) => escaped(start) + "…",
        _ => escaped(name),
    }
}

pub(super) async fn list(connection: &Connection) -> Result<Diagnosis, ToolError> {
    let client = connection.client(SHORT_TIMEOUT, Input::Unused)?;
    let newest = client
        .call(StatusRequest {})
        .await?
        .header
        .unwrap_or_default()
        .revision;
    let mut prefixes = ChangeCounts::default();
    let mut keys = ChangeCounts::default();
    let mut changes = 0;
    let (first, last) = read_changes(&client, newest, |kv| {
        let bytes = kv.key.len() + kv.value.len();
        prefixes.add(group(&kv.key), bytes);
        keys.add(&kv.key, bytes);
        changes += 1;
    })
    .await?;
    let mut text = format!(
        "Revisions {first} to {last} contain {}.\n",
        pluralize(changes, "change")
    );
    let prefixes = prefixes.append_table("prefix", changes, &mut text);
    let keys = keys.append_table("key", changes, &mut text);
    if changes == 0 {
        text = "The history contains no changes.".into();
    }
    let json = json!({
        "first_revision": first, "last_revision": last, "changes": changes, "prefixes": prefixes, "keys": keys,
    });
    Ok(Diagnosis {
        text,
        json,
        status: 0,
    })
}

/// Reports each change up to revision `newest`. Returns the first and last revisions read.
async fn read_changes(
    client: &Client,
    newest: i64,
    mut on_change: impl FnMut(&KeyValue),
) -> Result<(i64, i64), ToolError> {
    let watch_from = |start_revision| {
        let request = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision,
            ..WatchCreateRequest::default()
        };
        Watch::new(client, request)
    };
    // An empty store has revision 1.
    let mut first = (newest - REVISIONS + 1).max(2);
    let mut watch = watch_from(first);
    let mut last = first - 1;
    while last < newest {
        watch.created().await?;
        // After a compaction or a restore, the newest revision may have no event.
        let Ok(response) = timeout(SHORT_TIMEOUT, watch.next()).await else {
            break;
        };
        let response = response?;
        if response.compact_revision > last {
            if last < first {
                first = response.compact_revision;
            }
            watch = watch_from(response.compact_revision);
            last = response.compact_revision - 1;
        } else if response.canceled {
            let reason = printable(&response.cancel_reason, MAX_REASON_CHARS);
            return Err(ToolError::Other(format!(
                "cannot watch the keyspace: {reason}; --writers needs permission to read all keys"
            )));
        }
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            last = kv.mod_revision.min(newest);
            if kv.mod_revision <= newest {
                on_change(kv);
            }
        }
    }
    Ok((first, last))
}

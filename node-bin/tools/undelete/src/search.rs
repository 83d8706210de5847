//! Finds recent deletions in the history, and prints the command that reverts each one.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use node_cli::{
    failure::{Outcome, print},
    output::pluralize,
};
use node_client::keys::prefix;
use serde_json::json;

use super::{
    deletions::{Deletion, Deletions, MAX_GAP},
    history,
    kubernetes::layout::Registry,
    report::format_key,
};
use crate::Context;

pub(super) async fn search(
    cx: &Context,
    prefixes: &[Bytes],
    registry: &Registry,
    newest: i64,
) -> Outcome {
    let ranges: Vec<_> = prefixes
        .iter()
        .map(|key_prefix| prefix(key_prefix))
        .collect();
    let (deletions, oldest) = history::read(cx, &ranges, newest, Deletions::add).await?;
    let (deletions, unlisted) = deletions.summarize(oldest);
    let undelete = (cx.command_line)(prefixes);
    let command =
        |deletion: &Deletion| format!("{undelete} --rev {} --yes", deletion.first_revision - 1);
    if cx.is_json {
        let objects = deletions.iter().map(|deletion| {
            json!({
                "first_revision": deletion.first_revision,
                "last_revision": deletion.last_revision,
                "count": deletion.keys,
                "example": STANDARD.encode(&deletion.example),
                "command": command(deletion),
            })
        });
        let output = json!({"oldest_revision": oldest, "deletions": Vec::from_iter(objects), "unlisted": unlisted});
        return print(format!("{output}\n"));
    }
    let mut text = format!("The cluster's history covers revisions {oldest} to {newest}.\n");
    if unlisted > 0 {
        text += &format!(
            "{unlisted} more deletions are not shown; use a longer --prefix to see them.\n"
        );
    }
    for deletion in &deletions {
        let description = describe(deletion, cx.is_hex);
        let command = command(deletion);
        text += &format!("\n{description}\n  {command}\n");
    }
    text += if deletions.is_empty() {
        "No key with this prefix was deleted in that range. For an older deletion, pass --from with a snapshot \
             file.\n"
    } else {
        "\nEach command restores all keys that existed at its revision and are missing now. Omit --yes to preview \
             them.\n"
    };
    let is_near_compaction = |deletion: &Deletion| deletion.first_revision - oldest <= MAX_GAP;
    if oldest > 1 && deletions.iter().any(is_near_compaction) {
        text += &format!(
            "These deletions begin close to the compaction at revision {oldest}, which may hide earlier ones. If keys \
             are still missing afterwards, pass --from with a snapshot file or an export of the backup.\n"
        );
    }
    if (deletions.iter()).any(|deletion| registry.contains(&deletion.example)) {
        text += "Kubernetes deletes an object again if it has a deletionTimestamp. Use a revision from before that was set.\n\
                 To restore a whole namespace, use --kubernetes-namespace NAME instead of --prefix.\n";
    }
    print(text)
}

fn describe(deletion: &Deletion, is_hex: bool) -> String {
    let example = format_key(&deletion.example, is_hex);
    let keys = match deletion.keys {
        1 => example,
        keys => format!("{}, such as {example}", pluralize(keys, "key")),
    };
    match (deletion.first_revision, deletion.last_revision) {
        (first, last) if first == last => format!("Revision {first} deleted {keys}:"),
        (first, last) => format!("Revisions {first} to {last} deleted {keys}:"),
    }
}

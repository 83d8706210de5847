//! `get`, `put`, `del` and `compaction`.

use std::{
    io::{self, Read},
    time::Duration,
};

use bytes::Bytes;
use kvstore::pb::{
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
        RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::KeyValue,
};
use tokio::time::sleep;

use super::{Context, Failure, Format, Given, Outcome, lease_id, print};
use crate::quotes::quoted;

/// Time to interrupt the deletion of a range.
const SECOND_THOUGHTS: Duration = Duration::from_secs(2);
/// The end of a range that includes all keys.
pub(crate) const OPEN_END: &[u8] = b"\0";

pub(crate) async fn get(mut cx: Context) -> Outcome {
    let (values_only, counts_only) = (cx.given.is("print-value-only"), cx.given.is("count-only"));
    if counts_only && cx.format != Format::Fields {
        let text = "--count-only is only for `--write-out=fields`";
        return Err(Failure::arguments(text));
    }
    if values_only && cx.format != Format::Simple {
        let text = "print-value-only is only for `--write-out=simple`";
        return Err(Failure::arguments(text));
    }
    let (request, is_hex) = (range(&cx.given)?, cx.is_hex);
    cx.call(request, |found| pairs(&found.kvs, is_hex, values_only))
        .await
}

pub(crate) async fn put(mut cx: Context) -> Outcome {
    let (request, is_hex) = (put_request(&cx.given)?, cx.is_hex);
    cx.call(request, |done| put_text(done, is_hex)).await
}

pub(crate) async fn delete(mut cx: Context) -> Outcome {
    let (request, is_hex) = (deletion(&cx.given)?, cx.is_hex);
    if cx.given.words.len() > 1 && !cx.given.is("range") {
        let [first, end] = [0, 1].map(|at| quoted(&cx.given.word(at)));
        eprintln!(
            "Warning: all keys from {first} up to {end} will be deleted in {SECOND_THOUGHTS:?}. Interrupt this command \
             to keep them; --range deletes them at once."
        );
        sleep(SECOND_THOUGHTS).await;
    }
    cx.call(request, |done| deleted_text(done, is_hex)).await
}

pub(crate) async fn compaction(mut cx: Context) -> Outcome {
    let given = cx.given.text(0);
    let revision = given
        .parse()
        .map_err(|error| Failure::new(1, format!("{given:?}: {error}")))?;
    let physical = cx.given.is("physical");
    let request = CompactionRequest { revision, physical };
    cx.cluster.call(request).await?;
    print(format!("compacted revision {revision}\n"))
}

/// The request of `get`.
pub(crate) fn range(given: &Given) -> Outcome<RangeRequest> {
    if given.is("keys-only") && given.is("count-only") {
        return Err(exclusive("keys-only", "count-only"));
    }
    let (key, range_end) = key_range(given)?;
    let order = match &*given.option("order").to_uppercase() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad("order", given.option("order"))),
    };
    let target = match &*given.option("sort-by").to_uppercase() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad("target", given.option("sort-by"))),
    };
    let bound = |name| given.number(name).max(0);
    for (min, max) in [
        ("min-create-rev", "max-create-rev"),
        ("min-mod-rev", "max-mod-rev"),
    ] {
        if bound(max) > 0 && bound(min) > bound(max) {
            let text = format!(
                "--{min}={} is larger than --{max}={}",
                bound(min),
                bound(max)
            );
            return Err(Failure::unsupported(text));
        }
    }
    Ok(RangeRequest {
        key,
        range_end,
        limit: given.number("limit"),
        revision: bound("rev"),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: is_serializable(given)?,
        keys_only: given.is("keys-only"),
        count_only: given.is("count-only"),
        min_mod_revision: bound("min-mod-rev"),
        max_mod_revision: bound("max-mod-rev"),
        min_create_revision: bound("min-create-rev"),
        max_create_revision: bound("max-create-rev"),
    })
}

fn bad(what: &str, given: &str) -> Failure {
    Failure::unsupported(format!("bad sort {what} {given}"))
}

fn exclusive(one: &str, other: &str) -> Failure {
    Failure::arguments(format!(
        "`--{one}` and `--{other}` cannot be set at the same time, choose one"
    ))
}

/// Whether the member may answer with the data it has.
pub(crate) fn is_serializable(given: &Given) -> Outcome<bool> {
    match given.option("consistency") {
        "s" => Ok(true),
        "l" => Ok(false),
        other => Err(Failure::unsupported(format!(
            "unknown consistency flag {other:?}"
        ))),
    }
}

/// The request of `put`. Reads the value from the standard input if it is absent.
pub(crate) fn put_request(given: &Given) -> Outcome<PutRequest> {
    let ignore_value = given.is("ignore-value");
    let value = match (given.words.get(1), ignore_value) {
        (Some(_), true) => {
            let text = "put command needs only 1 argument when 'ignore-value' is set";
            return Err(Failure::arguments(text));
        }
        (Some(value), false) => value.clone(),
        (None, true) => Bytes::new(),
        (None, false) => {
            let mut value = Vec::new();
            let read = io::stdin().read_to_end(&mut value);
            if read.is_err() || value.is_empty() {
                let text = "put command needs 1 argument and input from stdin or 2 arguments";
                return Err(Failure::arguments(text));
            }
            value.into()
        }
    };
    Ok(PutRequest {
        key: given.word(0),
        value,
        lease: lease_id(given.option("lease"))?,
        prev_kv: given.is("prev-kv"),
        ignore_value,
        ignore_lease: given.is("ignore-lease"),
    })
}

/// The request of `del`.
pub(crate) fn deletion(given: &Given) -> Outcome<DeleteRangeRequest> {
    let (key, range_end) = key_range(given)?;
    Ok(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: given.is("prev-kv"),
    })
}

/// The keys that the arguments, `--prefix` and `--from-key` select.
fn key_range(given: &Given) -> Outcome<(Bytes, Bytes)> {
    let (prefix, from_key) = (given.is("prefix"), given.is("from-key"));
    if prefix && from_key {
        return Err(exclusive("prefix", "from-key"));
    }
    let (key, end) = (given.word(0), given.words.get(1));
    match end {
        Some(_) if prefix || from_key => Err(Failure::arguments(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        )),
        _ if key.is_empty() && (prefix || from_key) => Ok((OPEN_END.into(), OPEN_END.into())),
        _ if prefix => Ok((key.clone(), prefix_end(&key))),
        _ if from_key => Ok((key, OPEN_END.into())),
        end => Ok((key, end.cloned().unwrap_or_default())),
    }
}

/// The end of the keys that begin with `prefix`.
pub(crate) fn prefix_end(prefix: &[u8]) -> Bytes {
    let last = prefix.iter().rposition(|byte| *byte < 0xff);
    last.map_or(OPEN_END.into(), |last| {
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        end.into()
    })
}

/// Pairs in the simple format: the key and the value on a line each.
pub(crate) fn pairs<'a>(
    pairs: impl IntoIterator<Item = &'a KeyValue>,
    is_hex: bool,
    values_only: bool,
) -> Vec<u8> {
    let mut text = Vec::new();
    for pair in pairs {
        for part in [&pair.key, &pair.value]
            .into_iter()
            .skip(values_only.into())
        {
            if is_hex {
                text.extend(
                    part.iter()
                        .flat_map(|byte| format!("\\x{byte:02x}").into_bytes()),
                );
            } else {
                text.extend_from_slice(part);
            }
            text.push(b'\n');
        }
    }
    text
}

/// The answer to a put in the simple format.
pub(crate) fn put_text(done: &PutResponse, is_hex: bool) -> Vec<u8> {
    [b"OK\n", &pairs(&done.prev_kv, is_hex, false)[..]].concat()
}

/// The answer to a deletion in the simple format.
pub(crate) fn deleted_text(done: &DeleteRangeResponse, is_hex: bool) -> Vec<u8> {
    let count = format!("{}\n", done.deleted).into_bytes();
    [count, pairs(&done.prev_kvs, is_hex, false)].concat()
}

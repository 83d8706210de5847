//! `get`, `put`, `del` and `compaction`.

use std::{
    io::{self, Read},
    time::Duration,
};

use bytes::Bytes;
use kvstore::methods::Method;
use kvstore::pb::{
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
        RangeRequest, RangeResponse, RangeStreamResponse,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::KeyValue,
};
use node_cli::{names::quoted_key, values::not_a_number};
use node_client::keys::{OPEN_END, prefix_end};
use prost::Message;
use tokio::time::sleep;

use super::{
    Arguments, Context, Failure, Format, Outcome, lease_id,
    options::{Number, Switch, Text},
    print,
};

/// Delay before a range is deleted, which gives the user time to interrupt.
const SECOND_THOUGHTS: Duration = Duration::from_secs(2);
/// The etcd 3.7 RPC that streams a range in chunks.
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";

pub(crate) async fn get(cx: Context) -> Outcome {
    let values_only = cx.given.is(Switch::PrintValueOnly);
    let counts_only = cx.given.is(Switch::CountOnly);
    if counts_only && cx.format != Format::Fields {
        let text = "--count-only is only for `--write-out=fields`";
        return Err(Failure::arguments(text));
    }
    if values_only && cx.format != Format::Simple {
        let text = "print-value-only is only for `--write-out=simple`";
        return Err(Failure::arguments(text));
    }
    let request = range(&cx.given)?;
    let is_hex = cx.is_hex;
    let simple = |found: &RangeResponse| pairs(&found.kvs, is_hex, values_only);
    if !cx.given.is(Switch::Stream) {
        return cx.call(request, simple).await;
    }
    let mut parts = cx
        .cluster
        .stream(RANGE_STREAM, request.encode_to_vec().into())
        .await?;
    let mut whole = RangeResponse::default();
    while let Some(part) = cx
        .connection
        .soon(parts.next::<RangeStreamResponse>())
        .await?
    {
        let mut part = part.range_response.unwrap_or_default();
        if cx.format == Format::Simple {
            print(simple(&part))?;
        } else {
            // The last chunk carries the response fields other than the key-value pairs.
            whole.kvs.append(&mut part.kvs);
            whole = RangeResponse {
                kvs: whole.kvs,
                ..part
            };
        }
    }
    cx.show(RangeRequest::PATH, &whole, simple)
}

pub(crate) async fn put(cx: Context) -> Outcome {
    let request = put_request(&cx.given)?;
    let is_hex = cx.is_hex;
    cx.call(request, |done| put_text(done, is_hex)).await
}

pub(crate) async fn delete(cx: Context) -> Outcome {
    let request = deletion(&cx.given)?;
    let is_hex = cx.is_hex;
    if cx.given.words.len() > 1 && !cx.given.is(Switch::Range) {
        let [first, end] = [0, 1].map(|at| quoted_key(&cx.given.word(at)));
        eprintln!(
            "Warning: all keys from {first} up to {end} will be deleted in {SECOND_THOUGHTS:?}. Interrupt this \
             command to keep them; --range skips this delay."
        );
        sleep(SECOND_THOUGHTS).await;
    }
    cx.call(request, |done| deleted_text(done, is_hex)).await
}

pub(crate) async fn compaction(cx: Context) -> Outcome {
    let given = cx.given.text(0);
    let revision = given.parse().map_err(|error| {
        Failure::new(
            1,
            format!("bad revision ({})", not_a_number(&given, &error)),
        )
    })?;
    let physical = cx.given.is(Switch::Physical);
    let request = CompactionRequest { revision, physical };
    cx.cluster.call(request).await?;
    print(format!("compacted revision {revision}\n"))
}

/// Builds the request for `get`.
pub(crate) fn range(given: &Arguments) -> Outcome<RangeRequest> {
    if given.is(Switch::KeysOnly) && given.is(Switch::CountOnly) {
        return Err(exclusive(Switch::KeysOnly, Switch::CountOnly));
    }
    let (key, range_end) = key_range(given)?;
    let order = match &*given.option(Text::Order).to_uppercase() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad("order", given.option(Text::Order))),
    };
    let target = match &*given.option(Text::SortBy).to_uppercase() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad("target", given.option(Text::SortBy))),
    };
    let bound = |name| given.number(name).max(0);
    for (min, max) in [
        (Number::MinCreateRev, Number::MaxCreateRev),
        (Number::MinModRev, Number::MaxModRev),
    ] {
        if bound(max) > 0 && bound(min) > bound(max) {
            let [min, max] = [min, max].map(|one| format!("--{}={}", one.name(), bound(one)));
            let text = format!("{min} is larger than {max}");
            return Err(Failure::unsupported(text));
        }
    }
    Ok(RangeRequest {
        key,
        range_end,
        limit: given.number(Number::Limit),
        revision: bound(Number::Rev),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: is_serializable(given)?,
        keys_only: given.is(Switch::KeysOnly),
        count_only: given.is(Switch::CountOnly),
        min_mod_revision: bound(Number::MinModRev),
        max_mod_revision: bound(Number::MaxModRev),
        min_create_revision: bound(Number::MinCreateRev),
        max_create_revision: bound(Number::MaxCreateRev),
    })
}

fn bad(what: &str, given: &str) -> Failure {
    Failure::unsupported(format!("bad sort {what} {given}"))
}

fn exclusive(one: Switch, other: Switch) -> Failure {
    let one = one.name();
    let other = other.name();
    Failure::arguments(format!(
        "`--{one}` and `--{other}` cannot be set at the same time, choose one"
    ))
}

/// Whether the read is serializable, so that the member may serve it from its local data.
pub(crate) fn is_serializable(given: &Arguments) -> Outcome<bool> {
    match given.option(Text::Consistency) {
        "s" => Ok(true),
        "l" => Ok(false),
        other => Err(Failure::unsupported(format!(
            "unknown consistency flag {other:?}"
        ))),
    }
}

/// Builds the request for `put`. If no value is given, reads it from standard input.
pub(crate) fn put_request(given: &Arguments) -> Outcome<PutRequest> {
    let ignore_value = given.is(Switch::IgnoreValue);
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
        lease: lease_id(given.option(Text::Lease))?,
        prev_kv: given.is(Switch::PrevKv),
        ignore_value,
        ignore_lease: given.is(Switch::IgnoreLease),
    })
}

/// Builds the request for `del`.
pub(crate) fn deletion(given: &Arguments) -> Outcome<DeleteRangeRequest> {
    let (key, range_end) = key_range(given)?;
    Ok(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: given.is(Switch::PrevKv),
    })
}

/// Returns the key range selected by the arguments, `--prefix` and `--from-key`.
fn key_range(given: &Arguments) -> Outcome<(Bytes, Bytes)> {
    let prefix = given.is(Switch::Prefix);
    let from_key = given.is(Switch::FromKey);
    if prefix && from_key {
        return Err(exclusive(Switch::Prefix, Switch::FromKey));
    }
    let key = given.word(0);
    let end = given.words.get(1);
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

/// Formats key-value pairs in the `simple` format, with the key and the value on separate lines.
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

/// Formats a put response in the `simple` format.
pub(crate) fn put_text(done: &PutResponse, is_hex: bool) -> Vec<u8> {
    [b"OK\n", &pairs(&done.prev_kv, is_hex, false)[..]].concat()
}

/// Formats a delete response in the `simple` format.
pub(crate) fn deleted_text(done: &DeleteRangeResponse, is_hex: bool) -> Vec<u8> {
    let count = format!("{}\n", done.deleted).into_bytes();
    [count, pairs(&done.prev_kvs, is_hex, false)].concat()
}

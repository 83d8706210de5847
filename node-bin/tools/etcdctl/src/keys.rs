//! `get`, `put`, `del` and `compaction`.

use std::{
    io::{self, Read},
    time::Duration,
};

use bytes::Bytes;
use go_fmt::{duration, quoted};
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
const RANGE_DELETE_DELAY: Duration = Duration::from_secs(2);
/// The etcd 3.7 RPC that streams a range in chunks.
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";

pub(crate) async fn get(cx: Context) -> Outcome {
    let values_only = cx.args.is_set(Switch::PrintValueOnly);
    let counts_only = cx.args.is_set(Switch::CountOnly);
    if counts_only && cx.format != Format::Fields {
        let text = "--count-only is only for `--write-out=fields`";
        return Err(Failure::arguments(text));
    }
    if values_only && cx.format != Format::Simple {
        let text = "print-value-only is only for `--write-out=simple`";
        return Err(Failure::arguments(text));
    }
    let request = range_request(&cx.args)?;
    let is_hex = cx.is_hex;
    let simple = |response: &RangeResponse| format_kvs(&response.kvs, is_hex, values_only);
    if !cx.args.is_set(Switch::Stream) {
        return cx.call(request, simple).await;
    }
    let mut chunks = cx
        .client
        .stream(RANGE_STREAM, request.encode_to_vec().into())
        .await?;
    let mut merged = RangeResponse::default();
    while let Some(chunk) = cx
        .connection
        .with_idle_timeout(chunks.next::<RangeStreamResponse>())
        .await?
    {
        let mut chunk = chunk.range_response.unwrap_or_default();
        if cx.format == Format::Simple {
            print(simple(&chunk))?;
        } else {
            // The last chunk carries the response fields other than the key-value pairs.
            merged.kvs.append(&mut chunk.kvs);
            merged = RangeResponse {
                kvs: merged.kvs,
                ..chunk
            };
        }
    }
    cx.print_response(RangeRequest::PATH, &merged, simple)
}

pub(crate) async fn put(cx: Context) -> Outcome {
    let request = put_request(&cx.args)?;
    let is_hex = cx.is_hex;
    cx.call(request, |response| format_put(response, is_hex))
        .await
}

pub(crate) async fn delete(cx: Context) -> Outcome {
    let request = delete_request(&cx.args)?;
    let is_hex = cx.is_hex;
    if cx.args.positionals.len() > 1 && !cx.args.is_set(Switch::Range) {
        let [first, end] = [0, 1].map(|index| quoted_key(&cx.args.positional(index)));
        eprintln!(
            "Warning: all keys from {first} up to {end} will be deleted in {}. Interrupt this \
             command to keep them; --range skips this delay.",
            duration::format(RANGE_DELETE_DELAY)
        );
        sleep(RANGE_DELETE_DELAY).await;
    }
    cx.call(request, |response| format_delete(response, is_hex))
        .await
}

pub(crate) async fn compaction(cx: Context) -> Outcome {
    let text = cx.args.positional_text(0);
    let revision = text.parse().map_err(|error| {
        Failure::new(1, format!("bad revision ({})", not_a_number(&text, &error)))
    })?;
    let physical = cx.args.is_set(Switch::Physical);
    let request = CompactionRequest { revision, physical };
    cx.client.call(request).await?;
    print(format!("compacted revision {revision}\n"))
}

/// Builds the request for `get`.
pub(crate) fn range_request(args: &Arguments) -> Outcome<RangeRequest> {
    if args.is_set(Switch::KeysOnly) && args.is_set(Switch::CountOnly) {
        return Err(mutually_exclusive(Switch::KeysOnly, Switch::CountOnly));
    }
    let (key, range_end) = key_range(args)?;
    let order = match &*args.option(Text::Order).to_uppercase() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad_sort_option("order", args.option(Text::Order))),
    };
    let target = match &*args.option(Text::SortBy).to_uppercase() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad_sort_option("target", args.option(Text::SortBy))),
    };
    let bound = |name| args.number(name).max(0);
    for (min, max) in [
        (Number::MinCreateRev, Number::MaxCreateRev),
        (Number::MinModRev, Number::MaxModRev),
    ] {
        if bound(max) > 0 && bound(min) > bound(max) {
            let [min, max] =
                [min, max].map(|option| format!("--{}={}", option.name(), bound(option)));
            let text = format!("{min} is larger than {max}");
            return Err(Failure::unsupported(text));
        }
    }
    Ok(RangeRequest {
        key,
        range_end,
        limit: args.number(Number::Limit),
        revision: bound(Number::Rev),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: is_serializable(args)?,
        keys_only: args.is_set(Switch::KeysOnly),
        count_only: args.is_set(Switch::CountOnly),
        min_mod_revision: bound(Number::MinModRev),
        max_mod_revision: bound(Number::MaxModRev),
        min_create_revision: bound(Number::MinCreateRev),
        max_create_revision: bound(Number::MaxCreateRev),
    })
}

fn bad_sort_option(kind: &str, value: &str) -> Failure {
    Failure::unsupported(format!("bad sort {kind} {value}"))
}

fn mutually_exclusive(first: Switch, second: Switch) -> Failure {
    let first = first.name();
    let second = second.name();
    Failure::arguments(format!(
        "`--{first}` and `--{second}` cannot be set at the same time, choose one"
    ))
}

/// Whether the read is serializable, so that the member may serve it from its local data.
pub(crate) fn is_serializable(args: &Arguments) -> Outcome<bool> {
    match args.option(Text::Consistency) {
        "s" => Ok(true),
        "l" => Ok(false),
        other => Err(Failure::unsupported(format!(
            "unknown consistency flag {}",
            quoted(other)
        ))),
    }
}

/// Builds the request for `put`. If no value is given, reads it from standard input.
pub(crate) fn put_request(args: &Arguments) -> Outcome<PutRequest> {
    let ignore_value = args.is_set(Switch::IgnoreValue);
    let value = match (args.positionals.get(1), ignore_value) {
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
        key: args.positional(0),
        value,
        lease: lease_id(args.option(Text::Lease))?,
        prev_kv: args.is_set(Switch::PrevKv),
        ignore_value,
        ignore_lease: args.is_set(Switch::IgnoreLease),
    })
}

/// Builds the request for `del`.
pub(crate) fn delete_request(args: &Arguments) -> Outcome<DeleteRangeRequest> {
    let (key, range_end) = key_range(args)?;
    Ok(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: args.is_set(Switch::PrevKv),
    })
}

/// Returns the key range selected by the arguments, `--prefix` and `--from-key`.
fn key_range(args: &Arguments) -> Outcome<(Bytes, Bytes)> {
    let prefix = args.is_set(Switch::Prefix);
    let from_key = args.is_set(Switch::FromKey);
    if prefix && from_key {
        return Err(mutually_exclusive(Switch::Prefix, Switch::FromKey));
    }
    let key = args.positional(0);
    let end = args.positionals.get(1);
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
pub(crate) fn format_kvs<'a>(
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
                text.extend(kvstore::pb::key_text::hex(part).bytes());
            } else {
                text.extend_from_slice(part);
            }
            text.push(b'\n');
        }
    }
    text
}

/// Formats a put response in the `simple` format.
pub(crate) fn format_put(response: &PutResponse, is_hex: bool) -> Vec<u8> {
    [b"OK\n", &format_kvs(&response.prev_kv, is_hex, false)[..]].concat()
}

/// Formats a delete response in the `simple` format.
pub(crate) fn format_delete(response: &DeleteRangeResponse, is_hex: bool) -> Vec<u8> {
    let count = format!("{}\n", response.deleted).into_bytes();
    [count, format_kvs(&response.prev_kvs, is_hex, false)].concat()
}

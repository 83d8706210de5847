//! `watch`: prints changes, or runs a command for each.

use std::{
    env, future,
    io::{self, BufRead},
    thread,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use go_fmt::quoted;
use kvstore::{
    methods::Method,
    pb::{
        etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse},
        mvccpb::Event,
    },
};
use node_cli::quotes::split_words;
use node_client::{Watch, keys::prefix};
use tokio::sync::{mpsc, watch};

use super::{
    Arguments, Context, Failure, Outcome, child_process, keys,
    options::{Number, Switch},
    parse_line, print, retry_transient,
};

/// Maximum number of input lines to buffer.
const MAX_BUFFERED_LINES: usize = 16;

pub(crate) async fn watch(cx: Context) -> Outcome {
    let env_keys = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
    let env_keys = env_keys.map(|name| env::var(name).unwrap_or_default());
    if env_keys[0].is_empty() && !env_keys[1].is_empty() {
        let message = format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}",
            quoted(&env_keys[1])
        );
        return Err(Failure::arguments(message));
    }
    if cx.args.is_set(Switch::Interactive) {
        return interactive(cx, &env_keys).await;
    }
    let (request, command) = build_request(&cx.args, &env_keys)?;
    // Nothing is ever sent on this channel, because only interactive mode requests progress notifications.
    let (_progress_tx, progress_rx) = watch::channel(());
    follow(&cx, Watch::new(&cx.client, request), &command, progress_rx).await?;
    Err(Failure::new(5, "watch is canceled by the server"))
}

/// Builds the watch request from the arguments, and returns it with the command to run for each event.
fn build_request(
    args: &Arguments,
    env_keys: &[String; 2],
) -> Outcome<(WatchCreateRequest, Vec<Bytes>)> {
    let mut keys = args.positionals.clone();
    if !env_keys[0].is_empty() {
        if !keys.is_empty() {
            let message = "bad number of arguments (found conflicting environment key)";
            return Err(Failure::arguments(message));
        }
        keys = env_keys
            .iter()
            .filter(|key| !key.is_empty())
            .cloned()
            .map(Bytes::from)
            .collect();
    }
    let is_prefix = args.is_set(Switch::Prefix);
    let (key, range_end) = match &keys[..] {
        [key] if is_prefix => prefix(key),
        [key] => (key.clone(), Bytes::new()),
        [_, _] if is_prefix => {
            let message = "`range_end` and `--prefix` are mutually exclusive";
            return Err(Failure::arguments(message));
        }
        [key, end, ..] => (key.clone(), end.clone()),
        [] => return Err(Failure::arguments("bad number of arguments")),
    };
    let request = WatchCreateRequest {
        key,
        range_end,
        start_revision: args.number(Number::Rev),
        progress_notify: args.is_set(Switch::ProgressNotify),
        prev_kv: args.is_set(Switch::PrevKv),
        ..WatchCreateRequest::default()
    };
    Ok((request, args.trailing_command()))
}

/// Prints events until the server cancels the watch. Requests a progress notification whenever `progress_rx` changes.
async fn follow(
    cx: &Context,
    watch: Watch,
    command: &[Bytes],
    mut progress_rx: watch::Receiver<()>,
) -> Outcome {
    let mut watch = watch.resume_like_etcd();
    loop {
        // Like upstream etcdctl, keep retrying while members are down. Fail if the member has no leader, because the
        // calling script may have other endpoints to try.
        let next = retry_transient(async || watch.next().await, |error| !error.is_leaderless());
        let mut response = tokio::select! {
            response = next => response?,
            Ok(()) = progress_rx.changed() => {
                watch.request_progress();
                continue;
            }
        };
        if response.canceled {
            eprintln!("watch was canceled ({})", cancel_reason(&response));
        } else if response.events.is_empty() {
            let revision = response.header.map_or(0, |header| header.revision);
            print(format!("progress notify: {revision}\n"))?;
        }
        // etcd's Go client does not expose these fields.
        response.watch_id = 0;
        response.cancel_reason = String::new();
        cx.print_response(WatchRequest::PATH, &response, |response| {
            format_events(response, cx.is_hex)
        })?;
        if response.canceled {
            return Ok(());
        }
        if !command.is_empty() {
            let revision = response.header.map_or(0, |header| header.revision);
            for event in &response.events {
                run_command_for_event(event, revision, command).await?;
            }
        }
    }
}

fn cancel_reason(response: &WatchResponse) -> &str {
    match (response.compact_revision, &*response.cancel_reason) {
        (0, "") => "etcdserver: mvcc: required revision is a future revision",
        (0, reason) => reason,
        _ => "etcdserver: mvcc: required revision has been compacted",
    }
}

fn format_events(response: &WatchResponse, is_hex: bool) -> Vec<u8> {
    let events = response.events.iter().flat_map(|event| {
        let kind = format!("{}\n", event.r#type().as_str_name()).into_bytes();
        [
            kind,
            keys::format_kvs(event.prev_kv.iter().chain(&event.kv), is_hex, false),
        ]
        .concat()
    });
    events.collect()
}

/// Runs the command for an event, passing the event in environment variables.
async fn run_command_for_event(event: &Event, revision: i64, command: &[Bytes]) -> Outcome {
    let kv = event.kv.clone().unwrap_or_default();
    let kind = event.r#type().as_str_name();
    let variables = [
        ("ETCD_WATCH_REVISION", revision.to_string()),
        ("ETCD_WATCH_EVENT_TYPE", quoted(kind)),
        ("ETCD_WATCH_KEY", quoted(&kv.key)),
        ("ETCD_WATCH_VALUE", quoted(&kv.value)),
    ];
    let result = child_process::run(command, variables, future::pending()).await;
    result.map_err(|failure| {
        let quoted_args: Vec<String> = command.iter().map(quoted).collect();
        eprintln!(
            "command [{}] error ({})",
            quoted_args.join(" "),
            failure.message
        );
        Failure::new(1, "")
    })
}

/// Starts a watch for each line of standard input.
async fn interactive(cx: Context, env_keys: &[String; 2]) -> Outcome {
    let (line_tx, mut lines) = mpsc::channel(MAX_BUFFERED_LINES);
    // Reading standard input cannot be interrupted, so this thread runs until the process exits.
    thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            if line_tx.blocking_send(line).is_err() {
                return;
            }
        }
    });
    let (progress_tx, progress_rx) = watch::channel(());
    let mut watches = FuturesUnordered::new();
    loop {
        let line: String = tokio::select! {
            line = lines.recv() => {
                line.ok_or_else(|| Failure::input("error reading watch request line: EOF"))?
            }
            Some(result) = watches.next() => match result {
                Ok(()) => continue,
                Err(failure) => return Err(failure),
            },
        };
        let invalid = |reason: &str| eprintln!("Invalid command {line} ({reason})");
        let Some(tokens) = split_words(&line).filter(|tokens| !tokens.is_empty()) else {
            eprintln!("Invalid command: {line} (watch and progress supported)");
            continue;
        };
        match &tokens[0][..] {
            b"watch" if tokens.len() < 2 && env_keys[0].is_empty() => {
                invalid("command type or key is not provided");
            }
            b"watch" => {
                let parsed =
                    parse_line(tokens).and_then(|(_, args)| build_request(&args, env_keys));
                match parsed {
                    Ok((request, command)) => {
                        let cx = &cx;
                        let progress_rx = progress_rx.clone();
                        let watch = Watch::new(&cx.client, request);
                        watches.push(async move { follow(cx, watch, &command, progress_rx).await });
                    }
                    Err(failure) => invalid(&failure.message),
                }
            }
            b"progress" => {
                // Cannot fail: `progress_rx` is a live receiver.
                let _ = progress_tx.send(());
            }
            _ => invalid("only support watch"),
        }
    }
}

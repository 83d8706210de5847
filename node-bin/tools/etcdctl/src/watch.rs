//! `watch`: prints changes, or runs a command for each.

use std::{
    env, future,
    io::{self, BufRead},
    thread,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use kvstore::{
    methods::Method,
    pb::{
        etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse},
        mvccpb::Event,
    },
};
use node_cli::quotes::{quoted, words};
use node_client::{Watch, keys::prefix};
use tokio::sync::{mpsc, watch};

use super::{
    Arguments, Context, Failure, Outcome, given, keys,
    options::{Number, Switch},
    print, program, wait_out,
};

/// Maximum number of input lines to buffer.
const LINES_MAX: usize = 16;

pub(crate) async fn watch(cx: Context) -> Outcome {
    let named = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
    let named = named.map(|name| env::var(name).unwrap_or_default());
    if named[0].is_empty() && !named[1].is_empty() {
        let text = format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={:?}",
            named[1]
        );
        return Err(Failure::arguments(text));
    }
    if cx.given.is(Switch::Interactive) {
        return interactive(cx, &named).await;
    }
    let (request, command) = request(&cx.given, &named)?;
    // Nothing is ever sent on this channel, because only interactive mode requests progress notifications.
    let (_reports, asked) = watch::channel(());
    follow(&cx, Watch::new(&cx.cluster, request), &command, asked).await?;
    Err(Failure::new(5, "watch is canceled by the server"))
}

/// Builds the watch request from the arguments, and returns it with the command to run for each event.
fn request(given: &Arguments, named: &[String; 2]) -> Outcome<(WatchCreateRequest, Vec<Bytes>)> {
    let mut keys = given.words.clone();
    if !named[0].is_empty() {
        if !keys.is_empty() {
            let text = "bad number of arguments (found conflicting environment key)";
            return Err(Failure::arguments(text));
        }
        keys = named
            .iter()
            .filter(|key| !key.is_empty())
            .cloned()
            .map(Bytes::from)
            .collect();
    }
    let is_prefix = given.is(Switch::Prefix);
    let (key, range_end) = match &keys[..] {
        [key] if is_prefix => prefix(key),
        [key] => (key.clone(), Bytes::new()),
        [_, _] if is_prefix => {
            let text = "`range_end` and `--prefix` are mutually exclusive";
            return Err(Failure::arguments(text));
        }
        [key, end, ..] => (key.clone(), end.clone()),
        [] => return Err(Failure::arguments("bad number of arguments")),
    };
    let request = WatchCreateRequest {
        key,
        range_end,
        start_revision: given.number(Number::Rev),
        progress_notify: given.is(Switch::ProgressNotify),
        prev_kv: given.is(Switch::PrevKv),
        ..WatchCreateRequest::default()
    };
    Ok((request, given.command()))
}

/// Prints events until the server cancels the watch. Requests a progress notification whenever `reports` changes.
async fn follow(
    cx: &Context,
    watch: Watch,
    command: &[Bytes],
    mut reports: watch::Receiver<()>,
) -> Outcome {
    let mut watch = watch.resume_as_go();
    loop {
        // Like upstream etcdctl, keep retrying while members are down. Fail if the member has no leader, because the
        // calling script may have other endpoints to try.
        let next = wait_out(async || watch.next().await, |error| !error.is_leaderless());
        let mut response = tokio::select! {
            response = next => response?,
            Ok(()) = reports.changed() => {
                watch.report_progress();
                continue;
            }
        };
        if response.canceled {
            eprintln!("watch was canceled ({})", why(&response));
        } else if response.events.is_empty() {
            let revision = response.header.map_or(0, |header| header.revision);
            print(format!("progress notify: {revision}\n"))?;
        }
        // etcd's Go client does not expose these fields.
        response.watch_id = 0;
        response.cancel_reason = String::new();
        cx.show(WatchRequest::PATH, &response, |response| {
            text(response, cx.is_hex)
        })?;
        if response.canceled {
            return Ok(());
        }
        if !command.is_empty() {
            let revision = response.header.map_or(0, |header| header.revision);
            for event in &response.events {
                run_for(event, revision, command).await?;
            }
        }
    }
}

fn why(response: &WatchResponse) -> &str {
    match (response.compact_revision, &*response.cancel_reason) {
        (0, "") => "etcdserver: mvcc: required revision is a future revision",
        (0, reason) => reason,
        _ => "etcdserver: mvcc: required revision has been compacted",
    }
}

fn text(response: &WatchResponse, is_hex: bool) -> Vec<u8> {
    let events = response.events.iter().flat_map(|event| {
        let kind = format!("{}\n", event.r#type().as_str_name()).into_bytes();
        [
            kind,
            keys::pairs(event.prev_kv.iter().chain(&event.kv), is_hex, false),
        ]
        .concat()
    });
    events.collect()
}

/// Runs the command for an event, passing the event in environment variables.
async fn run_for(event: &Event, revision: i64, command: &[Bytes]) -> Outcome {
    let pair = event.kv.clone().unwrap_or_default();
    let kind = event.r#type().as_str_name();
    let variables = [
        ("ETCD_WATCH_REVISION", revision.to_string()),
        ("ETCD_WATCH_EVENT_TYPE", format!("{kind:?}")),
        ("ETCD_WATCH_KEY", quoted(&pair.key)),
        ("ETCD_WATCH_VALUE", quoted(&pair.value)),
    ];
    let ended = program::run(command, variables, future::pending()).await;
    ended.map_err(|failure| {
        let words: Vec<String> = command.iter().map(|word| quoted(word)).collect();
        eprintln!("command [{}] error ({})", words.join(" "), failure.text);
        Failure::new(1, "")
    })
}

/// Starts a watch for each line of standard input.
async fn interactive(cx: Context, named: &[String; 2]) -> Outcome {
    let (to_handle, mut lines) = mpsc::channel(LINES_MAX);
    // Reading standard input cannot be interrupted, so this thread runs until the process exits.
    thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            if to_handle.blocking_send(line).is_err() {
                return;
            }
        }
    });
    let (reports, asked) = watch::channel(());
    let mut watches = FuturesUnordered::new();
    loop {
        let line: String = tokio::select! {
            line = lines.recv() => {
                line.ok_or_else(|| Failure::input("error reading watch request line: EOF"))?
            }
            Some(ended) = watches.next() => match ended {
                Ok(()) => continue,
                Err(failure) => return Err(failure),
            },
        };
        let invalid = |why: &str| eprintln!("Invalid command {line} ({why})");
        let Some(words) = words(&line).filter(|words| !words.is_empty()) else {
            eprintln!("Invalid command: {line} (watch and progress supported)");
            continue;
        };
        match &words[0][..] {
            b"watch" if words.len() < 2 && named[0].is_empty() => {
                invalid("command type or key is not provided");
            }
            b"watch" => {
                let parsed = given(words).and_then(|(_, given)| request(&given, named));
                match parsed {
                    Ok((request, command)) => {
                        let cx = &cx;
                        let asked = asked.clone();
                        let watch = Watch::new(&cx.cluster, request);
                        watches.push(async move { follow(cx, watch, &command, asked).await });
                    }
                    Err(failure) => invalid(&failure.text),
                }
            }
            b"progress" => {
                // Cannot fail: `asked` is a live receiver.
                let _ = reports.send(());
            }
            _ => invalid("only support watch"),
        }
    }
}

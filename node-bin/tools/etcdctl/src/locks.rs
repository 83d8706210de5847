//! `lock` and `elect`.
//!
//! Invariant: the child command starts only while the lock is held, and receives SIGTERM if the lock may have been
//! lost.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use go_fmt::quoted;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{RangeRequest, RangeResponse},
};
use node_cli::shutdown_signal;
use node_client::{Contender, Error};
use node_go::duration;
use tokio::time::{sleep, timeout};

use super::{
    Context, Failure, Outcome, child_process, keys,
    options::{Number, Switch, Text},
    retry_transient,
};

/// Session TTL for elections, in seconds. As in upstream etcdctl, it also applies to a lock with `--ttl=0`.
const SESSION_TTL: i64 = 60;
/// Timeout for releasing a lock. It is long enough to outlast a leader election.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn lock(cx: Context) -> Outcome {
    let text = cx.args.option(Text::Timeout);
    let limit = duration::flag(text)
        .map_err(|error| Failure::arguments(format!("bad --timeout {} ({error})", quoted(text))))?;
    let ttl = cx.args.number(Number::Ttl);
    let command = &cx.args.positionals[1..];
    let ttl = if ttl > 0 { ttl } else { SESSION_TTL };
    acquire_and_hold(&cx, Bytes::new(), ttl, limit, command).await
}

pub(crate) async fn elect(cx: Context) -> Outcome {
    match (
        cx.args.positionals.get(1).cloned(),
        cx.args.is_set(Switch::Listen),
    ) {
        (Some(_), true) => Err(Failure::arguments("proposal given but -l is set")),
        (None, false) => Err(Failure::arguments("no proposal argument but -l not set")),
        (Some(value), false) => {
            acquire_and_hold(&cx, value, SESSION_TTL, Duration::ZERO, &[]).await
        }
        (None, true) => {
            let signal = shutdown_signal(&[])?;
            tokio::select! {
                result = observe(&cx) => result,
                () = signal => Ok(()),
            }
        }
    }
}

/// Waits to acquire the lock or win the election, for at most `limit` (0 means no limit). Then runs the child command.
/// If there is none, prints the key and waits for a signal.
async fn acquire_and_hold(
    cx: &Context,
    value: Bytes,
    ttl: i64,
    limit: Duration,
    command: &[Bytes],
) -> Outcome {
    let early_signal = shutdown_signal(&[])?;
    let late_signal = shutdown_signal(&[])?;
    let mut canceled = pin!(async {
        tokio::select! {
            () = early_signal => Failure::new(1, "context canceled"),
            () = sleep(limit), if !limit.is_zero() => {
                let limit = duration::format(limit);
                Failure::new(1, format!("could not acquire the lock within --timeout={limit}"))
            }
        }
    });
    // The client retries during a leader change, but must not exceed `--command-timeout`.
    let client = (cx.client).with_retry_timeout(
        cx.connection
            .effective_command_timeout()
            .unwrap_or(Duration::MAX),
    );
    let contender = tokio::select! {
        contender = client.contend(cx.args.positional(0), value, ttl) => contender?,
        failure = &mut canceled => return Err(failure),
    };
    let revision = tokio::select! {
        biased;
        acquired = contender.acquire() => acquired?,
        failure = &mut canceled => {
            // If this fails, the key is deleted when its lease expires.
            let _ = release(contender).await;
            return Err(failure);
        }
    };
    if !command.is_empty() {
        return run(contender, revision, command).await;
    }
    print_key(cx, &contender).await?;
    tokio::select! {
        () = late_signal => release(contender).await,
        () = contender.lost() => Err(Error::Expired.into()),
    }
}

/// Runs a command while holding the lock.
async fn run(contender: Contender, revision: i64, command: &[Bytes]) -> Outcome {
    let key = String::from_utf8_lossy(&contender.key().key).into_owned();
    let variables = [
        ("ETCD_LOCK_KEY", key),
        ("ETCD_LOCK_REV", revision.to_string()),
    ];
    let mut is_lost = false;
    let lost = async {
        contender.lost().await;
        is_lost = true;
        eprintln!("The lock was lost; sending SIGTERM to the command.");
    };
    let result = child_process::run(command, variables, lost).await;
    if is_lost {
        return Err(Error::Expired.into());
    }
    release(contender).await?;
    result
}

async fn release(contender: Contender) -> Outcome {
    let timeout_message = "cannot release the lock, because no member responded; it will be released when its lease expires";
    let result = timeout(RELEASE_TIMEOUT, contender.leave()).await;
    Ok(result.map_err(|_| Failure::new(1, timeout_message))??)
}

/// Prints the key and its value.
async fn print_key(cx: &Context, contender: &Contender) -> Outcome {
    let request = RangeRequest {
        key: contender.key().key.clone(),
        ..RangeRequest::default()
    };
    let response = cx.client.call(request).await?;
    if response.kvs.is_empty() {
        return Err(Error::Expired.into());
    }
    print(cx, &response)
}

/// Prints each new leader of an election.
async fn observe(cx: &Context) -> Outcome {
    let mut observer = cx.client.observe(cx.args.positional(0));
    loop {
        let (header, leader) = retry_transient(async || observer.next().await, |_| true).await?;
        let response = RangeResponse {
            header: Some(header),
            kvs: vec![leader],
            ..RangeResponse::default()
        };
        print(cx, &response)?;
    }
}

fn print(cx: &Context, response: &RangeResponse) -> Outcome {
    cx.print_response(RangeRequest::PATH, response, |response| {
        keys::format_kvs(&response.kvs, cx.is_hex, false)
    })
}

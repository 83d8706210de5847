//! `lock` and `elect`.
//!
//! Invariant: the child command starts only while the lock is held, and receives SIGTERM if the lock may have been
//! lost.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{RangeRequest, RangeResponse},
};
use node_cli::interruption;
use node_client::{Contender, Error};
use node_go::duration;
use tokio::time::{sleep, timeout};

use super::{
    Context, Failure, Outcome, keys,
    options::{Number, Switch, Text},
    program, wait_out,
};

/// Session TTL for elections, in seconds. As in upstream etcdctl, it also applies to a lock with `--ttl=0`.
const SESSION_TTL: i64 = 60;
/// Timeout for releasing a lock. It is long enough to outlast a leader election.
const LEAVE_DEADLINE: Duration = Duration::from_secs(5);

pub(crate) async fn lock(cx: Context) -> Outcome {
    let given = cx.given.option(Text::Timeout);
    let limit = duration::flag(given)
        .map_err(|error| Failure::arguments(format!("bad --timeout {given:?} ({error})")))?;
    let ttl = cx.given.number(Number::Ttl);
    let command = &cx.given.words[1..];
    let ttl = if ttl > 0 { ttl } else { SESSION_TTL };
    hold(&cx, Bytes::new(), (ttl, limit), command).await
}

pub(crate) async fn elect(cx: Context) -> Outcome {
    match (cx.given.words.get(1).cloned(), cx.given.is(Switch::Listen)) {
        (Some(_), true) => Err(Failure::arguments("proposal given but -l is set")),
        (None, false) => Err(Failure::arguments("no proposal argument but -l not set")),
        (Some(value), false) => hold(&cx, value, (SESSION_TTL, Duration::ZERO), &[]).await,
        (None, true) => {
            let signal = interruption(&[])?;
            tokio::select! {
                ended = observe(&cx) => ended,
                () = signal => Ok(()),
            }
        }
    }
}

/// Waits to acquire the lock or win the election, for at most `limit` (0 means no limit). Then runs the child command.
/// If there is none, prints the key and waits for a signal.
async fn hold(
    cx: &Context,
    value: Bytes,
    (ttl, limit): (i64, Duration),
    command: &[Bytes],
) -> Outcome {
    let early_signal = interruption(&[])?;
    let late_signal = interruption(&[])?;
    let mut given_up = pin!(async {
        tokio::select! {
            () = early_signal => Failure::new(1, "context canceled"),
            () = sleep(limit), if !limit.is_zero() => {
                let limit = duration::format(limit);
                Failure::new(1, format!("could not acquire the lock within --timeout={limit}"))
            }
        }
    });
    // The client retries during a leader change, but must not exceed `--command-timeout`.
    let cluster = (cx.cluster).with_patience(cx.connection.limit().unwrap_or(Duration::MAX));
    let mine = tokio::select! {
        mine = cluster.contend(cx.given.word(0), value, ttl) => mine?,
        failure = &mut given_up => return Err(failure),
    };
    let revision = tokio::select! {
        biased;
        turn = mine.turn() => turn?,
        failure = &mut given_up => {
            // If this fails, the key is deleted when its lease expires.
            let _ = leave(mine).await;
            return Err(failure);
        }
    };
    if !command.is_empty() {
        return run(mine, revision, command).await;
    }
    show(cx, &mine).await?;
    tokio::select! {
        () = late_signal => leave(mine).await,
        () = mine.lost() => Err(Error::Expired.into()),
    }
}

/// Runs a command while holding the lock.
async fn run(mine: Contender, revision: i64, command: &[Bytes]) -> Outcome {
    let key = String::from_utf8_lossy(&mine.key().key).into_owned();
    let variables = [
        ("ETCD_LOCK_KEY", key),
        ("ETCD_LOCK_REV", revision.to_string()),
    ];
    let mut is_lost = false;
    let lost = async {
        mine.lost().await;
        is_lost = true;
        eprintln!("The lock was lost; sending SIGTERM to the command.");
    };
    let ended = program::run(command, variables, lost).await;
    if is_lost {
        return Err(Error::Expired.into());
    }
    leave(mine).await?;
    ended
}

async fn leave(mine: Contender) -> Outcome {
    let late = "cannot release the lock, because no member responded; it will be released when its lease expires";
    let left = timeout(LEAVE_DEADLINE, mine.leave()).await;
    Ok(left.map_err(|_| Failure::new(1, late))??)
}

/// Prints the key and its value.
async fn show(cx: &Context, mine: &Contender) -> Outcome {
    let request = RangeRequest {
        key: mine.key().key.clone(),
        ..RangeRequest::default()
    };
    let found = cx.cluster.call(request).await?;
    if found.kvs.is_empty() {
        return Err(Error::Expired.into());
    }
    print(cx, &found)
}

/// Prints each new leader of an election.
async fn observe(cx: &Context) -> Outcome {
    let mut observer = cx.cluster.observe(cx.given.word(0));
    loop {
        let (header, leader) = wait_out(async || observer.next().await, |_| true).await?;
        let found = RangeResponse {
            header: Some(header),
            kvs: vec![leader],
            ..RangeResponse::default()
        };
        print(cx, &found)?;
    }
}

fn print(cx: &Context, found: &RangeResponse) -> Outcome {
    cx.show(RangeRequest::PATH, found, |found| {
        keys::pairs(&found.kvs, cx.is_hex, false)
    })
}

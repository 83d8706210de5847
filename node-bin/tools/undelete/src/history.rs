//! Reads the events that a cluster has retained, by watching from the oldest revision.
//!
//! Invariant: the read ends only on proof that it is complete, which is an event or a progress notification at the
//! newest revision. An idle watch proves nothing, because a member may still be reading its history.

use std::{cell::RefCell, future::pending, time::Duration};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kvstore::pb::{
    etcdserverpb::{WatchCreateRequest, WatchResponse},
    mvccpb::Event,
};
use node_cli::{
    failure::{Failure, Outcome},
    progress::{self, note},
};
use node_client::{Client, Error, Watch, keys::OPEN_END};
use tokio::time::sleep;

use crate::Context;

/// Idle time before requesting a progress notification. etcd pauses for 100 ms between batches of history.
const IDLE_DELAY: Duration = Duration::from_millis(500);
/// Number of unanswered progress requests after which the endpoint is assumed to ignore them.
const MAX_IGNORED_PROGRESS_REQUESTS: usize = 6;
/// Interval between messages during a long read. The spinner is visible only on a terminal.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);
/// The end of a watch on all keys. etcd's gRPC proxy rejects a watch from `\0` to `\0`.
const LAST_KEY: &[u8] = &[0xff; 64];

/// The start and end of a range of keys, as in a request.
type KeyRange = (Bytes, Bytes);

/// Passes the events in these disjoint ranges to `add`, at least up to revision `newest`. Returns what `add` has
/// collected, and the oldest revision that can still be read. Events up to that revision may be missing.
pub(super) async fn read<T: Default>(
    cx: &Context,
    ranges: &[KeyRange],
    newest: i64,
    add: impl Fn(&mut T, &Event),
) -> Outcome<(T, i64)> {
    let spinner = progress::spinner("reading the history");
    let work = async {
        tokio::select! {
            result = collect(cx, ranges, newest, &add) => return result,
            () = ignores_progress_requests(&cx.client, ranges, newest) => {}
        }
        let warning = "Warning: the endpoint does not answer progress requests, so the history of all keys is \
                       being read. If it is a proxy, connecting to a member is faster";
        spinner.suspend(|| note(warning));
        // Every revision has an event, so a watch on all keys reaches `newest` without a progress notification.
        let add_if_in_range = |collected: &mut T, event: &Event| {
            let key = event.kv.as_ref().map_or(&[][..], |record| &record.key[..]);
            if ranges.iter().any(|range| contains(range, key)) {
                add(collected, event);
            }
        };
        let all_keys = [(OPEN_END.into(), LAST_KEY.into())];
        collect(cx, &all_keys, newest, &add_if_in_range).await
    };
    let reminders = async {
        loop {
            sleep(REMINDER_INTERVAL).await;
            spinner.suspend(|| note("Still reading the history"));
        }
    };
    tokio::select! {
        result = work => result,
        never = reminders => never,
    }
}

fn contains((start, end): &KeyRange, key: &[u8]) -> bool {
    match &end[..] {
        [] => start == key,
        end => &start[..] <= key && (end == OPEN_END || key < end),
    }
}

/// Completes only if the endpoint ignores progress requests, as etcd's gRPC proxy does. A member also ignores them for
/// a watch that has not caught up, so this uses separate watches with little history to read.
async fn ignores_progress_requests(client: &Client, ranges: &[KeyRange], newest: i64) {
    let Some((key, _)) = ranges.first() else {
        return pending().await;
    };
    // Neither is enough by itself: the newest revision may be a large delete that takes long to read, and older etcd
    // versions start a watch without a revision in the future, so they may ignore its requests until the next write.
    tokio::join!(
        receives_no_progress_notification(client, key, newest),
        receives_no_progress_notification(client, key, 0)
    );
}

/// Completes only if a watch from this revision gets no response to its progress requests.
async fn receives_no_progress_notification(client: &Client, key: &Bytes, start_revision: i64) {
    let request = WatchCreateRequest {
        key: key.clone(),
        start_revision,
        ..WatchCreateRequest::default()
    };
    let mut watch = Watch::new(client, request);
    let mut requests = 0;
    while requests <= MAX_IGNORED_PROGRESS_REQUESTS {
        tokio::select! {
            response = watch.next() => {
                // The other watches report errors.
                if !response.is_ok_and(|response| !response.events.is_empty()) {
                    return pending().await;
                }
            }
            result = wait_until_idle(client, key) => {
                watch.request_progress();
                requests += usize::from(result.is_ok());
            }
        }
    }
}

async fn collect<T: Default>(
    cx: &Context,
    ranges: &[KeyRange],
    newest: i64,
    add: &impl Fn(&mut T, &Event),
) -> Outcome<(T, i64)> {
    let collected = RefCell::new(T::default());
    let visit = |event: &Event| add(&mut collected.borrow_mut(), event);
    let scans = ranges.iter().map(|range| scan(cx, range, newest, &visit));
    let oldest = try_join_all(scans).await?.into_iter().fold(1, i64::max);
    Ok((collected.into_inner(), oldest))
}

/// Visits the events in one range. Returns the oldest revision that can still be read.
async fn scan(
    cx: &Context,
    (key, range_end): &KeyRange,
    newest: i64,
    visit: &impl Fn(&Event),
) -> Outcome<i64> {
    let mut oldest = 1;
    while oldest < newest {
        let request = WatchCreateRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            start_revision: oldest + 1,
            ..WatchCreateRequest::default()
        };
        let mut watch = Watch::new(&cx.client, request);
        let cancel_response = loop {
            let response = next_response(&cx.client, key, &mut watch, newest);
            let response = cx.connection.with_idle_timeout(response).await?;
            if response.canceled {
                break response;
            }
            response.events.iter().for_each(visit);
            if delivered_revision(&response) >= newest {
                return Ok(oldest);
            }
        };
        // The compaction revision is reported only when a watch is canceled.
        if cancel_response.compact_revision <= oldest {
            let reason = match &*cancel_response.cancel_reason {
                "" => "the watch was canceled; if the endpoint is a proxy, connect to a member",
                reason => reason,
            };
            let message = format!("cannot read the history: {reason}");
            return Err(Failure::new(1, message));
        }
        oldest = cancel_response.compact_revision;
    }
    Ok(oldest)
}

/// Returns the next watch response. If the watch is idle, requests a progress notification, and returns it only if it
/// has reached revision `newest`.
async fn next_response(
    client: &Client,
    key: &Bytes,
    watch: &mut Watch,
    newest: i64,
) -> Result<WatchResponse, Error> {
    let mut has_requested_progress = false;
    loop {
        let response = tokio::select! {
            response = watch.next() => response?,
            result = wait_until_idle(client, key) => {
                result?;
                watch.request_progress();
                has_requested_progress = true;
                continue;
            }
        };
        let is_progress_notification = !response.canceled && response.events.is_empty();
        if !is_progress_notification
            || (has_requested_progress && delivered_revision(&response) >= newest)
        {
            return Ok(response);
        }
    }
}

/// Waits until the member has had time to send more of the history.
///
/// etcd 3.4.16 sends progress notifications even for a watch that has not caught up. However, it does not create new
/// watches while it is reading history. Creating a second watch therefore waits until that read has finished.
async fn wait_until_idle(client: &Client, key: &Bytes) -> Result<(), Error> {
    sleep(IDLE_DELAY).await;
    client.key(key).watch().await.map(drop)
}

/// Returns the revision up to which the watch has delivered all events.
fn delivered_revision(response: &WatchResponse) -> i64 {
    match response.events.last().and_then(|event| event.kv.as_ref()) {
        Some(last) => last.mod_revision,
        None => response.header.unwrap_or_default().revision,
    }
}

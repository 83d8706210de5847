//! Tests of `node-client` futures that are dropped before they complete. The leases outlive the tests, so none of them
//! expires.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use futures_util::FutureExt;
use kvstore::pb::etcdserverpb::LeaseLeasesRequest;
use node_client::Client;
use tokio::time::timeout;

use crate::{client::next_events, client_operations::client_and_member, member::WAIT_TIMEOUT};

const TTL: i64 = 3600;

/// Polls a future at most `polls` times, each time after it was woken, and then drops it.
async fn poll_at_most<T>(mut polls: usize, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    poll_fn(|cx| {
        polls -= 1;
        match future.as_mut().poll(cx) {
            Poll::Pending if polls > 0 => Poll::Pending,
            Poll::Pending => Poll::Ready(None),
            Poll::Ready(output) => Poll::Ready(Some(output)),
        }
    })
    .await
}

async fn assert_lock_becomes_free(client: &Client) {
    let next = timeout(WAIT_TIMEOUT, client.lock("l", TTL)).await;
    next.expect("a key is left").unwrap().leave().await.unwrap();
}

#[tokio::test]
async fn a_lock_that_is_dropped_while_it_waits_leaves_the_queue() {
    let (client, _member) = client_and_member();
    let lock = client.lock("l", TTL).await.unwrap();
    let mut queue = client.watch_prefix("l/").await.unwrap();
    tokio::select! {
        result = client.lock("l", TTL) => panic!("{result:?}"),
        _ = next_events(&mut queue) => {}
    }
    drop(client.contend("l", "", TTL).await.unwrap());
    lock.leave().await.unwrap();
    assert_lock_becomes_free(&client).await;
    let leases = client.call(LeaseLeasesRequest {}).await.unwrap().leases;
    assert_eq!(leases, []);
}

#[tokio::test]
async fn canceling_a_lock_attempt_at_any_step_leaves_the_lock_free() {
    let (client, _member) = client_and_member();
    for use_try_lock in [false, true] {
        let acquire = async || {
            if use_try_lock {
                client.try_lock("l", TTL).await.transpose()
            } else {
                Some(client.lock("l", TTL).await)
            }
        };
        for polls in 1.. {
            if let Some(Some(lock)) = poll_at_most(polls, acquire()).await {
                lock.unwrap().leave().await.unwrap();
                break;
            }
            assert_lock_becomes_free(&client).await;
        }
    }
}

#[tokio::test]
async fn a_canceled_unlock_completes_in_the_background() {
    let (client, _member) = client_and_member();
    let lock = client.lock("l", TTL).await.unwrap();
    // The runtime has one thread, so the request is dropped before the connection's task can send it.
    assert!(lock.leave().now_or_never().is_none());
    assert_lock_becomes_free(&client).await;
}

#[tokio::test]
async fn dropping_an_acquired_lock_does_not_release_it() {
    let (client, _member) = client_and_member();
    drop(client.lock("l", TTL).await.unwrap());
    let next = timeout(Duration::from_millis(300), client.lock("l", TTL));
    assert!(next.await.is_err());
}

#[tokio::test]
async fn watch_and_list_are_cancel_safe() {
    let (client, _member) = client_and_member();
    let mut watch = client.watch_prefix("k").await.unwrap();
    watch.pause();
    for key in ["k1", "k2", "k3"] {
        client.put(key, "").await.unwrap();
    }
    let mut pages = client.pages("k", 1);
    let mut listed_kvs = Vec::new();
    let mut watched_kvs = Vec::new();
    for polls in (1..20).cycle() {
        if listed_kvs.len() < 3
            && let Some(page) = poll_at_most(polls, pages.next()).await
        {
            listed_kvs.extend(page.unwrap().unwrap());
        }
        if watched_kvs.len() < 3
            && let Some(response) = poll_at_most(polls, watch.next()).await
        {
            watched_kvs.extend(
                response
                    .unwrap()
                    .events
                    .into_iter()
                    .filter_map(|event| event.kv),
            );
        }
        if listed_kvs.len() >= 3 && watched_kvs.len() >= 3 {
            break;
        }
    }
    assert_eq!(listed_kvs, client.get_prefix("k").await.unwrap());
    assert_eq!(watched_kvs, listed_kvs);
}

//! Calls of `node-client` that are dropped halfway. The leases last longer than the tests, so none of them ends by itself.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use futures_util::FutureExt;
use kvstore::pb::etcdserverpb::LeaseLeasesRequest;
use node_client::Client;
use tokio::time::timeout;

use crate::{client::events, client_tasks::served, member::DEADLINE};

const TTL: i64 = 3600;

/// Polls a future at most this often, each time after it was woken. Then drops it.
async fn at_most<T>(mut polls: usize, future: impl Future<Output = T>) -> Option<T> {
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

async fn assert_becomes_free(client: &Client) {
    let next = timeout(DEADLINE, client.lock("l", TTL)).await;
    next.expect("a key is left").unwrap().leave().await.unwrap();
}

#[tokio::test]
async fn a_lock_that_is_dropped_while_it_waits_leaves_the_queue() {
    let (client, _member) = served();
    let held = client.lock("l", TTL).await.unwrap();
    let mut queue = client.watch_prefix("l/").await.unwrap();
    tokio::select! {
        taken = client.lock("l", TTL) => panic!("{taken:?}"),
        _ = events(&mut queue) => {}
    }
    drop(client.contend("l", "", TTL).await.unwrap());
    held.leave().await.unwrap();
    assert_becomes_free(&client).await;
    let leases = client.call(LeaseLeasesRequest {}).await.unwrap().leases;
    assert_eq!(leases, []);
}

#[tokio::test]
async fn a_lock_that_is_dropped_at_any_step_blocks_nobody() {
    let (client, _member) = served();
    for tries in [false, true] {
        let take = async || match tries {
            true => client.try_lock("l", TTL).await.transpose(),
            false => Some(client.lock("l", TTL).await),
        };
        for polls in 1.. {
            if let Some(Some(held)) = at_most(polls, take()).await {
                held.unwrap().leave().await.unwrap();
                break;
            }
            assert_becomes_free(&client).await;
        }
    }
}

#[tokio::test]
async fn a_leave_that_is_dropped_goes_on() {
    let (client, _member) = served();
    let held = client.lock("l", TTL).await.unwrap();
    // The runtime has one thread, so the request is dropped before the connection's task can send it.
    assert!(held.leave().now_or_never().is_none());
    assert_becomes_free(&client).await;
}

#[tokio::test]
async fn a_holder_that_is_dropped_keeps_the_lock() {
    let (client, _member) = served();
    drop(client.lock("l", TTL).await.unwrap());
    let next = timeout(Duration::from_millis(300), client.lock("l", TTL));
    assert!(next.await.is_err());
}

#[tokio::test]
async fn a_watch_and_a_list_miss_nothing_when_their_calls_are_dropped() {
    let (client, _member) = served();
    let mut watch = client.watch_prefix("k").await.unwrap();
    watch.pause();
    for key in ["k1", "k2", "k3"] {
        client.put(key, "").await.unwrap();
    }
    let mut pages = client.pages("k", 1);
    let mut listed = Vec::new();
    let mut watched = Vec::new();
    for polls in (1..20).cycle() {
        if listed.len() < 3
            && let Some(page) = at_most(polls, pages.next()).await
        {
            listed.extend(page.unwrap().unwrap());
        }
        if watched.len() < 3
            && let Some(response) = at_most(polls, watch.next()).await
        {
            watched.extend(
                response
                    .unwrap()
                    .events
                    .into_iter()
                    .filter_map(|event| event.kv),
            );
        }
        if listed.len() >= 3 && watched.len() >= 3 {
            break;
        }
    }
    assert_eq!(listed, client.get_prefix("k").await.unwrap());
    assert_eq!(watched, listed);
}

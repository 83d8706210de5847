//! Tests of common `node-client` operations, and of watches that cannot continue.

use std::assert_matches;

use futures_util::{StreamExt, TryStreamExt};
use kvstore::pb::mvccpb::KeyValue;
use node_client::{Client, Code, Error, Watch};
use testkit::request;
use tokio::time::timeout;

use crate::{
    client::{client, client_for_user, enable_auth, next_events},
    member::{MemberProcess, WAIT_TIMEOUT},
};

/// Starts a member, and returns it with a client for it.
pub(crate) fn client_and_member() -> (Client, MemberProcess) {
    let member = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4"]);
    (client([member.ports.client]), member)
}

fn keys(pairs: &[KeyValue]) -> Vec<&str> {
    let keys = pairs.iter().map(|pair| str::from_utf8(&pair.key).unwrap());
    keys.collect()
}

/// Writes `k` twice, and compacts the history before the second write.
pub(crate) async fn compact(client: &Client) -> i64 {
    client.put("k", "old").await.unwrap();
    let revision = client.put("k", "new").await.unwrap();
    let request = request::physical_compaction(revision);
    client.call(request).await.unwrap();
    revision
}

fn watch_from_first_revision(client: &Client) -> Watch {
    let request = request::watch("k", "", 1);
    Watch::new(client, request)
}

#[tokio::test]
async fn a_rejected_watch_fails_with_the_cause() {
    let (anonymous, member) = client_and_member();
    enable_auth(&anonymous).await;
    let nobody = client_for_user("nobody", member.ports.client);
    let mut raw_watch = watch_from_first_revision(&nobody);
    assert!(raw_watch.next().await.unwrap().canceled);
    for error in [
        nobody.watch_prefix("k").await.unwrap_err(),
        nobody.key("k").watch().await.unwrap_err(),
        watch_from_first_revision(&nobody)
            .try_next()
            .await
            .unwrap_err(),
        raw_watch.next().await.unwrap_err(),
    ] {
        assert!(error.to_string().ends_with("permission denied"), "{error}");
        assert!(!error.is_transient() && !error.is_compacted());
        assert_matches!(
            error,
            Error::Status {
                code: Code::PermissionDenied,
                ..
            }
        );
    }
    let debug_output = format!("{nobody:?}");
    assert!(
        debug_output.contains("nobody") && !debug_output.contains("secret"),
        "{debug_output}"
    );
}

#[tokio::test]
async fn a_compacted_watch_fails_with_the_cause() {
    let (client, _member) = client_and_member();
    let mut lagging_watch = client.watch_prefix("k").await.unwrap();
    lagging_watch.pause();
    let revision = compact(&client).await;
    for _ in 0..2 {
        assert!(lagging_watch.next().await.unwrap_err().is_compacted());
    }

    let mut raw_watch = watch_from_first_revision(&client);
    assert_eq!(raw_watch.next().await.unwrap().compact_revision, revision);
    assert!(raw_watch.next().await.unwrap_err().is_compacted());

    let responses = watch_from_first_revision(&client).collect::<Vec<_>>();
    let responses = timeout(WAIT_TIMEOUT, responses).await.unwrap();
    assert_matches!(&responses[..], [Err(error)] if error.is_compacted());
}

#[tokio::test]
async fn a_transaction_runs_one_of_its_branches() {
    let (client, _member) = client_and_member();
    let name = String::from("owner");
    let claim = async |value: &str| {
        let claim = client.txn().if_absent(&name).put(&name, value);
        claim
            .otherwise()
            .get("none")
            .get(&name)
            .commit()
            .await
            .unwrap()
    };
    let first = claim("a").await;
    let second = claim("b").await;
    assert!(first.succeeded && first.found.is_empty() && !second.succeeded);
    let [None, Some(read)] = &second.found[..] else {
        panic!("{second:?}");
    };
    assert_eq!(
        (&read.value[..], read.mod_revision),
        (&b"a"[..], first.revision)
    );

    for succeeds in [true, false] {
        let swap = client.txn().if_unchanged(read).put(&name, "c");
        assert_eq!(swap.commit().await.unwrap().succeeded, succeeds);
    }
    for (value, succeeds) in [("a", false), ("c", true)] {
        let delete = client.txn().if_value(&name, value).delete(&name);
        assert_eq!(delete.commit().await.unwrap().succeeded, succeeds);
    }
    assert_eq!(client.key(&name).get().await.unwrap(), None);
}

#[tokio::test]
async fn keys_are_deleted_with_their_lease() {
    let (client, _member) = client_and_member();
    let lease = client.lease(600).await.unwrap();
    client.key("a").put_with_lease("v", &lease).await.unwrap();
    let put = client.txn().put_with_lease("b", "v", &lease);
    assert!(put.commit().await.unwrap().succeeded);
    client.key("c").put("v").await.unwrap();
    assert_eq!(keys(&client.get_prefix("").await.unwrap()), ["a", "b", "c"]);
    lease.revoke().await.unwrap();
    assert_eq!(keys(&client.get_prefix("").await.unwrap()), ["c"]);
    assert!(client.key("c").delete().await.unwrap());
}

#[tokio::test]
async fn try_lock_takes_only_a_free_lock_and_guarded_writes_fail_once_it_is_lost() {
    let (client, _member) = client_and_member();
    let lock = client.try_lock("l", 600).await.unwrap().unwrap();
    assert!(client.try_lock("l", 600).await.unwrap().is_none());
    assert_eq!(client.get_prefix("l/").await.unwrap().len(), 1);
    let write = async || client.txn().if_held(&lock).put("k", "v").commit().await;
    assert!(write().await.unwrap().succeeded);
    client.key(&lock.key().key).delete().await.unwrap();
    let _next = client.try_lock("l", 600).await.unwrap().unwrap();
    assert!(!write().await.unwrap().succeeded);
}

#[tokio::test]
async fn the_pages_of_a_list_are_from_one_revision() {
    let (client, _member) = client_and_member();
    for key in ["p", "p/1", "p/1\0", "p/2", "p/3", "p/4", "q"] {
        client.put(key, "").await.unwrap();
    }
    let mut pages = client.pages("p/", 2);
    let mut stale_pages = client.pages("p/", 2);
    assert_eq!(
        keys(&pages.next().await.unwrap().unwrap()),
        ["p/1", "p/1\0"]
    );
    stale_pages.next().await.unwrap();
    client.delete("p/2").await.unwrap();
    client.put("p/5", "").await.unwrap();
    for expected in [&["p/2", "p/3"][..], &["p/4"]] {
        assert_eq!(keys(&pages.next().await.unwrap().unwrap()), expected);
    }
    assert_eq!(pages.next().await.unwrap(), None);
    assert_eq!(client.pages("none", 2).next().await.unwrap(), None);
    compact(&client).await;
    assert!(stale_pages.next().await.unwrap_err().is_compacted());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_and_its_watch_see_each_write_once() {
    const WRITES: usize = 100;
    let (client, _member) = client_and_member();
    let name = |number| format!("k{number:03}");
    let writer = client.clone();
    let mut first_write = client.watch_prefix("k").await.unwrap();
    let writes = tokio::spawn(async move {
        for number in 0..WRITES {
            writer.put(name(number), "").await.unwrap();
        }
    });
    next_events(&mut first_write).await;
    let (mut observed_kvs, mut watch) = client.list_and_watch("k").await.unwrap();
    while observed_kvs.len() < WRITES {
        let response = timeout(WAIT_TIMEOUT, watch.try_next()).await.unwrap();
        let events = response.unwrap().unwrap().events;
        observed_kvs.extend(events.into_iter().filter_map(|event| event.kv));
    }
    assert_eq!(
        keys(&observed_kvs),
        (0..WRITES).map(name).collect::<Vec<_>>()
    );
    writes.await.unwrap();
}

#[tokio::test]
async fn a_namespace_hides_its_prefix_and_all_other_keys() {
    let (root_client, _member) = client_and_member();
    let namespaced_client = root_client.with_namespace("a/").with_namespace("b/");
    namespaced_client.put("old", "1").await.unwrap();
    root_client.put("z", "outside").await.unwrap();
    let (listed_kvs, mut watch) = namespaced_client.list_and_watch("").await.unwrap();
    assert_eq!(keys(&listed_kvs), ["old"]);
    root_client.put("z", "still outside").await.unwrap();
    let txn = namespaced_client
        .txn()
        .if_absent("z")
        .put("z", "2")
        .get("old");
    let found = txn.commit().await.unwrap().found;
    assert_eq!(found[0].as_ref().unwrap().key, "old");
    assert_eq!(next_events(&mut watch).await, ["z=2"]);
    assert_eq!(
        keys(&root_client.get_prefix("").await.unwrap()),
        ["a/b/old", "a/b/z", "z"]
    );

    let lock = namespaced_client.lock("l", 600).await.unwrap();
    assert!(root_client.try_lock("a/b/l", 600).await.unwrap().is_none());
    assert!(root_client.try_lock("l", 600).await.unwrap().is_some());
    assert!(
        namespaced_client
            .txn()
            .if_held(&lock)
            .commit()
            .await
            .unwrap()
            .succeeded
    );
}

//! Tests of the Lock service.

use std::time::Duration;

use kvstore::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use node_member_core::backend::ServerBackend;
use testkit::{request, wait};
use tokio::{task::JoinHandle, time::timeout};
use tonic::{Code, Status};

use super::{Client, Server, rejection};

const TIMEOUT: Duration = Duration::from_secs(20);

impl Client {
    async fn lock(&self, name: &str, lease: i64) -> Result<LockResponse, Status> {
        let name = name.to_string().into();
        self.call(LockRequest { name, lease }).await
    }

    async fn unlock(&self, key: &str) -> Result<UnlockResponse, Status> {
        let key = key.to_string().into();
        self.call_method("v3lockpb.Lock/Unlock", UnlockRequest { key })
            .await
    }

    /// Requests a lock that another lease holds. Returns once the request is waiting.
    pub(crate) async fn wait_for_lock(
        &self,
        name: &'static str,
        lease: i64,
    ) -> JoinHandle<Result<LockResponse, Status>> {
        let client = self.clone();
        let lock_task = tokio::spawn(async move { client.lock(name, lease).await });
        self.wait_for_key(&format!("{name}/{lease:x}"), true).await;
        assert!(!lock_task.is_finished());
        lock_task
    }

    /// Waits until a key exists, or until it does not.
    pub(crate) async fn wait_for_key(&self, key: &str, exists: bool) {
        let has_changed = || async { (self.get(key).await.unwrap().count == 1) == exists };
        wait::until_async(key, has_changed).await;
    }
}

/// A server with the leases 1 and 2, and its client.
pub(crate) async fn with_two_leases() -> (Server, Client) {
    let (server, client) = Server::with_client().await;
    client.grant(1, 100).await.unwrap();
    client.grant(2, 100).await.unwrap();
    (server, client)
}

#[tokio::test]
async fn a_released_lock_goes_to_the_next_waiter() {
    let (server, client) = Server::with_client().await;
    client.grant(0x1f, 100).await.unwrap();
    client.grant(-2, 100).await.unwrap();
    let first = client.lock("l", 0x1f).await.unwrap();
    assert_eq!(first.key, "l/1f");
    assert_eq!(client.lock("l", 0x1f).await.unwrap().key, "l/1f");
    let second_client = client.clone();
    let second_lock = tokio::spawn(async move { second_client.lock("l", -2).await });
    client.wait_for_key("l/-2", true).await;
    let unlock_header = client.unlock("l/1f").await.unwrap().header.unwrap();
    let second = timeout(TIMEOUT, second_lock)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(second.key, "l/-2");
    assert!(second.header.unwrap().revision >= unlock_header.revision);
    client.unlock("l/1f").await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn a_canceled_lock_request_deletes_its_key() {
    let (server, client) = with_two_leases().await;
    client.lock("l", 1).await.unwrap();
    client.wait_for_lock("l", 2).await.abort();
    client.wait_for_key("l/2", false).await;
    assert_eq!(client.get("l/1").await.unwrap().count, 1);
    server.stop().await;
}

#[tokio::test]
async fn a_waiter_whose_lease_expired_gets_no_lock() {
    let (server, client) = with_two_leases().await;
    client.lock("l", 1).await.unwrap();
    let lock_task = client.wait_for_lock("l", 2).await;
    client.revoke(2).await.unwrap();
    client.unlock("l/1").await.unwrap();
    let result = timeout(TIMEOUT, lock_task).await.unwrap().unwrap();
    let expired = (Code::Unknown, "mutex: session is expired".to_string());
    assert_eq!(rejection(result), expired);
    server.stop().await;
}

#[tokio::test]
async fn a_stopping_member_retains_the_keys_of_lock_waiters() {
    let (server, client) = with_two_leases().await;
    client.lock("l", 1).await.unwrap();
    let lock_task = client.wait_for_lock("l", 2).await;
    let member = server.member.clone();
    server.stop().await;
    let stopped = (Code::Unavailable, "etcdserver: server stopped".to_string());
    assert_eq!(rejection(lock_task.await.unwrap()), stopped);
    let waiter_key = member.reader().range(&request::get("l/2")).unwrap();
    assert_eq!(waiter_key.count, 1);
}

#[tokio::test]
async fn lock_errors_have_a_message_and_code_unknown() {
    let (server, client) = Server::with_client().await;
    let unknown = |text: &str| (Code::Unknown, text.to_string());
    assert_eq!(
        rejection(client.lock("l", 9).await),
        unknown("etcdserver: requested lease not found")
    );
    assert_eq!(
        rejection(client.unlock("").await),
        unknown("etcdserver: key is not provided")
    );
    server.stop().await;
}

#[tokio::test]
async fn lock_without_a_lease_creates_a_lease() {
    let (server, client) = Server::with_client().await;
    let lock_response = client.lock("l", 0).await.unwrap();
    // The lease id that the member generated.
    assert_eq!(lock_response.key, "l/4d");
    let lease = client.time_to_live(0x4d).await;
    assert_eq!(
        (lease.granted_ttl, &*lease.keys),
        (60, &["l/4d".into()][..])
    );
    server.stop().await;
}

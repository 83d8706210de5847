//! Tests of the Lease service.

use futures_util::{FutureExt, StreamExt, stream};
use kvstore::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, PutResponse,
};
use node_member_core::error::ServerError;
use testkit::request;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status};

use super::{Client, Server, rejection};

const KEEP_ALIVE: &str = "etcdserverpb.Lease/LeaseKeepAlive";

impl Client {
    pub(crate) async fn grant(&self, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Status> {
        self.call(LeaseGrantRequest { id, ttl }).await
    }

    pub(crate) async fn revoke(&self, id: i64) -> Result<LeaseRevokeResponse, Status> {
        self.call(LeaseRevokeRequest { id }).await
    }

    pub(crate) async fn time_to_live(&self, id: i64) -> LeaseTimeToLiveResponse {
        let lease = self.call(LeaseTimeToLiveRequest { id, keys: true });
        lease.await.unwrap()
    }

    async fn attach(&self, key: &str, lease: i64) -> Result<PutResponse, Status> {
        self.call(request::leased_put(key, "", lease)).await
    }
}

#[tokio::test]
async fn a_lease_gets_at_least_the_minimum_ttl_and_an_id() {
    let (server, client) = Server::with_client().await;
    let grant_response = client.grant(0, -5).await.unwrap();
    assert_eq!(
        (
            grant_response.id,
            grant_response.ttl,
            grant_response.error.as_str()
        ),
        (77, 2, "")
    );
    assert_eq!(
        grant_response.header.unwrap().revision,
        1,
        "a grant takes none"
    );
    let grant_response = client.grant(-3, 9_000_000_000).await.unwrap();
    assert_eq!((grant_response.id, grant_response.ttl), (-3, 9_000_000_000));
    assert_eq!(
        rejection(client.grant(-3, 10).await),
        (
            Code::FailedPrecondition,
            "etcdserver: lease already exists".into()
        )
    );
    // The TTL is validated before the check for an existing lease.
    assert_eq!(
        rejection(client.grant(-3, 9_000_000_001).await),
        (Code::OutOfRange, "etcdserver: too large lease TTL".into())
    );
    server.stop().await;
}

#[tokio::test]
async fn time_to_live_is_rounded_down_and_is_minus_one_for_an_unknown_lease() {
    let (server, client) = Server::with_client().await;
    client.grant(5, 100).await.unwrap();
    client.attach("b", 5).await.unwrap();
    client.attach("a", 5).await.unwrap();
    let lease = client.time_to_live(5).await;
    assert_eq!((lease.id, lease.ttl, lease.granted_ttl), (5, 99, 100));
    assert_eq!(lease.keys, ["a", "b"]);
    assert_eq!(lease.header.unwrap().revision, 3);
    let lease = client.time_to_live(6).await;
    assert_eq!((lease.id, lease.ttl, lease.granted_ttl), (6, -1, 0));
    assert!(lease.header.is_some());
    server.stop().await;
}

#[tokio::test]
async fn a_revoked_lease_deletes_its_keys() {
    let (server, client) = Server::with_client().await;
    client.grant(5, 100).await.unwrap();
    client.grant(6, 50).await.unwrap();
    client.attach("a", 5).await.unwrap();
    let leases = async || -> Vec<i64> {
        let list_response = client.call(LeaseLeasesRequest {}).await.unwrap();
        list_response.leases.iter().map(|lease| lease.id).collect()
    };
    assert_eq!(leases().await, [6, 5], "the one that ends first in front");
    let revoke_response = client.revoke(5).await.unwrap();
    assert_eq!(revoke_response.header.unwrap().revision, 3);
    assert_eq!(client.get("a").await.unwrap().count, 0);
    assert_eq!(leases().await, [6]);
    let not_found = (
        Code::NotFound,
        "etcdserver: requested lease not found".to_string(),
    );
    assert_eq!(rejection(client.revoke(5).await), not_found);
    assert_eq!(rejection(client.attach("a", 5).await), not_found);
    server.stop().await;
}

#[tokio::test]
async fn keep_alive_responses_arrive_in_order_even_for_unknown_leases() {
    let (server, client) = Server::with_client().await;
    client.grant(5, 100).await.unwrap();
    let (requests, request_rx) = mpsc::unbounded_channel();
    let keep_alive = |id| requests.send(LeaseKeepAliveRequest { id }).unwrap();
    keep_alive(5);
    keep_alive(6);
    let request_stream = UnboundedReceiverStream::new(request_rx);
    let mut renewals = client
        .open_stream::<_, LeaseKeepAliveResponse>(KEEP_ALIVE, request_stream)
        .await
        .unwrap();
    let mut next = async || {
        let response = renewals.message().await.unwrap();
        response.map(|response| (response.id, response.ttl, response.header.unwrap().revision))
    };
    assert_eq!(next().await, Some((5, 100, 1)));
    assert_eq!(next().await, Some((6, 0, 1)));
    assert!(next().now_or_never().is_none(), "nothing unasked");
    client.put("k", "v").await.unwrap();
    keep_alive(5);
    assert_eq!(next().await, Some((5, 100, 2)));
    // The client sends no more requests.
    drop(requests);
    assert_eq!(next().await, None);
    server.stop().await;
}

#[tokio::test]
async fn a_shutdown_closes_a_renewal_stream_between_renewals() {
    let (server, client) = Server::with_client().await;
    client.grant(5, 100).await.unwrap();
    let requests = stream::iter([LeaseKeepAliveRequest { id: 5 }]).chain(stream::pending());
    let renewals = client.open_stream::<_, LeaseKeepAliveResponse>(KEEP_ALIVE, requests);
    let mut renewals = renewals.await.unwrap();
    server.stop.cancel();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 100);
    let status = renewals.message().await.unwrap_err();
    assert!(super::is_shutdown_status(&status), "{status:?}");
    server.stop().await;
}

#[tokio::test]
async fn a_keep_alive_stream_fails_with_unavailable_if_there_is_no_leader() {
    let (server, client) = Server::with_client().await;
    server
        .member
        .failures
        .lock()
        .push_back(ServerError::NoLeader);
    let requests = stream::iter([LeaseKeepAliveRequest { id: 5 }]);
    let renewals = client.open_stream::<_, LeaseKeepAliveResponse>(KEEP_ALIVE, requests);
    let outcome = match renewals.await {
        Ok(mut renewals) => renewals.message().await,
        Err(status) => Err(status),
    };
    let no_leader = (Code::Unavailable, "etcdserver: no leader".into());
    assert_eq!(rejection(outcome), no_leader);
    server.stop().await;
}

#[tokio::test]
async fn a_lease_is_renewed_only_for_users_who_may_write_its_keys() {
    let server = Server::with_users("simple").await;
    let token = async |user| server.log_in(user, user).await.unwrap().token.unwrap();
    let user_token = token("u").await;
    let root_token = token("root").await;
    let anonymous = server.client().await;
    let user = anonymous.with_metadata("token", &user_token);
    let root = anonymous.with_metadata("token", &root_token);
    for (id, key) in [(5, "w"), (6, "r")] {
        root.grant(id, 100).await.unwrap();
        root.attach(key, id).await.unwrap();
    }
    for (client, id, expected) in [
        (&user, 5, Ok(100)),
        (&user, 6, Err("etcdserver: permission denied")),
        (&anonymous, 5, Err("etcdserver: user name is empty")),
        (&root, 6, Ok(100)),
    ] {
        let requests = stream::iter([LeaseKeepAliveRequest { id }]);
        let renewals = client.open_stream::<_, LeaseKeepAliveResponse>(KEEP_ALIVE, requests);
        let result = match renewals.await {
            Ok(mut renewals) => renewals.message().await,
            Err(status) => Err(status),
        };
        let renewed = result.map(|renewed| renewed.unwrap().ttl);
        assert_eq!(
            renewed.as_ref().map_err(Status::message),
            expected.as_ref().map_err(|text| *text)
        );
    }
    server.stop().await;
}

//! Tests of the Election service.

use std::time::Duration;

use futures_util::stream;
use kvstore::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use super::{Client, Server, lock::with_two_leases, rejection};

const TIMEOUT: Duration = Duration::from_secs(20);

impl Client {
    async fn campaign(&self, lease: i64, value: &str) -> Result<CampaignResponse, Status> {
        let request = CampaignRequest {
            name: "e".into(),
            lease,
            value: value.to_string().into(),
        };
        self.call_method("v3electionpb.Election/Campaign", request)
            .await
    }

    async fn proclaim(&self, leader: &LeaderKey, value: &str) -> Result<ProclaimResponse, Status> {
        let request = ProclaimRequest {
            leader: Some(leader.clone()),
            value: value.to_string().into(),
        };
        self.call_method("v3electionpb.Election/Proclaim", request)
            .await
    }

    async fn resign(&self, leader: Option<LeaderKey>) -> Result<ResignResponse, Status> {
        let request = ResignRequest { leader };
        self.call_method("v3electionpb.Election/Resign", request)
            .await
    }

    /// Returns the value that the leader has proclaimed.
    async fn leader(&self) -> Result<String, Status> {
        let request = LeaderRequest { name: "e".into() };
        let leader = self
            .call_method("v3electionpb.Election/Leader", request)
            .await;
        leader.map(|leader| leader_value(&leader))
    }
}

fn leader_value(leader: &LeaderResponse) -> String {
    let kv = leader.kv.as_ref().unwrap();
    assert!(leader.header.unwrap().revision >= kv.mod_revision);
    String::from_utf8(kv.value.to_vec()).unwrap()
}

async fn next_observed_value(observe_stream: &mut Streaming<LeaderResponse>) -> String {
    let next = timeout(TIMEOUT, observe_stream.message()).await;
    leader_value(&next.expect("nothing came").unwrap().unwrap())
}

#[tokio::test]
async fn candidates_lead_in_order_and_observers_see_each() {
    let (server, client) = Server::with_client().await;
    let requests = stream::iter([LeaderRequest { name: "e".into() }]);
    // The response headers arrive only with the first leader.
    let observer = client.clone();
    let observe_task = tokio::spawn(async move {
        observer
            .open_stream("v3electionpb.Election/Observe", requests)
            .await
    });
    client.grant(1, 100).await.unwrap();
    client.grant(2, 100).await.unwrap();
    let first = client.campaign(1, "one").await.unwrap().leader.unwrap();
    assert_eq!(
        (&*first.name, &*first.key, first.lease),
        (&b"e"[..], &b"e/1"[..], 1)
    );
    let mut observe_stream: Streaming<LeaderResponse> = observe_task.await.unwrap().unwrap();
    assert_eq!(next_observed_value(&mut observe_stream).await, "one");
    let second_client = client.clone();
    let second_campaign = tokio::spawn(async move { second_client.campaign(2, "two").await });
    client.wait_for_key("e/2", true).await;
    client.proclaim(&first, "uno").await.unwrap();
    assert_eq!(next_observed_value(&mut observe_stream).await, "uno");
    assert_eq!(client.leader().await.unwrap(), "uno");
    client.resign(Some(first.clone())).await.unwrap();
    let second = timeout(TIMEOUT, second_campaign)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(next_observed_value(&mut observe_stream).await, "two");
    // The header is from when the candidate joined the election, not from when it won.
    let revision = second.header.unwrap().revision;
    assert_eq!(revision, second.leader.unwrap().rev);
    assert_eq!(
        rejection(client.proclaim(&first, "eins").await),
        (Code::Unknown, "election: not leader".into())
    );
    server.stop().await;
}

#[tokio::test]
async fn a_candidate_whose_lease_expired_does_not_lead() {
    let (server, client) = with_two_leases().await;
    let first = client.campaign(1, "one").await.unwrap().leader;
    let second_client = client.clone();
    let second_campaign = tokio::spawn(async move { second_client.campaign(2, "two").await });
    client.wait_for_key("e/2", true).await;
    client.revoke(2).await.unwrap();
    client.resign(first).await.unwrap();
    let result = timeout(TIMEOUT, second_campaign).await.unwrap().unwrap();
    let expired = (Code::Unknown, "election: session is expired".to_string());
    assert_eq!(rejection(result), expired);
    server.stop().await;
}

#[tokio::test]
async fn a_repeated_campaign_updates_the_value() {
    let (server, client) = Server::with_client().await;
    client.grant(1, 100).await.unwrap();
    let first = client.campaign(1, "one").await.unwrap().leader;
    let repeated = client.campaign(1, "uno").await.unwrap().leader;
    assert_eq!(first, repeated);
    assert_eq!(client.leader().await.unwrap(), "uno");
    server.stop().await;
}

#[tokio::test]
async fn resigning_with_a_stale_leader_key_has_no_effect() {
    let (server, client) = Server::with_client().await;
    let unknown = |text: &str| (Code::Unknown, text.to_string());
    let no_leader = unknown("election: no leader");
    assert_eq!(rejection(client.leader().await), no_leader);
    client.grant(1, 100).await.unwrap();
    let leader = client.campaign(1, "one").await.unwrap().leader.unwrap();
    let stale_key = LeaderKey {
        rev: leader.rev - 1,
        ..leader.clone()
    };
    client.resign(Some(stale_key)).await.unwrap();
    assert_eq!(client.leader().await.unwrap(), "one");
    client.resign(Some(leader)).await.unwrap();
    assert_eq!(rejection(client.leader().await), no_leader);
    assert_eq!(
        rejection(client.resign(None).await),
        unknown("\"leader\" field must be provided")
    );
    server.stop().await;
}

//! Tests of the Election service.

use std::time::Duration;

use futures_util::stream;
use kvstore::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use super::{Client, Server, lock::with_two_leases, refusal};

const DEADLINE: Duration = Duration::from_secs(20);

impl Client {
    async fn campaign(&self, lease: i64, value: &str) -> Result<CampaignResponse, Status> {
        let request = CampaignRequest {
            name: "e".into(),
            lease,
            value: value.to_string().into(),
        };
        self.call_at("v3electionpb.Election/Campaign", request)
            .await
    }

    async fn proclaim(&self, leader: &LeaderKey, value: &str) -> Result<ProclaimResponse, Status> {
        let request = ProclaimRequest {
            leader: Some(leader.clone()),
            value: value.to_string().into(),
        };
        self.call_at("v3electionpb.Election/Proclaim", request)
            .await
    }

    async fn resign(&self, leader: Option<LeaderKey>) -> Result<ResignResponse, Status> {
        let request = ResignRequest { leader };
        self.call_at("v3electionpb.Election/Resign", request).await
    }

    /// The proclamation of the leader.
    async fn leader(&self) -> Result<String, Status> {
        let request = LeaderRequest { name: "e".into() };
        let leader = self.call_at("v3electionpb.Election/Leader", request).await;
        leader.map(|leader| value(&leader))
    }
}

fn value(leader: &LeaderResponse) -> String {
    let kv = leader.kv.as_ref().unwrap();
    assert!(leader.header.unwrap().revision >= kv.mod_revision);
    String::from_utf8(kv.value.to_vec()).unwrap()
}

async fn observed(observing: &mut Streaming<LeaderResponse>) -> String {
    let next = timeout(DEADLINE, observing.message()).await;
    value(&next.expect("nothing came").unwrap().unwrap())
}

#[tokio::test]
async fn candidates_lead_in_order_and_observers_see_each() {
    let (server, client) = Server::with_client().await;
    let requests = stream::iter([LeaderRequest { name: "e".into() }]);
    // The response headers arrive only with the first leader.
    let observer = client.clone();
    let observing = tokio::spawn(async move {
        observer
            .open("v3electionpb.Election/Observe", requests)
            .await
    });
    client.grant(1, 100).await.unwrap();
    client.grant(2, 100).await.unwrap();
    let first = client.campaign(1, "one").await.unwrap().leader.unwrap();
    assert_eq!(
        (&*first.name, &*first.key, first.lease),
        (&b"e"[..], &b"e/1"[..], 1)
    );
    let mut observing: Streaming<LeaderResponse> = observing.await.unwrap().unwrap();
    assert_eq!(observed(&mut observing).await, "one");
    let next = client.clone();
    let next = tokio::spawn(async move { next.campaign(2, "two").await });
    client.until_exists("e/2", true).await;
    client.proclaim(&first, "uno").await.unwrap();
    assert_eq!(observed(&mut observing).await, "uno");
    assert_eq!(client.leader().await.unwrap(), "uno");
    client.resign(Some(first.clone())).await.unwrap();
    let second = timeout(DEADLINE, next).await.unwrap().unwrap().unwrap();
    assert_eq!(observed(&mut observing).await, "two");
    // The header is that of the entry into the contest, not of the victory.
    let revision = second.header.unwrap().revision;
    assert_eq!(revision, second.leader.unwrap().rev);
    assert_eq!(
        refusal(client.proclaim(&first, "eins").await),
        (Code::Unknown, "election: not leader".into())
    );
    server.stop().await;
}

#[tokio::test]
async fn a_candidate_whose_lease_expired_does_not_lead() {
    let (server, client) = with_two_leases().await;
    let first = client.campaign(1, "one").await.unwrap().leader;
    let next = client.clone();
    let next = tokio::spawn(async move { next.campaign(2, "two").await });
    client.until_exists("e/2", true).await;
    client.revoke(2).await.unwrap();
    client.resign(first).await.unwrap();
    let refused = timeout(DEADLINE, next).await.unwrap().unwrap();
    let expired = (Code::Unknown, "election: session is expired".to_string());
    assert_eq!(refusal(refused), expired);
    server.stop().await;
}

#[tokio::test]
async fn a_repeated_campaign_updates_the_value() {
    let (server, client) = Server::with_client().await;
    client.grant(1, 100).await.unwrap();
    let first = client.campaign(1, "one").await.unwrap().leader;
    let again = client.campaign(1, "uno").await.unwrap().leader;
    assert_eq!(first, again);
    assert_eq!(client.leader().await.unwrap(), "uno");
    server.stop().await;
}

#[tokio::test]
async fn a_lost_leadership_is_resigned_without_effect() {
    let (server, client) = Server::with_client().await;
    let unknown = |text: &str| (Code::Unknown, text.to_string());
    let no_leader = unknown("election: no leader");
    assert_eq!(refusal(client.leader().await), no_leader);
    client.grant(1, 100).await.unwrap();
    let leader = client.campaign(1, "one").await.unwrap().leader.unwrap();
    let older = LeaderKey {
        rev: leader.rev - 1,
        ..leader.clone()
    };
    client.resign(Some(older)).await.unwrap();
    assert_eq!(client.leader().await.unwrap(), "one");
    client.resign(Some(leader)).await.unwrap();
    assert_eq!(refusal(client.leader().await), no_leader);
    assert_eq!(
        refusal(client.resign(None).await),
        unknown("\"leader\" field must be provided")
    );
    server.stop().await;
}

//! Tests of the Cluster service.

use std::sync::atomic::Ordering::SeqCst;

use kvstore::pb::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, ResponseHeader,
};
use node_member_core::error::ServerError;
use tonic::Code;

use super::{
    Server,
    backend::{CLUSTER, MEMBER, TERM},
    rejection,
};

fn urls(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| text.to_string()).collect()
}

#[tokio::test]
async fn the_membership_is_listed_and_changed() {
    let (server, client) = Server::with_client().await;
    let header = Some(ResponseHeader {
        cluster_id: CLUSTER.0,
        member_id: MEMBER.0,
        revision: 0,
        raft_term: TERM,
    });
    let list = |linearizable| client.call(MemberListRequest { linearizable });
    let list_response = list(false).await.unwrap();
    assert_eq!(
        (
            list_response.header,
            list_response.members.len(),
            server.member.reads.load(SeqCst)
        ),
        (header, 1, 0)
    );
    assert_eq!(
        (list_response.members[0].id, &*list_response.members[0].name),
        (MEMBER.0, "first")
    );
    list(true).await.unwrap();
    assert_eq!(server.member.reads.load(SeqCst), 1);

    let add = MemberAddRequest {
        peer_urls: urls(&["http://b:2", " http://a:1"]),
        is_learner: true,
    };
    let add_response = client.call(add).await.unwrap();
    let learner = add_response.member.unwrap();
    assert_eq!(
        (
            add_response.header,
            add_response.members.len(),
            learner.is_learner
        ),
        (header, 2, true)
    );
    assert_eq!(learner.peer_urls, ["http://a:1", "http://b:2"]);

    let promote = MemberPromoteRequest { id: learner.id };
    let promote_response = client.call(promote).await.unwrap();
    assert!(
        !promote_response
            .members
            .iter()
            .any(|member| member.is_learner)
    );

    let update = MemberUpdateRequest {
        id: learner.id,
        peer_urls: urls(&["http://c:3"]),
    };
    let update_response = client.call(update).await.unwrap();
    let member = update_response
        .members
        .iter()
        .find(|member| member.id == learner.id)
        .unwrap();
    assert_eq!(member.peer_urls, ["http://c:3"]);

    let remove = MemberRemoveRequest { id: learner.id };
    let remove_response = client.call(remove).await.unwrap();
    assert_eq!(
        (remove_response.header, remove_response.members.len()),
        (header, 1)
    );
    server.stop().await;
}

#[tokio::test]
async fn invalid_membership_changes_are_rejected() {
    let (server, client) = Server::with_client().await;
    let add = |texts: &[&str]| {
        let request = MemberAddRequest {
            peer_urls: urls(texts),
            is_learner: false,
        };
        client.call(request)
    };
    let update = |id, texts: &[&str]| {
        let request = MemberUpdateRequest {
            id,
            peer_urls: urls(texts),
        };
        client.call(request)
    };
    let bad_urls = (
        Code::InvalidArgument,
        "etcdserver: given member URLs are invalid".to_string(),
    );
    assert_eq!(rejection(add(&[]).await), bad_urls);
    assert_eq!(rejection(add(&["localhost"]).await), bad_urls);
    assert_eq!(rejection(update(MEMBER.0, &["http://a"]).await), bad_urls);

    let urls_exist = (
        Code::FailedPrecondition,
        "etcdserver: Peer URLs already exists".to_string(),
    );
    assert_eq!(rejection(add(&["http://127.0.0.1:2380"]).await), urls_exist);
    let not_found = (Code::NotFound, "etcdserver: member not found".to_string());
    assert_eq!(rejection(update(9, &["http://a:1"]).await), not_found);
    let remove = client.call(MemberRemoveRequest { id: 9 });
    assert_eq!(rejection(remove.await), not_found);
    let promote = |id| client.call(MemberPromoteRequest { id });
    let not_learner = (
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member".to_string(),
    );
    assert_eq!(rejection(promote(MEMBER.0).await), not_learner);

    server
        .member
        .failures
        .lock()
        .push_back(ServerError::NotEnoughStartedMembers);
    let unsafe_change = (
        Code::Unknown,
        "etcdserver: re-configuration failed due to not enough started members".to_string(),
    );
    assert_eq!(rejection(add(&["http://d:1"]).await), unsafe_change);
    server.stop().await;
}

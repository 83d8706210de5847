//! Tests of the rules that apply to all RPCs.

use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use kvstore::{
    ApplyError,
    pb::etcdserverpb::{
        MemberListRequest, RangeRequest, RangeResponse, ResponseHeader, StatusRequest,
    },
};
use node_member_core::{
    backend::ServerBackend,
    error::ServerError::{self, *},
    prefix_limits::PrefixLimits,
};
use testkit::request;
use tonic::Code;

use super::{
    Controls, InFlightOptions, MAX_RECEIVE_BYTES, PeerListener, Server, TcpListener,
    backend::{CLUSTER, MEMBER, TERM, TestMember},
    rejection, server_options, service_options, until,
};

const PUT_LABELS: &str = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";

#[tokio::test]
async fn server_error_codes_and_messages_match_etcd() {
    let (server, client) = Server::with_client().await;
    let errors: [(ServerError, Code); 9] = [
        (TooManyRequests, Code::Unknown),
        (Stopped, Code::Unavailable),
        (Timeout, Code::Unavailable),
        (TimeoutDueToLeaderFail, Code::Unavailable),
        (TimeoutDueToConnectionLost, Code::Unavailable),
        (LeaderChanged, Code::Unavailable),
        (TimeoutWaitAppliedIndex, Code::Unavailable),
        (Apply(ApplyError::Corrupt), Code::DataLoss),
        (Apply(ApplyError::AuthOldRevision), Code::InvalidArgument),
    ];
    for (error, code) in errors {
        let message = error.to_string();
        server.member.failures.lock().extend([error.clone(), error]);
        assert_eq!(
            rejection(client.put("a", "1").await),
            (code, message.clone())
        );
        assert_eq!(rejection(client.get("a").await), (code, message));
    }
    server.stop().await;
}

#[tokio::test]
async fn an_rpc_that_requires_a_leader_fails_without_one() {
    let (server, client) = Server::with_client().await;
    let require_leader_client = client.with_metadata("hasleader", "true");
    assert!(require_leader_client.put("a", "1").await.is_ok());
    server.member.leader.store(0, SeqCst);
    assert_eq!(
        rejection(require_leader_client.put("a", "1").await),
        (Code::Unavailable, "etcdserver: no leader".into())
    );
    assert!(
        client
            .with_metadata("hasleader", "false")
            .put("a", "1")
            .await
            .is_ok()
    );
    let series = format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{PUT_LABELS}}}");
    assert_eq!(server.metric(&series), 1.0);
    server.stop().await;
}

#[tokio::test]
async fn a_learner_serves_status_and_serializable_reads_but_rejects_other_rpcs() {
    let (server, client) = Server::with_client().await;
    server.member.learner.store(true, SeqCst);
    let not_supported = (
        Code::FailedPrecondition,
        "etcdserver: rpc not supported for learner".to_string(),
    );
    assert_eq!(rejection(client.put("a", "1").await), not_supported);
    assert_eq!(rejection(client.get("a").await), not_supported);
    let list = client.call(MemberListRequest::default());
    assert_eq!(rejection(list.await), not_supported);

    let serializable = request::serializable(request::get("a"));
    let range = client.call(serializable).await.unwrap();
    assert_eq!(range.count, 0);
    let status = client.call(StatusRequest {}).await.unwrap();
    assert!(status.is_learner);
    server.stop().await;
}

#[tokio::test]
async fn only_requests_have_a_size_limit() {
    let (server, client) = Server::with_client().await;
    let value = Bytes::from(vec![7; MAX_RECEIVE_BYTES]);
    let put = request::put("a", value);
    let error = rejection(
        client
            .call_method::<_, RangeResponse>("etcdserverpb.KV/Put", put.clone())
            .await,
    );
    let size = prost::Message::encoded_len(&put);
    let message =
        format!("grpc: received message larger than max ({size} vs. {MAX_RECEIVE_BYTES})");
    assert_eq!(error, (Code::ResourceExhausted, message));

    for number in 0..60 {
        client
            .put(&format!("k{number}"), &"x".repeat(90_000))
            .await
            .unwrap();
    }
    let range = client.call(request::range("k", "z")).await.unwrap();
    assert!(prost::Message::encoded_len(&range) > 5 << 20);
    server.stop().await;
}

#[tokio::test]
async fn unknown_methods_are_unimplemented() {
    let (server, client) = Server::with_client().await;
    let (code, message) = rejection(
        client
            .call_method::<_, RangeResponse>("a.B/C", RangeRequest::default())
            .await,
    );
    assert_eq!(
        (code, &*message),
        (Code::Unimplemented, "unknown service a.B")
    );
    server.stop().await;
}

#[tokio::test]
async fn an_invalid_message_is_rejected() {
    let (server, client) = Server::with_client().await;
    // A put whose `key` field has the wrong wire type: varint instead of bytes.
    #[derive(Clone, PartialEq, prost::Message)]
    struct MalformedPut {
        #[prost(uint64, tag = "1")]
        key: u64,
    }
    let error = rejection(
        client
            .call_method::<_, RangeResponse>("etcdserverpb.KV/Put", MalformedPut { key: 1 })
            .await,
    );
    assert_eq!(error.0, Code::Internal);
    assert!(
        error.1.starts_with("grpc: error unmarshalling request: "),
        "{}",
        error.1
    );
    server.stop().await;
}

#[tokio::test]
async fn rpcs_are_counted_by_method_code_and_client() {
    let (server, client) = Server::with_client().await;
    client.put("a", "1").await.unwrap();
    client.put("", "1").await.unwrap_err();
    let handled = |code: &str| {
        server.metric(&format!(
            "grpc_server_handled_total{{grpc_code=\"{code}\",{PUT_LABELS}}}"
        ))
    };
    assert_eq!((handled("OK"), handled("InvalidArgument")), (1.0, 1.0));
    assert_eq!(
        server.metric(&format!("grpc_server_started_total{{{PUT_LABELS}}}")),
        2.0
    );
    assert_eq!(
        server.metric(&format!("grpc_server_msg_sent_total{{{PUT_LABELS}}}")),
        1.0
    );
    assert_eq!(
        server.metric("etcd_network_client_grpc_received_bytes_total"),
        6.0 + 3.0
    );
    assert!(server.metric("etcd_network_client_grpc_sent_bytes_total") > 0.0);
    let requests = "etcd_server_client_requests_total{client_api_version=\"3.6\",type=\"unary\"}";
    assert_eq!(server.metric(requests), 2.0);

    // A client that disconnects cancels its RPC.
    server
        .member
        .gate
        .forget_permits(tokio::sync::Semaphore::MAX_PERMITS);
    let blocked_put = tokio::spawn(async move { client.put("b", "1").await });
    until(|| server.member.waiting() == 1).await;
    blocked_put.abort();
    until(|| server.member.waiting() == 0).await;
    assert_eq!(handled("Canceled"), 1.0);
    server.stop().await;
}

#[tokio::test]
async fn filling_a_header_preserves_an_existing_revision() {
    let member = TestMember::new();
    let mut header = Some(ResponseHeader {
        revision: 7,
        ..Default::default()
    });
    member.fill(&mut header);
    assert_eq!(
        header,
        Some(ResponseHeader {
            cluster_id: CLUSTER.0,
            member_id: MEMBER.0,
            revision: 7,
            raft_term: TERM
        })
    );
    let mut header = None;
    member.fill(&mut header);
    let current = member.reader().revision();
    assert_eq!(header.map(|header| header.revision), Some(current));
}

#[tokio::test]
async fn a_fault_during_a_prefix_quota_check_keeps_its_code_and_message() {
    let config = node_config::Config::from_flags(&["--quota-prefix=a=1"]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::with_controls(
        PeerListener::Socket(listener.into()),
        |recorder| TestMember::with_recorder(recorder, "simple"),
        service_options(),
        server_options(),
        InFlightOptions::default(),
        |recorder| Controls {
            prefix_limits: PrefixLimits::new(&config, recorder),
            ..Controls::default()
        },
    );
    let server = Server { address, ..server };
    let client = server.client().await;
    client.put("a1", "v").await.unwrap();
    let fault = ServerError::from(raft_node::Fault::DiskStalled);
    server.member.failures.lock().push_back(fault.clone());
    let status = client.put("a2", "v").await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(status.message(), fault.to_string());
    server.stop().await;
}

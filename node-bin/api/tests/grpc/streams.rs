//! Tests of the rules for streaming RPCs, with a service that echoes its requests.

use std::{
    assert_matches,
    future::poll_fn,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use node_api::grpc::{
    client_context::{ClientContext, ClientInfo},
    error::ServerError,
    frames::RequestMessages,
    health::{HealthCheckRequest, HealthCheckResponse},
    methods::METHODS,
    metrics::GrpcMetrics,
    rpc::Reply,
    services::Services,
    stream::{Next, ReplyStream},
};
use node_config::{FeatureGates, MetricsDetail, version::ANNOUNCED};
use node_telemetry::metrics::{Metrics, ServerMetrics};
use testkit::scrape;
use tokio_util::sync::CancellationToken;
use tonic::Request;

use super::{Server, backend::TestMember, service_options};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

struct Fixture {
    member: Arc<TestMember>,
    metrics: Metrics,
    grpc: GrpcMetrics,
    services: Arc<Services<TestMember>>,
    stop: CancellationToken,
}

impl Fixture {
    fn new() -> Fixture {
        let member = TestMember::new();
        let metrics = Metrics::new().unwrap();
        let grpc = || GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Basic);
        let server =
            ServerMetrics::register(metrics.recorder(), ANNOUNCED, &FeatureGates::default());
        let stop = CancellationToken::new();
        let options = service_options();
        let server = Arc::new(server);
        let services = Services::new(
            Arc::clone(&member),
            grpc(),
            server,
            options,
            stop.clone(),
            Default::default(),
        );
        Fixture {
            grpc: grpc(),
            member,
            metrics,
            services,
            stop,
        }
    }

    /// Opens a stream whose client sends a single request.
    fn open(&self, path: &str, metadata: &[(&str, &str)]) -> Result<ReplyStream, ServerError> {
        let metadata = metadata.iter().map(|(name, value)| {
            let name: http::HeaderName = name.parse().unwrap();
            (name, value.parse().unwrap())
        });
        let client = ClientInfo {
            remote: ([127, 0, 0, 1], 9).into(),
            is_secure: false,
            common_name: None,
        };
        let client_context = ClientContext::new(client, metadata.collect())?;
        let method = self.grpc.method(path).unwrap();
        let first = stream::iter([Ok(Bytes::from_static(b"ping"))]);
        let mut inbound = RequestMessages::Messages(first.chain(stream::pending()).boxed());
        let reply = self
            .services
            .stream(method, client_context, |_, responses| async move {
                while let Some(request) = inbound.next().await? {
                    responses.send(&request).await?;
                }
                Ok(())
            })?;
        match reply {
            Reply::Stream(stream) => Ok(*stream),
            Reply::One(_) => panic!("a stream was asked for"),
        }
    }

    fn handled_total(&self, code: &str) -> f64 {
        let series = format!("grpc_server_handled_total{{grpc_code=\"{code}\"}}");
        scrape::sum(&self.metrics.render(), &series).unwrap_or_default()
    }
}

async fn next(stream: &mut ReplyStream) -> Next {
    let next = poll_fn(|context| stream.poll_next(context));
    tokio::time::timeout(Duration::from_secs(20), next)
        .await
        .expect("nothing came")
}

async fn final_error(stream: &mut ReplyStream) -> ServerError {
    loop {
        if let Next::End(outcome) = next(stream).await {
            return outcome.unwrap_err();
        }
    }
}

#[tokio::test]
async fn a_stream_that_requires_a_leader_fails_when_the_leader_is_lost() {
    let fixture = Fixture::new();
    let mut require_leader_stream = fixture.open(WATCH, &[("hasleader", "true")]).unwrap();
    let mut plain_stream = fixture.open(WATCH, &[]).unwrap();
    assert_matches!(next(&mut require_leader_stream).await, Next::Messages(_));
    assert_matches!(next(&mut plain_stream).await, Next::Messages(_));
    fixture.member.leader.store(0, SeqCst);
    assert_eq!(
        final_error(&mut require_leader_stream).await,
        ServerError::NoLeader
    );
    let next_message = poll_fn(|context| plain_stream.poll_next(context));
    assert!(next_message.now_or_never().is_none(), "the other goes on");

    let result = fixture.open(WATCH, &[("hasleader", "true")]);
    assert_eq!(result.err(), Some(ServerError::NoLeader));
    assert_eq!(fixture.handled_total("Unavailable"), 2.0);
}

#[tokio::test]
async fn a_stream_closes_at_its_deadline_and_on_shutdown() {
    let fixture = Fixture::new();
    let mut with_deadline = fixture.open(WATCH, &[("grpc-timeout", "20m")]).unwrap();
    assert_eq!(
        final_error(&mut with_deadline).await,
        ServerError::DeadlineExceeded
    );
    let mut without_deadline = fixture.open(WATCH, &[]).unwrap();
    fixture.stop.cancel();
    assert_eq!(
        final_error(&mut without_deadline).await,
        ServerError::Stopped
    );
    assert_eq!(fixture.handled_total("DeadlineExceeded"), 1.0);
    assert_eq!(fixture.handled_total("Unavailable"), 1.0);
}

#[tokio::test]
async fn a_learner_serves_only_the_snapshot_stream() {
    let fixture = Fixture::new();
    fixture.member.learner.store(true, SeqCst);
    let result = fixture.open(WATCH, &[]);
    assert_eq!(result.err(), Some(ServerError::NotSupportedForLearner));
    assert!(fixture.open(SNAPSHOT, &[]).is_ok());
    assert_eq!(fixture.handled_total("FailedPrecondition"), 1.0);
}

#[tokio::test]
async fn a_stream_dropped_by_its_client_counts_as_canceled() {
    let fixture = Fixture::new();
    drop(fixture.open(WATCH, &[]).unwrap());
    assert_eq!(fixture.handled_total("Canceled"), 1.0);
}

#[tokio::test]
async fn a_health_watch_reports_each_change() {
    let (server, client) = Server::with_client().await;
    let mut grpc = tonic::client::Grpc::new(client.channel.clone());
    grpc.ready().await.unwrap();
    let path = "/grpc.health.v1.Health/Watch".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let request = Request::new(HealthCheckRequest::default());
    let response = grpc.server_streaming(request, path, codec).await.unwrap();
    let mut statuses = response.into_inner();
    assert_eq!(statuses.message().await.unwrap().unwrap().status, 1);
    server.services.is_serving.send_replace(false);
    assert_eq!(statuses.message().await.unwrap().unwrap().status, 2);
    server.stop.cancel();
    let status = statuses.message().await.unwrap_err();
    assert!(super::is_shutdown_status(&status), "{status:?}");
    server.stop().await;
}

//! Tests of the rules for streaming calls, with a service that echoes its requests.

use std::{
    future::poll_fn,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use node_api::grpc::{
    call::Reply,
    caller::{Caller, ClientInfo},
    error::ServerError,
    frames::RequestMessages,
    health::{HealthCheckRequest, HealthCheckResponse},
    methods::METHODS,
    metrics::GrpcMetrics,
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

struct Streams {
    member: Arc<TestMember>,
    metrics: Metrics,
    grpc: GrpcMetrics,
    services: Arc<Services<TestMember>>,
    stop: CancellationToken,
}

impl Streams {
    fn new() -> Streams {
        let member = TestMember::new();
        let metrics = Metrics::new().unwrap();
        let grpc = || GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Basic);
        let server =
            ServerMetrics::register(metrics.recorder(), ANNOUNCED, &FeatureGates::default());
        let stop = CancellationToken::new();
        let options = service_options();
        let server = Arc::new(server);
        let services = Services::new(Arc::clone(&member), grpc(), server, options, stop.clone());
        Streams {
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
        let caller = Caller::new(client, metadata.collect())?;
        let method = self.grpc.method(path).unwrap();
        let first = stream::iter([Ok(Bytes::from_static(b"ping"))]);
        let mut inbound = RequestMessages::Messages(first.chain(stream::pending()).boxed());
        let reply = self
            .services
            .stream(method, caller, |_, responses| async move {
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

    fn handled(&self, code: &str) -> f64 {
        let handled = format!("grpc_server_handled_total{{grpc_code=\"{code}\"}}");
        scrape::sum(&self.metrics.render(), &handled).unwrap_or_default()
    }
}

async fn next(stream: &mut ReplyStream) -> Next {
    let next = poll_fn(|context| stream.poll_next(context));
    tokio::time::timeout(Duration::from_secs(20), next)
        .await
        .expect("nothing came")
}

async fn end(stream: &mut ReplyStream) -> ServerError {
    loop {
        if let Next::End(outcome) = next(stream).await {
            return outcome.unwrap_err();
        }
    }
}

#[tokio::test]
async fn a_stream_that_requires_a_leader_ends_without_one() {
    let streams = Streams::new();
    let mut demanding = streams.open(WATCH, &[("hasleader", "true")]).unwrap();
    let mut patient = streams.open(WATCH, &[]).unwrap();
    assert!(matches!(next(&mut demanding).await, Next::Messages(_)));
    assert!(matches!(next(&mut patient).await, Next::Messages(_)));
    streams.member.leader.store(0, SeqCst);
    assert_eq!(end(&mut demanding).await, ServerError::NoLeader);
    let later = poll_fn(|context| patient.poll_next(context));
    assert!(later.now_or_never().is_none(), "the other goes on");

    let refused = streams.open(WATCH, &[("hasleader", "true")]);
    assert_eq!(refused.err(), Some(ServerError::NoLeader));
    assert_eq!(streams.handled("Unavailable"), 2.0);
}

#[tokio::test]
async fn a_stream_ends_at_its_deadline_and_with_the_server() {
    let streams = Streams::new();
    let mut short = streams.open(WATCH, &[("grpc-timeout", "20m")]).unwrap();
    assert_eq!(end(&mut short).await, ServerError::DeadlineExceeded);
    let mut long = streams.open(WATCH, &[]).unwrap();
    streams.stop.cancel();
    assert_eq!(end(&mut long).await, ServerError::Stopped);
    assert_eq!(streams.handled("DeadlineExceeded"), 1.0);
    assert_eq!(streams.handled("Unavailable"), 1.0);
}

#[tokio::test]
async fn the_only_stream_of_a_learner_is_the_snapshot() {
    let streams = Streams::new();
    streams.member.learner.store(true, SeqCst);
    let refused = streams.open(WATCH, &[]);
    assert_eq!(refused.err(), Some(ServerError::NotSupportedForLearner));
    assert!(streams.open(SNAPSHOT, &[]).is_ok());
    assert_eq!(streams.handled("FailedPrecondition"), 1.0);
}

#[tokio::test]
async fn a_stream_dropped_by_its_client_counts_as_canceled() {
    let streams = Streams::new();
    drop(streams.open(WATCH, &[]).unwrap());
    assert_eq!(streams.handled("Canceled"), 1.0);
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
    let ended = statuses.message().await.unwrap_err();
    assert!(super::is_reset_by_stop(&ended), "{ended:?}");
    server.stop().await;
}

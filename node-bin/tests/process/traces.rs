//! Traces of a member, received by a small collector.

use std::{collections::BTreeMap, sync::mpsc, thread, time::Instant};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, combinators::WithTrailers};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvstore::methods::Method;
use kvstore::pb::etcdserverpb::{
    Compare, LeaseKeepAliveRequest, PutResponse, TxnRequest, WatchCancelRequest, WatchRequest,
    WatchResponse, watch_request::RequestUnion,
};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::{KeyValue, any_value::Value},
    trace::v1::{Span, span::SpanKind, status::StatusCode},
};
use prost::Message;
use testkit::request;
use tokio::net::TcpListener;

use crate::member::{MemberProcess, WAIT_TIMEOUT};

const EXPORT_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// A collector that forwards the export requests that it receives to a channel.
struct Collector {
    address: String,
    requests: mpsc::Receiver<ExportTraceServiceRequest>,
}

impl Collector {
    fn start() -> Collector {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, requests) = mpsc::channel();
        thread::spawn(move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build().unwrap();
            runtime.block_on(async {
                let listener = TcpListener::from_std(listener).unwrap();
                collect(listener, sender).await;
            });
        });
        Collector { address, requests }
    }

    /// Waits for the spans with these names; each may arrive in a separate request.
    fn wait_for_spans(&self, names: &[&str]) -> Vec<Span> {
        let started = Instant::now();
        let mut spans = Vec::<Span>::new();
        while !names
            .iter()
            .all(|name| spans.iter().any(|span| span.name == *name))
        {
            let remaining = WAIT_TIMEOUT.saturating_sub(started.elapsed());
            let Ok(request) = self.requests.recv_timeout(remaining) else {
                panic!("{names:?} did not come: {spans:#?}");
            };
            for resource_spans in request.resource_spans {
                let resource = resource_spans.resource.unwrap();
                let resource = attributes(&resource.attributes);
                assert_eq!(resource["service.name"], "etcd");
                assert_eq!(resource["service.instance.id"], "m1");
                let scopes = resource_spans.scope_spans.into_iter();
                spans.extend(scopes.flat_map(|scope| scope.spans));
            }
        }
        spans
    }
}

/// Accepts connections one after the other until the test ends.
async fn collect(listener: TcpListener, sender: mpsc::Sender<ExportTraceServiceRequest>) {
    while let Ok((stream, _)) = listener.accept().await {
        let sender = sender.clone();
        let service = service_fn(move |request| handle_export(request, sender.clone()));
        let connection = http2::Builder::new(TokioExecutor::new());
        // The member may exit while it is connected.
        let _ = connection
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }
}

type ResponseBody = WithTrailers<Full<Bytes>, std::future::Ready<Option<Result<HeaderMap, !>>>>;

async fn handle_export(
    request: Request<Incoming>,
    sender: mpsc::Sender<ExportTraceServiceRequest>,
) -> Result<Response<ResponseBody>, hyper::Error> {
    assert_eq!(request.uri().path(), EXPORT_PATH);
    let mut body = request.into_body().collect().await?.to_bytes();
    let message = body.split_off(5);
    // The test may have ended.
    let _ = sender.send(ExportTraceServiceRequest::decode(message).unwrap());
    let status = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from(0))]);
    let empty = Full::new(Bytes::from_static(&[0; 5]));
    let mut response = Response::new(empty.with_trailers(std::future::ready(Some(Ok(status)))));
    let content_type = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("content-type", content_type);
    Ok(response)
}

fn value_text(pair: &KeyValue) -> String {
    match pair.value.as_ref().unwrap().value.as_ref().unwrap() {
        Value::StringValue(text) => text.clone(),
        Value::IntValue(number) => number.to_string(),
        Value::BoolValue(flag) => flag.to_string(),
        other => panic!("{other:?}"),
    }
}

fn attributes(pairs: &[KeyValue]) -> BTreeMap<&str, String> {
    pairs
        .iter()
        .map(|pair| (&*pair.key, value_text(pair)))
        .collect()
}

fn with_traceparent<Q>(parent: &'static str, request: Q) -> tonic::Request<Q> {
    let mut request = tonic::Request::new(request);
    let parent = tonic::metadata::MetadataValue::from_static(parent);
    request.metadata_mut().insert("traceparent", parent);
    request
}

fn start_member(collector: &Collector, temp_dir: &tempfile::TempDir, rate: u32) -> MemberProcess {
    let address = format!("--distributed-tracing-address={}", collector.address);
    let rate = format!("--distributed-tracing-sampling-rate={rate}");
    let instance = "--distributed-tracing-instance-id=m1";
    let flags = ["--enable-distributed-tracing", &address, &rate, instance];
    MemberProcess::start_single(&temp_dir.path().join("m"), &flags)
}

#[test]
fn an_rpc_is_traced_if_its_parent_span_is_sampled() {
    let collector = Collector::start();
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = start_member(&collector, &temp_dir, 0);
    member.put("unrecorded", "").unwrap();
    let path = "/etcdserverpb.KV/Put";
    for (key, parent) in [
        (
            "no",
            "00-11111111111111111111111111111111-2222222222222222-00",
        ),
        (
            "yes",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        ),
    ] {
        let put: Result<PutResponse, _> = member
            .ports
            .send(path, with_traceparent(parent, request::put(key, "")));
        put.unwrap();
    }
    // The last spans are flushed before the member exits.
    assert!(member.terminate().success());
    let mut spans = collector.wait_for_spans(&["etcdserverpb.KV/Put"]);
    spans.sort_by_key(|span| span.kind);
    let [inner_span, rpc_span] = &spans[..] else {
        panic!("{spans:#?}");
    };
    for span in [inner_span, rpc_span] {
        assert_eq!(
            span.trace_id,
            0x0af7651916cd43dd8448eb211c80319c_u128.to_be_bytes()
        );
        assert!(span.start_time_unix_nano < span.end_time_unix_nano);
    }
    assert_eq!(
        rpc_span.parent_span_id,
        0xb7ad6b7169203331_u64.to_be_bytes()
    );
    assert_eq!(rpc_span.kind, SpanKind::Server as i32);
    let mut rpc_attributes = attributes(&rpc_span.attributes);
    assert_ne!(rpc_attributes.remove("net.sock.peer.port").unwrap(), "0");
    let expected = [
        ("net.sock.peer.addr", "127.0.0.1"),
        ("rpc.grpc.status_code", "0"),
        ("rpc.method", "Put"),
        ("rpc.service", "etcdserverpb.KV"),
        ("rpc.system", "grpc"),
    ];
    assert_eq!(
        rpc_attributes,
        expected.map(|(key, value)| (key, value.to_owned())).into()
    );

    assert_eq!(
        (&*inner_span.name, inner_span.kind),
        ("put", SpanKind::Internal as i32)
    );
    assert_eq!(inner_span.parent_span_id, rpc_span.span_id);
    assert_eq!(attributes(&inner_span.attributes)["key"], "yes");
    let events: Vec<&str> = inner_span.events.iter().map(|event| &*event.name).collect();
    assert_eq!(events, ["Send raft proposal", "Receive raft result"]);
}

#[test]
fn rpcs_without_a_parent_span_are_traced_at_the_sampling_rate() {
    let collector = Collector::start();
    let temp_dir = tempfile::tempdir().unwrap();
    let member = start_member(&collector, &temp_dir, 1_000_000);
    member.put("key", "value").unwrap();
    let future_read = request::get_at("key", 100);
    member.call(future_read).unwrap_err();
    let unknown_lease_requests = vec![LeaseKeepAliveRequest { id: 7 }];
    let responses = member.stream(unknown_lease_requests);
    let responses = responses.unwrap();
    assert_eq!(responses[0].ttl, 0);
    let downgrade_result: Result<PutResponse, _> = member.ports.send(
        "/etcdserverpb.Maintenance/Downgrade",
        tonic::Request::new(request::put("x", "")),
    );
    downgrade_result.unwrap_err();

    let names = [
        "put",
        "range",
        "lease_renew",
        "etcdserverpb.Lease/LeaseKeepAlive",
    ];
    let spans = collector.wait_for_spans(&names);
    let span_named = |name: &str| spans.iter().find(|span| span.name == name).unwrap();
    let failed_span = span_named("etcdserverpb.KV/Range");
    assert_eq!(
        attributes(&failed_span.attributes)["rpc.grpc.status_code"],
        "11"
    );
    // This is a client error, so the span status stays unset.
    assert_eq!(
        failed_span.status.as_ref().unwrap().code,
        StatusCode::Unset as i32
    );
    assert!(failed_span.parent_span_id.is_empty());
    assert_eq!(attributes(&span_named("range").attributes)["rev"], "100");
    assert_eq!(attributes(&span_named("lease_renew").attributes)["id"], "7");
    assert_eq!(
        span_named("put").trace_id,
        span_named("etcdserverpb.KV/Put").trace_id
    );
    assert_ne!(span_named("put").trace_id, span_named("range").trace_id);
}

#[test]
fn an_unreachable_collector_blocks_neither_requests_nor_shutdown() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (_, requests) = mpsc::channel();
    let unreachable_collector = Collector {
        address: format!("127.0.0.1:{}", testkit::free_port()),
        requests,
    };
    let mut member = start_member(&unreachable_collector, &temp_dir, 1_000_000);
    member.put("key", "value").unwrap();
    member.wait_for_log("failed to export traces");
    member.put("key", "value").unwrap();
    assert!(member.terminate().success());
}

/// The fixture has the inner spans that etcd 3.7.3 sends for the same requests.
#[test]
fn inner_spans_match_etcd() {
    let collector = Collector::start();
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = start_member(&collector, &temp_dir, 1_000_000);
    let range = |range_end: &'static str, revision| request::range_at("foo", range_end, revision);
    let get = |key| request::op(request::get(key));
    let compare = Compare {
        key: "foo".into(),
        ..Default::default()
    };
    let write = TxnRequest {
        compare: vec![compare],
        success: vec![request::op(request::put("a", "")), get("foo")],
        failure: vec![get("c")],
    };
    let read = request::txn([get("foo")]);
    let deletion = request::delete("foo", "");
    let watch = request::watch("foo", "", 0);
    let watch = [
        RequestUnion::CreateRequest(watch),
        RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 }),
    ];
    let watch = watch.map(|request| WatchRequest {
        request_union: Some(request),
    });
    let compaction = request::compaction(3);

    member.put("foo", "").unwrap();
    member.call(range("fop", 0)).unwrap();
    member.call(range("", 100)).unwrap_err();
    for txn in [write, read] {
        member.call(txn).unwrap();
    }
    member.call(deletion).unwrap();
    let watch_responses = member
        .ports
        .stream_up_to(WatchRequest::PATH, watch.into(), 2);
    let watch_responses: Vec<WatchResponse> = watch_responses.unwrap();
    assert!(watch_responses[1].canceled);
    member.call(compaction).unwrap();
    assert!(member.terminate().success());

    let spans = collector.wait_for_spans(&["compact"]);
    let inner = spans
        .iter()
        .filter(|span| span.kind == SpanKind::Internal as i32);
    let format_span = |span: &Span| {
        let attributes = span.attributes.iter();
        let attributes = attributes.map(|pair| format!(" {}={}", pair.key, value_text(pair)));
        let events: Vec<&str> = span.events.iter().map(|event| &*event.name).collect();
        let events = match events.join(", ") {
            events if events.is_empty() => events,
            events => format!(" | {events}"),
        };
        format!("{}{}{events}", span.name, attributes.collect::<String>())
    };
    let inner: Vec<String> = inner.map(format_span).collect();
    let expected: Vec<&str> = include_str!("../fixtures/spans-3.7.3.txt")
        .lines()
        .collect();
    assert_eq!(inner, expected);
}

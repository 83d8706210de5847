//! Traces of a member, received by a small collector.

use std::{collections::BTreeMap, convert::Infallible, sync::mpsc, thread, time::Instant};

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

use crate::member::{DEADLINE, MemberProcess};

const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// A collector that passes on what it receives.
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

    /// Waits for the spans of these names; each may come in a request of its own.
    fn spans(&self, names: &[&str]) -> Vec<Span> {
        let begun = Instant::now();
        let mut spans = Vec::<Span>::new();
        while !names
            .iter()
            .all(|name| spans.iter().any(|span| span.name == *name))
        {
            let left = DEADLINE.saturating_sub(begun.elapsed());
            let Ok(request) = self.requests.recv_timeout(left) else {
                panic!("{names:?} did not come: {spans:#?}");
            };
            for of_member in request.resource_spans {
                let resource = of_member.resource.unwrap();
                let resource = attributes(&resource.attributes);
                assert_eq!(resource["service.name"], "etcd");
                assert_eq!(resource["service.instance.id"], "m1");
                let scopes = of_member.scope_spans.into_iter();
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
        let service = service_fn(move |request| answer(request, sender.clone()));
        let connection = http2::Builder::new(TokioExecutor::new());
        // The member may end while it is connected.
        let _ = connection
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }
}

type Answer = WithTrailers<Full<Bytes>, std::future::Ready<Option<Result<HeaderMap, Infallible>>>>;

async fn answer(
    request: Request<Incoming>,
    sender: mpsc::Sender<ExportTraceServiceRequest>,
) -> Result<Response<Answer>, hyper::Error> {
    assert_eq!(request.uri().path(), EXPORT);
    let mut body = request.into_body().collect().await?.to_bytes();
    let message = body.split_off(5);
    // The test may have ended.
    let _ = sender.send(ExportTraceServiceRequest::decode(message).unwrap());
    let status = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from(0))]);
    let empty = Full::new(Bytes::from_static(&[0; 5]));
    let mut response = Response::new(empty.with_trailers(std::future::ready(Some(Ok(status)))));
    let kind = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("content-type", kind);
    Ok(response)
}

fn text_of(pair: &KeyValue) -> String {
    match pair.value.as_ref().unwrap().value.as_ref().unwrap() {
        Value::StringValue(text) => text.clone(),
        Value::IntValue(number) => number.to_string(),
        Value::BoolValue(flag) => flag.to_string(),
        other => panic!("{other:?}"),
    }
}

fn attributes(of: &[KeyValue]) -> BTreeMap<&str, String> {
    of.iter().map(|pair| (&*pair.key, text_of(pair))).collect()
}

fn traced<Q>(parent: &'static str, request: Q) -> tonic::Request<Q> {
    let mut request = tonic::Request::new(request);
    let parent = tonic::metadata::MetadataValue::from_static(parent);
    request.metadata_mut().insert("traceparent", parent);
    request
}

fn member(collector: &Collector, data: &tempfile::TempDir, rate: u32) -> MemberProcess {
    let address = format!("--distributed-tracing-address={}", collector.address);
    let rate = format!("--distributed-tracing-sampling-rate={rate}");
    let instance = "--distributed-tracing-instance-id=m1";
    let flags = ["--enable-distributed-tracing", &address, &rate, instance];
    MemberProcess::alone(&data.path().join("m"), &flags)
}

#[test]
fn a_call_is_recorded_if_its_caller_records_it() {
    let collector = Collector::start();
    let data = tempfile::tempdir().unwrap();
    let mut member = member(&collector, &data, 0);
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
            .send(path, traced(parent, request::put(key, "")));
        put.unwrap();
    }
    // The last spans are sent before the end.
    assert!(member.terminate().success());
    let mut spans = collector.spans(&["etcdserverpb.KV/Put"]);
    spans.sort_by_key(|span| span.kind);
    let [step, call] = &spans[..] else {
        panic!("{spans:#?}");
    };
    for span in [step, call] {
        assert_eq!(
            span.trace_id,
            0x0af7651916cd43dd8448eb211c80319c_u128.to_be_bytes()
        );
        assert!(span.start_time_unix_nano < span.end_time_unix_nano);
    }
    assert_eq!(call.parent_span_id, 0xb7ad6b7169203331_u64.to_be_bytes());
    assert_eq!(call.kind, SpanKind::Server as i32);
    let mut of_call = attributes(&call.attributes);
    assert_ne!(of_call.remove("net.sock.peer.port").unwrap(), "0");
    let expected = [
        ("net.sock.peer.addr", "127.0.0.1"),
        ("rpc.grpc.status_code", "0"),
        ("rpc.method", "Put"),
        ("rpc.service", "etcdserverpb.KV"),
        ("rpc.system", "grpc"),
    ];
    assert_eq!(
        of_call,
        expected.map(|(key, value)| (key, value.to_owned())).into()
    );

    assert_eq!((&*step.name, step.kind), ("put", SpanKind::Internal as i32));
    assert_eq!(step.parent_span_id, call.span_id);
    assert_eq!(attributes(&step.attributes)["key"], "yes");
    let events: Vec<&str> = step.events.iter().map(|event| &*event.name).collect();
    assert_eq!(events, ["Send raft proposal", "Receive raft result"]);
}

#[test]
fn calls_without_a_trace_are_recorded_at_the_sampling_rate() {
    let collector = Collector::start();
    let data = tempfile::tempdir().unwrap();
    let member = member(&collector, &data, 1_000_000);
    member.put("key", "value").unwrap();
    let future = request::get_at("key", 100);
    member.call(future).unwrap_err();
    let unknown = vec![LeaseKeepAliveRequest { id: 7 }];
    let renewed = member.stream(unknown);
    let renewed = renewed.unwrap();
    assert_eq!(renewed[0].ttl, 0);
    let unknown: Result<PutResponse, _> = member.ports.send(
        "/etcdserverpb.Maintenance/Downgrade",
        tonic::Request::new(request::put("x", "")),
    );
    unknown.unwrap_err();

    let names = [
        "put",
        "range",
        "lease_renew",
        "etcdserverpb.Lease/LeaseKeepAlive",
    ];
    let spans = collector.spans(&names);
    let named = |name: &str| spans.iter().find(|span| span.name == name).unwrap();
    let failed = named("etcdserverpb.KV/Range");
    assert_eq!(attributes(&failed.attributes)["rpc.grpc.status_code"], "11");
    // The client is to blame.
    assert_eq!(
        failed.status.as_ref().unwrap().code,
        StatusCode::Unset as i32
    );
    assert!(failed.parent_span_id.is_empty());
    assert_eq!(attributes(&named("range").attributes)["rev"], "100");
    assert_eq!(attributes(&named("lease_renew").attributes)["id"], "7");
    assert_eq!(named("put").trace_id, named("etcdserverpb.KV/Put").trace_id);
    assert_ne!(named("put").trace_id, named("range").trace_id);
}

#[test]
fn a_collector_that_is_missing_stops_neither_calls_nor_the_end() {
    let data = tempfile::tempdir().unwrap();
    let (_, requests) = mpsc::channel();
    let nobody = Collector {
        address: format!("127.0.0.1:{}", testkit::free_port()),
        requests,
    };
    let mut member = member(&nobody, &data, 1_000_000);
    member.put("key", "value").unwrap();
    member.until("failed to export traces");
    member.put("key", "value").unwrap();
    assert!(member.terminate().success());
}

/// The fixture has the inner spans that etcd 3.7.3 sends for the same calls.
#[test]
fn inner_spans_are_those_of_go_s_server() {
    let collector = Collector::start();
    let data = tempfile::tempdir().unwrap();
    let mut member = member(&collector, &data, 1_000_000);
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
    let watched = member
        .ports
        .stream_up_to(WatchRequest::PATH, watch.into(), 2);
    let watched: Vec<WatchResponse> = watched.unwrap();
    assert!(watched[1].canceled);
    member.call(compaction).unwrap();
    assert!(member.terminate().success());

    let spans = collector.spans(&["compact"]);
    let inner = spans
        .iter()
        .filter(|span| span.kind == SpanKind::Internal as i32);
    let text = |span: &Span| {
        let attributes = span.attributes.iter();
        let attributes = attributes.map(|pair| format!(" {}={}", pair.key, text_of(pair)));
        let events: Vec<&str> = span.events.iter().map(|event| &*event.name).collect();
        let events = match events.join(", ") {
            events if events.is_empty() => events,
            events => format!(" | {events}"),
        };
        format!("{}{}{events}", span.name, attributes.collect::<String>())
    };
    let inner: Vec<String> = inner.map(text).collect();
    let expected: Vec<&str> = include_str!("../fixtures/spans-3.7.3.txt")
        .lines()
        .collect();
    assert_eq!(inner, expected);
}

//! gRPC metrics, with the same names as in go-grpc-middleware.
//!
//! Invariant: all of a method's series are registered at startup with a value of zero, so that a rate query never
//! misses the first RPC.

use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
    time::Duration,
};

use kvstore::{
    pb::method_table::Properties,
    watch::{Content, Notification},
};
use node_config::MetricsDetail;
use node_telemetry::metrics::{RequestKind, declared::*};
use tonic::Code;
use transport_core::metrics::{Counter, Histogram, SharedRecorder};

/// The type of an RPC: unary, server streaming or bidirectional streaming.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcType {
    /// One request, one response.
    Unary,
    /// One request, any number of responses.
    ServerStream,
    /// Any number of requests and responses.
    BidiStream,
}

impl RpcType {
    fn as_str(self) -> &'static str {
        match self {
            RpcType::Unary => "unary",
            RpcType::ServerStream => "server_stream",
            RpcType::BidiStream => "bidi_stream",
        }
    }

    /// The request type under which etcd's metrics count this RPC.
    #[inline]
    pub fn kind(self) -> RequestKind {
        match self {
            RpcType::Unary => RequestKind::Unary,
            RpcType::ServerStream | RpcType::BidiStream => RequestKind::Stream,
        }
    }
}

/// Number of gRPC status codes.
const CODE_COUNT: usize = 17;

/// Latency histograms for one request type. As in etcd, the series are created by the first request.
struct RequestLatency {
    recorder: SharedRecorder,
    kind: Cow<'static, str>,
    failed: OnceLock<Histogram>,
    succeeded: OnceLock<Histogram>,
}

impl RequestLatency {
    fn new(recorder: &SharedRecorder, kind: Cow<'static, str>) -> RequestLatency {
        RequestLatency {
            recorder: recorder.clone(),
            kind,
            failed: OnceLock::new(),
            succeeded: OnceLock::new(),
        }
    }

    fn record(&self, is_success: bool, elapsed: Duration) {
        let (histogram, success) = if is_success {
            (&self.succeeded, "true")
        } else {
            (&self.failed, "false")
        };
        let register = || {
            let labels = [("type", &*self.kind), ("success", success)];
            REQUEST_SECONDS.histogram(&self.recorder, &labels)
        };
        histogram
            .get_or_init(register)
            .record(elapsed.as_secs_f64());
    }
}

/// The `type` labels that etcd 3.7 uses for a method: one for requests that go through the Raft log, and one for reads
/// (etcd: etcdserver/v3_server.go, `getRequestType`).
fn request_types(path: &'static str) -> [Option<Cow<'static, str>>; 2] {
    let (service, method) = path.rsplit_once('/').unwrap_or_default();
    let write_type: Cow<'static, str> = match (service, method) {
        ("/etcdserverpb.KV", "Range") => return [None, Some("Range".into())],
        ("/etcdserverpb.KV", "Txn") => return [Some("Txn".into()), Some("ReadonlyTxn".into())],
        ("/etcdserverpb.KV", "Compact") => "Compaction".into(),
        ("/etcdserverpb.KV", "Put" | "DeleteRange")
        | ("/etcdserverpb.Lease", "LeaseGrant" | "LeaseRevoke")
        | ("/etcdserverpb.Maintenance", "Alarm") => method.into(),
        ("/etcdserverpb.Auth", _) if method.starts_with("Auth") => method.into(),
        ("/etcdserverpb.Auth", _) => format!("Auth{method}").into(),
        _ => return [None, None],
    };
    [Some(write_type), None]
}

/// Latency histograms for sending watch responses, recorded only with extensive metrics.
pub struct WatchSeconds {
    events: Histogram,
    event: Histogram,
    control: Histogram,
    progress: Histogram,
}

impl WatchSeconds {
    fn register(recorder: &SharedRecorder) -> WatchSeconds {
        WatchSeconds {
            events: WATCH_SEND_SECONDS.histogram(recorder, &[]),
            event: WATCH_EVENT_SECONDS.histogram(recorder, &[]),
            control: WATCH_CONTROL_SECONDS.histogram(recorder, &[]),
            progress: WATCH_PROGRESS_SECONDS.histogram(recorder, &[]),
        }
    }

    /// Records how long sending a notification took.
    pub fn sent(&self, notification: &Notification, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        match notification.content {
            Content::Events { .. } | Content::LargeRevision(_) => {
                self.events.record(seconds);
                let count = notification.event_count().max(1);
                self.event.record(seconds / count as f64);
            }
            Content::Progress => self.progress.record(seconds),
            _ => self.control.record(seconds),
        }
    }
}

/// A gRPC method and its metrics.
pub struct MethodMetrics {
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// The RPC type.
    pub flow: RpcType,
    pub(super) properties: Properties,
    /// The method's position in [`GrpcMetrics`].
    pub(super) index: u8,
    started: Counter,
    received: Counter,
    received_bytes: Counter,
    sent: Counter,
    sent_bytes: Counter,
    handled: [Counter; CODE_COUNT],
    /// Counts reads that took longer than `--warning-apply-duration`. Slow writes are counted by the store.
    pub slow_reads: Counter,
    latency: Option<Histogram>,
    /// The latency histograms: the first for requests that go through the Raft log, and the second for reads.
    request_latency: [Option<RequestLatency>; 2],
}

impl MethodMetrics {
    /// Records the start of an RPC.
    #[inline]
    pub fn started(&self) {
        self.started.increment(1);
    }

    /// Records a message from the client.
    #[inline]
    pub fn received(&self, bytes: usize) {
        self.received.increment(1);
        self.received_bytes.increment(bytes as u64);
    }

    /// Records messages to the client and their total size.
    pub fn sent(&self, messages: u64, bytes: usize) {
        self.sent.increment(messages);
        self.sent_bytes.increment(bytes as u64);
    }

    /// Records the completion of an RPC.
    pub fn handled(&self, code: Code, elapsed: Duration) {
        self.handled[(code as usize).min(CODE_COUNT - 1)].increment(1);
        if let Some(latency) = &self.latency {
            latency.record(elapsed.as_secs_f64());
        }
    }

    /// Records the latency of a unary request that was not rejected as invalid.
    pub fn requested(&self, is_read: bool, is_success: bool, elapsed: Duration) {
        if let Some(latency) = &self.request_latency[usize::from(is_read)] {
            latency.record(is_success, elapsed);
        }
    }

    fn register(
        recorder: &SharedRecorder,
        detail: MetricsDetail,
        path: &'static str,
        rpc_type: RpcType,
        properties: Properties,
        index: u8,
    ) -> MethodMetrics {
        let (service, method) = path[1..].split_once('/').unwrap_or_default();
        let labels = [
            ("grpc_type", rpc_type.as_str()),
            ("grpc_service", service),
            ("grpc_method", method),
        ];
        let [grpc_type, grpc_service, grpc_method] = labels;
        let handled = |code| {
            let code = go_fmt::grpc_code_name(code as i32);
            let labels = [grpc_type, grpc_service, grpc_method, ("grpc_code", code)];
            CALLS_HANDLED.counter(recorder, &labels)
        };
        let latency =
            (detail == MetricsDetail::Extensive).then(|| CALL_SECONDS.histogram(recorder, &labels));
        MethodMetrics {
            path,
            flow: rpc_type,
            properties,
            index,
            started: CALLS_STARTED.counter(recorder, &labels),
            received: MESSAGES_RECEIVED.counter(recorder, &labels),
            received_bytes: CLIENT_RECEIVED_BYTES.counter(recorder, &[]),
            sent: MESSAGES_SENT.counter(recorder, &labels),
            sent_bytes: CLIENT_SENT_BYTES.counter(recorder, &[]),
            handled: std::array::from_fn(handled),
            // This metric is declared by the store.
            slow_reads: recorder.counter("etcd_server_slow_apply_total", &[]),
            latency,
            request_latency: request_types(path)
                .map(|kind| kind.map(|kind| RequestLatency::new(recorder, kind))),
        }
    }
}

/// The metrics of all methods.
pub struct GrpcMetrics {
    methods: Vec<Arc<MethodMetrics>>,
    /// The watch latency histograms, which exist only if extensive metrics are enabled.
    pub watch: Option<WatchSeconds>,
}

impl GrpcMetrics {
    /// Registers the metrics for these methods, skipping any path that is not an etcd method. The latency histograms
    /// for RPCs and watch responses are registered only with extensive metrics.
    pub fn register(
        recorder: &SharedRecorder,
        methods: &[(&'static str, RpcType)],
        detail: MetricsDetail,
    ) -> GrpcMetrics {
        let known_methods = methods
            .iter()
            .filter_map(|(path, rpc_type)| Some((*path, *rpc_type, *Properties::of(path)?)));
        let methods =
            known_methods
                .zip(0..=u8::MAX)
                .map(|((path, rpc_type, properties), index)| {
                    Arc::new(MethodMetrics::register(
                        recorder, detail, path, rpc_type, properties, index,
                    ))
                });
        GrpcMetrics {
            methods: methods.collect(),
            watch: (detail == MetricsDetail::Extensive).then(|| WatchSeconds::register(recorder)),
        }
    }

    /// Returns the name of the method with this index. Only health methods include the service name, because the health
    /// service also has a `Watch` method.
    pub(super) fn method_name(&self, index: u8) -> &'static str {
        let path = self.methods[usize::from(index)].path;
        let name = path.strip_prefix("/grpc.health.v1.");
        name.or(path.rsplit('/').next()).unwrap_or(path)
    }

    /// Finds a method by its path. Frequent methods come first in the list.
    #[inline]
    pub fn method(&self, path: &str) -> Option<&Arc<MethodMetrics>> {
        self.methods.iter().find(|method| method.path == path)
    }
}

#[cfg(test)]
mod tests {
    use node_telemetry::metrics::Metrics;
    use testkit::scrape::Scrape;

    use super::*;
    use crate::methods::METHODS;

    #[test]
    fn grpc_metric_series_are_registered_for_every_method_at_startup() {
        let metrics = Metrics::new().unwrap();
        let grpc = GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Basic);
        let scrape = Scrape::parse(&metrics.render()).unwrap();
        let series = |name| scrape.values(name).count();
        assert_eq!(series("grpc_server_started_total"), METHODS.len());
        assert_eq!(
            series("grpc_server_handled_total"),
            METHODS.len() * CODE_COUNT
        );
        assert!(!scrape.families.contains_key(CALL_SECONDS.name));
        assert!(grpc.method("/etcdserverpb.KV/Put").is_some() && grpc.method("/x.Y/Z").is_none());
    }

    #[test]
    fn codes_are_counted_under_their_names() {
        let metrics = Metrics::new().unwrap();
        let grpc = GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Extensive);
        let put = grpc.method("/etcdserverpb.KV/Put").unwrap();
        put.handled(Code::Unauthenticated, Duration::from_millis(3));
        let scrape = Scrape::parse(&metrics.render()).unwrap();
        let sample = scrape
            .values("grpc_server_handled_total")
            .find(|sample| sample.value == 1.0)
            .unwrap();
        assert_eq!(
            (sample.label("grpc_code"), sample.label("grpc_method")),
            (Some("Unauthenticated"), Some("Put"))
        );
    }
}

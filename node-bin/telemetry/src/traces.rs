//! Distributed tracing: exports spans of sampled RPCs to an OTLP collector (etcd: embed/config_tracing.go).
//!
//! An RPC is sampled if the client's trace context is sampled. RPCs without a trace context are sampled randomly, at
//! `--distributed-tracing-sampling-rate`. As in etcd 3.7, a sampled RPC has a [`CallSpan`], and a child [`StepSpan`]
//! for the member's handling of the request.
//!
//! Invariant: no RPC ever waits for the collector.

mod context;
mod exporter;
mod retry;
mod steps;

use std::{net::SocketAddr, sync::Arc, time::Instant};

use http::HeaderMap;
use node_config::{MAX_SAMPLING_RATE, TracingConfig};
use opentelemetry_proto::tonic::{
    common::v1::KeyValue,
    trace::v1::{
        Span, Status,
        span::{Event, SpanKind},
        status::StatusCode,
    },
};
use parking_lot::Mutex;
use tonic::Code;

use self::{
    context::Parent,
    exporter::SpanQueue,
    steps::{int_attribute, string_attribute},
};
pub use self::{
    exporter::Exporter,
    steps::{Step, Streamed},
};

/// Maximum number of events in a span, as in the OpenTelemetry SDKs.
const MAX_EVENTS: usize = 128;
/// Span flag: the trace is sampled.
const SAMPLED: u32 = 1;
/// Span flag: it is known whether the parent is in another process.
const HAS_IS_REMOTE: u32 = 0x100;
/// Span flag: the parent is in another process.
const IS_REMOTE: u32 = 0x200;

/// Decides which RPCs are sampled.
pub struct Tracer {
    queue: Arc<SpanQueue>,
    /// The sampling threshold. A new trace is sampled if the low 64 bits of its ID, shifted right by one, are below it.
    sampling_threshold: u64,
}

impl Tracer {
    /// Creates a tracer that passes its spans to this exporter.
    pub fn new(config: &TracingConfig, exporter: &Exporter) -> Tracer {
        let scaled_rate = u128::from(config.sampling_rate) << 63;
        Tracer {
            queue: exporter.queue(),
            // At most 2^63.
            sampling_threshold: (scaled_rate / u128::from(MAX_SAMPLING_RATE)) as u64,
        }
    }

    /// Starts the span for an RPC, if the RPC is sampled.
    pub fn call(
        &self,
        path: &'static str,
        remote: SocketAddr,
        metadata: &HeaderMap,
    ) -> Option<Arc<CallSpan>> {
        let parent = match Parent::read(metadata) {
            Some(parent) => parent.is_sampled.then_some(parent)?,
            None if self.sampling_threshold == 0 => return None,
            None => {
                let trace_id: u128 = rand::random();
                let is_sampled = trace_id as u64 >> 1 < self.sampling_threshold;
                is_sampled.then(|| Parent::new_root(trace_id))?
            }
        };
        Some(Arc::new(CallSpan {
            queue: Arc::clone(&self.queue),
            path,
            remote,
            parent,
            id: rand::random(),
            clock: Clock::start(),
            events: Mutex::default(),
        }))
    }
}

/// The span of a sampled RPC.
pub struct CallSpan {
    queue: Arc<SpanQueue>,
    path: &'static str,
    remote: SocketAddr,
    parent: Parent,
    id: u64,
    clock: Clock,
    /// The events recorded since the previous span of this RPC ended.
    events: Mutex<Vec<Event>>,
}

impl CallSpan {
    /// Adds an event with the current time.
    pub fn event(&self, name: &str) {
        let mut events = self.events.lock();
        if events.len() < MAX_EVENTS {
            events.push(Event {
                time_unix_nano: self.clock.now(),
                name: name.into(),
                ..Default::default()
            });
        }
    }

    /// Starts a child span, which ends when it is dropped.
    pub fn step(self: &Arc<Self>, request: &impl Step) -> StepSpan {
        let (name, attributes) = request.describe();
        StepSpan {
            rpc: Arc::clone(self),
            name,
            attributes,
            start_nanos: self.clock.now(),
        }
    }

    /// Ends the span with the RPC's status.
    pub fn end(&self, code: Code, error: Option<&impl ToString>) {
        let name = self.path.trim_start_matches('/');
        let (service, method) = name.split_once('/').unwrap_or((name, ""));
        let attributes = vec![
            string_attribute("rpc.system", b"grpc"),
            string_attribute("rpc.service", service.as_bytes()),
            string_attribute("rpc.method", method.as_bytes()),
            string_attribute(
                "net.sock.peer.addr",
                self.remote.ip().to_string().as_bytes(),
            ),
            int_attribute("net.sock.peer.port", self.remote.port().into()),
            int_attribute("rpc.grpc.status_code", code as i64),
        ];
        let error_status = error.filter(|_| is_server_error(code)).map(|error| Status {
            message: error.to_string(),
            code: StatusCode::Error as i32,
        });
        self.queue.push(Span {
            span_id: self.id.to_be_bytes().into(),
            parent_span_id: self.parent.span_id.clone(),
            flags: SAMPLED | HAS_IS_REMOTE | IS_REMOTE,
            kind: SpanKind::Server as i32,
            start_time_unix_nano: self.clock.start_nanos,
            status: Some(error_status.unwrap_or_default()),
            ..self.span(name, attributes)
        });
    }

    /// Builds a span that ends now and contains the events recorded since the previous span.
    fn span(&self, name: &str, attributes: Vec<KeyValue>) -> Span {
        Span {
            trace_id: self.parent.trace_id.to_be_bytes().into(),
            trace_state: self.parent.state.clone(),
            name: name.into(),
            end_time_unix_nano: self.clock.now(),
            attributes,
            events: std::mem::take(&mut *self.events.lock()),
            ..Default::default()
        }
    }
}

/// Whether this status code indicates a server-side error.
fn is_server_error(code: Code) -> bool {
    matches!(
        code,
        Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
    )
}

/// The span of one step within an RPC.
pub struct StepSpan {
    rpc: Arc<CallSpan>,
    name: &'static str,
    attributes: Vec<KeyValue>,
    start_nanos: u64,
}

impl Drop for StepSpan {
    fn drop(&mut self) {
        let attributes = std::mem::take(&mut self.attributes);
        self.rpc.queue.push(Span {
            span_id: rand::random::<u64>().to_be_bytes().into(),
            parent_span_id: self.rpc.id.to_be_bytes().into(),
            flags: SAMPLED | HAS_IS_REMOTE,
            kind: SpanKind::Internal as i32,
            start_time_unix_nano: self.start_nanos,
            ..self.rpc.span(self.name, attributes)
        });
    }
}

/// Provides an RPC's timestamps in Unix nanoseconds. They are monotonic even if the system clock steps back.
struct Clock {
    start_nanos: u64,
    started_at: Instant,
}

impl Clock {
    fn start() -> Clock {
        Clock {
            start_nanos: node_go::clock::unix_time().as_nanos() as u64,
            started_at: Instant::now(),
        }
    }

    fn now(&self) -> u64 {
        self.start_nanos + self.started_at.elapsed().as_nanos() as u64
    }
}

//! Per-RPC instrumentation: metrics, the slow request log and the tracing span.
//!
//! A request is formatted as text only if it is actually logged.
//!
//! Invariant: every RPC that is counted as started is counted as handled exactly once, even if the client disconnects.

use std::{
    any::Any,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use go_fmt::grpc_code_name;
use jiff::Timestamp;
use kvstore::{
    is_read_only,
    pb::etcdserverpb::{RangeRequest, TxnRequest},
};
use node_go::duration;
use node_schema::text;
use node_telemetry::{
    log::{Sampler, TRACED_AFTER, trace},
    traces::CallSpan,
};
use tonic::Code;

use super::{
    error::{Result, ServerError},
    long_work::Summary,
    metrics::{MethodMetrics, RpcType},
};

/// How many bytes of a request are kept for logging. This is enough to include the keys of any request except a large
/// transaction.
const MAX_LOGGED_REQUEST_BYTES: usize = 2048;

/// Rate limiters for the three kinds of log line about slow requests. Under overload every request is slow, and the
/// thread that serves clients would spend a quarter of its time logging them all.
static TRACE_SAMPLER: Sampler = Sampler::new();
static SLOW_READ_SAMPLER: Sampler = Sampler::new();
static SLOW_RPC_SAMPLER: Sampler = Sampler::new();

/// The thresholds above which a unary RPC is logged as slow.
#[derive(Clone, Copy, Debug)]
pub struct SlowThresholds {
    /// The threshold for all RPCs: `--warning-unary-request-duration`.
    pub call: Duration,
    /// The threshold for reads: `--warning-apply-duration`. A read that exceeds it is also counted in the slow apply
    /// metric.
    pub read: Duration,
}

impl SlowThresholds {
    /// Disables slow request logging.
    pub const NEVER: SlowThresholds = SlowThresholds {
        call: Duration::MAX,
        read: Duration::MAX,
    };
}

/// The instrumentation state of a running RPC.
pub struct Record {
    method: Arc<MethodMetrics>,
    remote: SocketAddr,
    slow_thresholds: SlowThresholds,
    started_at: Instant,
    /// The start of the encoded request. It shares the message's buffer, which the decoded request keeps alive anyway.
    request: Bytes,
    request_bytes: usize,
    /// If the request is a read, the prefix that etcd uses when logging it. Reads do not go through the Raft log.
    read_log_prefix: Option<&'static str>,
    /// Set if the RPC is being traced.
    span: Option<Arc<CallSpan>>,
    is_finished: bool,
}

impl Record {
    /// Counts an RPC as started.
    #[inline]
    pub fn start(
        method: &Arc<MethodMetrics>,
        remote: SocketAddr,
        slow_thresholds: SlowThresholds,
    ) -> Record {
        method.started();
        Record {
            method: Arc::clone(method),
            remote,
            slow_thresholds,
            started_at: Instant::now(),
            request: Bytes::new(),
            request_bytes: 0,
            read_log_prefix: None,
            span: None,
            is_finished: false,
        }
    }

    /// Attaches a span, which ends when the RPC does.
    #[inline]
    pub(super) fn with_span(mut self, span: Option<&Arc<CallSpan>>) -> Record {
        self.span = span.cloned();
        self
    }

    /// Records the request of a unary RPC. `message` is its encoded form.
    #[inline]
    pub fn received(&mut self, message: Bytes, request: &dyn Any) {
        self.method.received(message.len());
        self.request_bytes = message.len();
        self.request = message.slice(..message.len().min(MAX_LOGGED_REQUEST_BYTES));
        self.read_log_prefix = read_log_prefix(request);
    }

    /// Records that a unary RPC succeeded, along with the size of its response.
    #[inline]
    pub fn succeeded(&mut self, response_bytes: usize, response: Summary) {
        self.method.sent(1, response_bytes);
        self.finish(None, response_bytes, response);
    }

    /// Records that an RPC failed with this error.
    pub fn failed(&mut self, error: &ServerError) {
        self.finish(Some(error), 0, Summary::default());
    }

    /// Records that a streaming RPC ended with this outcome.
    pub fn record_stream_end(&mut self, outcome: &Result<()>) {
        self.finish(outcome.as_ref().err(), 0, Summary::default());
    }

    fn finish(&mut self, error: Option<&ServerError>, response_bytes: usize, response: Summary) {
        self.is_finished = true;
        let elapsed = self.started_at.elapsed();
        let code = error.map_or(Code::Ok, ServerError::code);
        self.method.handled(code, elapsed);
        if let Some(span) = &self.span {
            span.end(code, error);
        }
        if self.method.flow != RpcType::Unary {
            return;
        }
        if code != Code::InvalidArgument {
            (self.method).requested(self.read_log_prefix.is_some(), error.is_none(), elapsed);
        }
        let is_sampled = |sampler: &Sampler| sampler.takes(self.started_at + elapsed);
        if elapsed > TRACED_AFTER && is_sampled(&TRACE_SAMPLER) {
            self.log_trace(elapsed);
        }
        let slow_read = self
            .read_log_prefix
            .filter(|_| elapsed > self.slow_thresholds.read);
        if slow_read.is_some() {
            self.method.slow_reads.increment(1);
        }
        if let Some(log_prefix) = slow_read.filter(|_| is_sampled(&SLOW_READ_SAMPLER)) {
            let count = response.returned;
            let error = error.map(ToString::to_string);
            tracing::warn!(
                took = duration::format(elapsed),
                expected_duration = duration::format(self.slow_thresholds.read),
                prefix = log_prefix,
                request = self.format_request(),
                response = format!("range_response_count:{count} size:{response_bytes}"),
                error,
                "apply request took too long"
            );
        }
        // A macro, because the same line is logged at two different levels.
        macro_rules! log_stats {
            ($level:ident) => {{
                let (request_count, response_count) = response.counts(self.method.path);
                tracing::$level!(
                    "start time" = Timestamp::now()
                        .saturating_sub(elapsed)
                        .unwrap_or_default()
                        .to_string(),
                    "time spent" = duration::format(elapsed),
                    remote = %self.remote,
                    "response type" = self.method.path,
                    "request count" = request_count,
                    "request size" = self.request_bytes,
                    "response count" = response_count,
                    "response size" = response_bytes,
                    "request content" = self.format_request(),
                    code = grpc_code_name(code.into()),
                    "request stats"
                )
            }};
        }
        if elapsed > self.slow_thresholds.call && is_sampled(&SLOW_RPC_SAMPLER) {
            log_stats!(warn);
        } else if tracing::enabled!(tracing::Level::DEBUG) {
            log_stats!(debug);
        }
    }

    /// Logs a trace line for a slow KV request. The timings of individual steps are in its [span](CallSpan).
    fn log_trace(&self, elapsed: Duration) {
        let operation = match self.method.path {
            "/etcdserverpb.KV/Range" => "range",
            "/etcdserverpb.KV/Put" => "put",
            "/etcdserverpb.KV/DeleteRange" => "delete_range",
            "/etcdserverpb.KV/Txn" => "transaction",
            "/etcdserverpb.KV/Compact" => "compact",
            _ => return,
        };
        let detail = format!(
            "{}; req_size:{}; ",
            self.format_request(),
            self.request_bytes
        );
        trace(operation, &detail, elapsed);
    }

    fn format_request(&self) -> String {
        text::request(self.method.path, &self.request)
    }
}

/// An RPC that is dropped before it completes is recorded as canceled by the client.
impl Drop for Record {
    #[inline]
    fn drop(&mut self) {
        if !self.is_finished {
            self.failed(&ServerError::Canceled);
        }
    }
}

/// Returns the prefix that etcd logs for a read, or `None` for other requests.
#[inline]
fn read_log_prefix(request: &dyn Any) -> Option<&'static str> {
    if request.is::<RangeRequest>() {
        return Some("read-only range ");
    }
    let txn = request.downcast_ref::<TxnRequest>()?;
    is_read_only(txn).then_some("read-only txn ")
}

//! Metrics, slow-call log and span of one call.
//!
//! The text of a request is written only for a call that is logged. Invariant: a call that was counted as started is
//! counted as handled exactly once, even if the client disconnects.

use std::{
    any::Any,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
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
    metrics::{Flow, MethodMetrics},
};

/// Bytes of a request that the log shows. They hold the keys of all but large transactions.
const SHOWN_BYTES: usize = 2048;

/// For the three kinds of lines about slow calls. In a storm all calls are slow, and their lines would take a quarter of the
/// clients' thread.
static TRACES: Sampler = Sampler::new();
static SLOW_READS: Sampler = Sampler::new();
static SLOW_CALLS: Sampler = Sampler::new();

/// Unary calls that take longer are logged.
#[derive(Clone, Copy, Debug)]
pub struct SlowAfter {
    /// Every call; `--warning-unary-request-duration`.
    pub call: Duration,
    /// Reads, which are also counted as slow; `--warning-apply-duration`.
    pub read: Duration,
}

impl SlowAfter {
    /// Logs no call.
    pub const NEVER: SlowAfter = SlowAfter {
        call: Duration::MAX,
        read: Duration::MAX,
    };
}

/// The record of a running call.
pub struct Record {
    method: Arc<MethodMetrics>,
    remote: SocketAddr,
    slow: SlowAfter,
    begun: Instant,
    /// The begin of the request. It shares the memory of the message, which the decoded request needs as well.
    request: Bytes,
    request_bytes: usize,
    /// Set for reads, which no log entry records: etcd's name of this kind.
    read: Option<&'static str>,
    /// Set if the call is recorded.
    span: Option<Arc<CallSpan>>,
    ended: bool,
}

impl Record {
    /// Counts a call as started.
    pub fn begin(method: &Arc<MethodMetrics>, remote: SocketAddr, slow: SlowAfter) -> Record {
        method.started();
        Record {
            method: Arc::clone(method),
            remote,
            slow,
            begun: Instant::now(),
            request: Bytes::new(),
            request_bytes: 0,
            read: None,
            span: None,
            ended: false,
        }
    }

    /// Ends this span together with the call.
    pub(super) fn with(mut self, span: Option<&Arc<CallSpan>>) -> Record {
        self.span = span.cloned();
        self
    }

    /// Counts the request of a unary call. `message` is its encoded form.
    pub fn received(&mut self, message: Bytes, request: &dyn Any) {
        self.method.received(message.len());
        self.request_bytes = message.len();
        self.request = message.slice(..message.len().min(SHOWN_BYTES));
        self.read = read_kind(request);
    }

    /// Counts a unary call as handled successfully, with the size of its response.
    pub fn succeeded(&mut self, response_bytes: usize, response: Summary) {
        self.method.sent(1, response_bytes);
        self.end(None, response_bytes, response);
    }

    /// Counts a call as handled with this error.
    pub fn failed(&mut self, error: &ServerError) {
        self.end(Some(error), 0, Summary::default());
    }

    /// Counts a streaming call as handled with this outcome.
    pub fn ended(&mut self, outcome: &Result<()>) {
        self.end(outcome.as_ref().err(), 0, Summary::default());
    }

    fn end(&mut self, error: Option<&ServerError>, response_bytes: usize, response: Summary) {
        self.ended = true;
        let spent = self.begun.elapsed();
        let code = error.map_or(Code::Ok, ServerError::code);
        self.method.handled(code, spent);
        if let Some(span) = &self.span {
            span.end(code, error);
        }
        if self.method.flow != Flow::Unary {
            return;
        }
        if code != Code::InvalidArgument {
            (self.method).requested(self.read.is_some(), error.is_none(), spent);
        }
        let is_taken = |sampler: &Sampler| sampler.takes(self.begun + spent);
        if spent > TRACED_AFTER && is_taken(&TRACES) {
            self.log_trace(spent);
        }
        let slow_read = self.read.filter(|_| spent > self.slow.read);
        if slow_read.is_some() {
            self.method.slow_reads.increment(1);
        }
        if let Some(kind) = slow_read.filter(|_| is_taken(&SLOW_READS)) {
            let (count, error) = (response.returned, error.map(ToString::to_string));
            tracing::warn!(
                took = duration::format(spent),
                expected_duration = duration::format(self.slow.read),
                prefix = kind,
                request = self.request_text(),
                response = format!("range_response_count:{count} size:{response_bytes}"),
                error,
                "apply request took too long"
            );
        }
        // The same line at two levels.
        macro_rules! log_stats {
            ($level:ident) => {{
                let (request_count, response_count) = response.counts(self.method.path);
                tracing::$level!(
                    "start time" = Timestamp::now()
                        .saturating_sub(spent)
                        .unwrap_or_default()
                        .to_string(),
                    "time spent" = duration::format(spent),
                    remote = %self.remote,
                    "response type" = self.method.path,
                    "request count" = request_count,
                    "request size" = self.request_bytes,
                    "response count" = response_count,
                    "response size" = response_bytes,
                    "request content" = self.request_text(),
                    code = ?code,
                    "request stats"
                )
            }};
        }
        if spent > self.slow.call && is_taken(&SLOW_CALLS) {
            log_stats!(warn);
        } else if tracing::enabled!(tracing::Level::DEBUG) {
            log_stats!(debug);
        }
    }

    /// Logs a slow request for keys. Times within the request are in its [span](CallSpan).
    fn log_trace(&self, spent: Duration) {
        let operation = match self.method.path {
            "/etcdserverpb.KV/Range" => "range",
            "/etcdserverpb.KV/Put" => "put",
            "/etcdserverpb.KV/DeleteRange" => "delete_range",
            "/etcdserverpb.KV/Txn" => "transaction",
            "/etcdserverpb.KV/Compact" => "compact",
            _ => return,
        };
        let detail = format!("{}; req_size:{}; ", self.request_text(), self.request_bytes);
        trace(operation, &detail, spent);
    }

    fn request_text(&self) -> String {
        text::request(self.method.path, &self.request)
    }
}

/// Dropping an unfinished call means that the client cancelled it.
impl Drop for Record {
    fn drop(&mut self) {
        if !self.ended {
            self.failed(&ServerError::Canceled);
        }
    }
}

/// How etcd's log calls a read; `None` for other requests.
fn read_kind(request: &dyn Any) -> Option<&'static str> {
    if request.is::<RangeRequest>() {
        return Some("read-only range ");
    }
    let txn = request.downcast_ref::<TxnRequest>()?;
    is_read_only(txn).then_some("read-only txn ")
}

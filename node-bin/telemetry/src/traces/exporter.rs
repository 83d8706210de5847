//! Sends spans to the collector.
//!
//! Spans are queued until there is a full batch or a few seconds have passed.
//!
//! Invariant: both the queue and each batch are bounded in bytes, and every dropped span is counted.

use std::{mem, sync::Arc, time::Duration};

use node_client::{Client, Config, Error, endpoint, status_details};
use node_config::TracingConfig;
use opentelemetry_proto::tonic::{
    collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse},
    common::v1::InstrumentationScope,
    resource::v1::Resource,
    trace::v1::{ResourceSpans, ScopeSpans, Span},
};
use parking_lot::Mutex;
use prost::Message;
use tokio::{sync::Notify, time};
use tokio_util::sync::CancellationToken;
use transport_core::metrics::{Counter, SharedRecorder};
use transport_http::{UrlError, net::PeerUrl};

use super::{
    retry::{Failure, MAX_REJECTIONS, requested_delay},
    steps::string_attribute,
};
use crate::metrics::declared::DROPPED_SPANS;

/// Batch size in bytes. Collectors accept up to 4 MiB.
const BATCH_BYTES: usize = 512 << 10;
/// Queue capacity in bytes. Further spans are dropped.
const MAX_QUEUE_BYTES: usize = 8 << 20;
/// Maximum time that a span waits for its batch to fill.
const INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for connecting to the collector, and for its response.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for exporting the remaining spans at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Keepalive ping interval during a slow export. Go gRPC servers reject more frequent pings.
const PING_INTERVAL: Duration = Duration::from_secs(300);

const EXPORT_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Spans waiting to be exported.
pub(super) struct SpanQueue {
    pending: Mutex<PendingSpans>,
    /// Signals that a full batch is ready.
    batch_ready: Notify,
    dropped: Counter,
}

#[derive(Default)]
struct PendingSpans {
    spans: Vec<Span>,
    bytes: usize,
}

impl SpanQueue {
    /// Adds a span, or drops it if the queue is full.
    pub(super) fn push(&self, span: Span) {
        let bytes = span.encoded_len();
        let mut pending = self.pending.lock();
        if pending.bytes + bytes > MAX_QUEUE_BYTES {
            return self.dropped.increment(1);
        }
        pending.bytes += bytes;
        pending.spans.push(span);
        if pending.bytes >= BATCH_BYTES {
            self.batch_ready.notify_one();
        }
    }

    /// Takes the spans of the next batch, the oldest first.
    fn take_batch(&self) -> Vec<Span> {
        let mut pending = self.pending.lock();
        if pending.bytes <= BATCH_BYTES {
            return mem::take(&mut *pending).spans;
        }
        let mut bytes = 0;
        let fits = |span: &&Span| {
            bytes += span.encoded_len();
            bytes <= BATCH_BYTES
        };
        let count = pending.spans.iter().take_while(fits).count().max(1);
        let batch: Vec<Span> = pending.spans.drain(..count).collect();
        pending.bytes -= batch.iter().map(Span::encoded_len).sum::<usize>();
        batch
    }
}

/// Sends the spans of a member.
pub struct Exporter {
    queue: Arc<SpanQueue>,
    url: PeerUrl,
    resource: Resource,
    client: Client,
    /// The current batch. It stays here until it is accepted or dropped.
    unsent: Vec<Span>,
    /// How often the collector has rejected the current batch.
    rejections: u32,
    /// The retry delay that the collector requested in its last response.
    retry_delay: Option<Duration>,
}

impl Exporter {
    /// Creates the exporter. It connects only when it has spans to send.
    ///
    /// # Errors
    /// Fails if the collector's address is invalid.
    pub fn new(config: &TracingConfig, recorder: &SharedRecorder) -> Result<Exporter, UrlError> {
        // Accept gRPC's `dns:///` target syntax.
        let address = config.address.trim_start_matches("dns:///");
        let url = endpoint::parse(address, false)?;
        let mut settings = Config::new(url.as_str());
        settings.dial_timeout = EXPORT_TIMEOUT;
        settings.timeout = 2 * EXPORT_TIMEOUT;
        settings.keepalive_time = PING_INTERVAL;
        settings.request_bytes_max = MAX_QUEUE_BYTES + BATCH_BYTES;
        // Only an invalid address could make this fail, and it has already been parsed.
        let client = Client::new(settings).map_err(|_| UrlError::HostPort(address.into()))?;
        let queue = SpanQueue {
            pending: Mutex::default(),
            batch_ready: Notify::new(),
            dropped: DROPPED_SPANS.counter(recorder, &[]),
        };
        let mut attributes = vec![string_attribute(
            "service.name",
            config.service_name.as_bytes(),
        )];
        if !config.instance_id.is_empty() {
            attributes.push(string_attribute(
                "service.instance.id",
                config.instance_id.as_bytes(),
            ));
        }
        Ok(Exporter {
            queue: Arc::new(queue),
            url,
            resource: Resource {
                attributes,
                ..Default::default()
            },
            // No client-side retries are needed, because the export is retried at the next interval.
            client: client.with_retry_timeout(Duration::ZERO),
            unsent: Vec::new(),
            rejections: 0,
            retry_delay: None,
        })
    }

    pub(super) fn queue(&self) -> Arc<SpanQueue> {
        Arc::clone(&self.queue)
    }

    /// Exports spans until `stop` is canceled, and then flushes the rest.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut is_reachable = true;
        let export_loop = async {
            loop {
                let batch_ready = self.queue.batch_ready.notified();
                // Export when a batch is full or the interval expires.
                let _ = time::timeout(INTERVAL, batch_ready).await;
                let result = self.export_all().await;
                if let Err(error) = &result
                    && is_reachable
                {
                    tracing::warn!(address = self.url.as_str(), %error, "failed to export traces");
                } else if result.is_ok() && !is_reachable {
                    tracing::info!(address = self.url.as_str(), "trace export has resumed");
                }
                is_reachable = result.is_ok();
                if !is_reachable {
                    time::sleep(INTERVAL.max(self.retry_delay.unwrap_or_default())).await;
                }
            }
        };
        stop.run_until_cancelled(export_loop).await;
        let flush_result = time::timeout(SHUTDOWN_TIMEOUT, self.export_all()).await;
        if !matches!(flush_result, Ok(Ok(()))) {
            tracing::warn!(
                address = self.url.as_str(),
                "failed to export the remaining traces before shutdown"
            );
        }
    }

    /// Sends all waiting spans. Keeps a failed batch if a later attempt may succeed.
    async fn export_all(&mut self) -> Result<(), Error> {
        loop {
            if self.unsent.is_empty() {
                self.unsent = self.queue.take_batch();
                self.rejections = 0;
            }
            if self.unsent.is_empty() {
                return Ok(());
            }
            let (result, details) = status_details::capture(self.export(self.request())).await;
            self.retry_delay = details.as_deref().and_then(requested_delay);
            result.inspect_err(|error| self.drop_unless_retryable(error))?;
            self.unsent.clear();
        }
    }

    /// Drops the current batch after a failed export, unless it should be sent again.
    fn drop_unless_retryable(&mut self, error: &Error) {
        let should_retry = match Failure::classify(error, self.retry_delay.is_some()) {
            Failure::Outage => true,
            Failure::Retryable => {
                self.rejections += 1;
                self.rejections < MAX_REJECTIONS
            }
            Failure::Permanent => false,
        };
        if !should_retry {
            self.queue.dropped.increment(self.unsent.len() as u64);
            self.unsent.clear();
        }
    }

    /// The request that sends the current batch.
    fn request(&self) -> ExportTraceServiceRequest {
        let scope = InstrumentationScope {
            name: "go.etcd.io/etcd".into(),
            ..Default::default()
        };
        let spans = ScopeSpans {
            scope: Some(scope),
            spans: self.unsent.clone(),
            schema_url: String::new(),
        };
        ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(self.resource.clone()),
                scope_spans: vec![spans],
                schema_url: String::new(),
            }],
        }
    }

    async fn export(&self, request: ExportTraceServiceRequest) -> Result<(), Error> {
        let rpc = self
            .client
            .call_encoded(EXPORT_PATH, request.encode_to_vec().into());
        let response = ExportTraceServiceResponse::decode(rpc.await?).unwrap_or_default();
        let rejected = response
            .partial_success
            .map_or(0, |part| part.rejected_spans);
        (self.queue.dropped).increment(u64::try_from(rejected).unwrap_or_default());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio_util::task::AbortOnDropHandle;
    use tonic::{Code, Status};

    use super::*;
    use crate::{metrics::Metrics, traces::retry::tests::throttling_status};

    fn exporter(address: &str, metrics: &Metrics) -> Exporter {
        let config = TracingConfig {
            address: address.into(),
            service_name: "etcd".into(),
            instance_id: String::new(),
            sampling_rate: 0,
        };
        Exporter::new(&config, &metrics.recorder()).unwrap()
    }

    /// Responds to every export with this status.
    async fn reject_all(listener: TcpListener, status: Status) {
        while let Ok((stream, _)) = listener.accept().await {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((_, mut responder))) = connection.accept().await {
                responder
                    .send_response(status.clone().into_http(), true)
                    .unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_batch_is_sent_again_only_after_a_retryable_status() {
        const MAX_ATTEMPTS: u32 = 2 * MAX_REJECTIONS;
        for (code, delay_seconds, expected) in [
            (Code::Unavailable, None, MAX_ATTEMPTS),
            (Code::Aborted, None, MAX_REJECTIONS),
            (Code::Cancelled, None, MAX_REJECTIONS),
            (Code::DataLoss, None, MAX_REJECTIONS),
            (Code::DeadlineExceeded, None, MAX_REJECTIONS),
            (Code::OutOfRange, None, MAX_REJECTIONS),
            (Code::ResourceExhausted, Some(9_u8), MAX_REJECTIONS),
            (Code::ResourceExhausted, None, 1),
            (Code::InvalidArgument, Some(9), 1),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let metrics = Metrics::new().unwrap();
            let mut exporter = exporter(&listener.local_addr().unwrap().to_string(), &metrics);
            let details = delay_seconds.map(|seconds| throttling_status(seconds.into()));
            let status = Status::with_details(code, "no", details.unwrap_or_default().into());
            let _collector = AbortOnDropHandle::new(tokio::spawn(reject_all(listener, status)));

            exporter.queue.push(Span::default());
            let mut attempts = 0;
            while attempts < MAX_ATTEMPTS && exporter.export_all().await.is_err() {
                attempts += 1;
            }
            assert_eq!(attempts, expected, "{code:?}");
            let delay = delay_seconds.map(|seconds| Duration::from_secs(seconds.into()));
            assert_eq!(exporter.retry_delay, delay, "{code:?}");
            let dropped = format!("{} 1\n", DROPPED_SPANS.name);
            assert_eq!(
                metrics.render().contains(&dropped),
                expected < MAX_ATTEMPTS,
                "{code:?}"
            );
        }
    }

    #[test]
    fn queue_and_batches_are_limited_and_dropped_spans_are_counted() {
        let metrics = Metrics::new().unwrap();
        let queue = exporter("localhost:4317", &metrics).queue();
        let span = Span {
            name: "x".repeat(1000),
            ..Default::default()
        };
        let capacity = MAX_QUEUE_BYTES / span.encoded_len();
        for _ in 0..capacity + 3 {
            queue.push(span.clone());
        }
        let dropped = format!("{} 3\n", DROPPED_SPANS.name);
        assert!(metrics.render().contains(&dropped));

        let batches = std::iter::from_fn(|| Some(queue.take_batch()).filter(|b| !b.is_empty()));
        let sizes: Vec<usize> = batches.map(|batch| batch.len()).collect();
        assert_eq!(sizes.iter().sum::<usize>(), capacity);
        assert!(
            sizes
                .iter()
                .all(|size| size * span.encoded_len() <= BATCH_BYTES)
        );
        assert_eq!(queue.pending.lock().bytes, 0);
    }
}

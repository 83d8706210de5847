//! Sends spans to the collector.
//!
//! Spans are queued until there is a full batch or a few seconds have passed.
//!
//! Invariant: both the queue and each batch are bounded in bytes, and every dropped span is counted.

use std::{mem, sync::Arc, time::Duration};

use node_client::{Client, Config, Error, endpoint};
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

use super::steps::text;
use crate::metrics::declared::DROPPED_SPANS;

/// Batch size in bytes. Collectors accept up to 4 MiB.
const BATCH_BYTES: usize = 512 << 10;
/// Queue capacity in bytes. Further spans are dropped.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Maximum time that a span waits for its batch to fill.
const INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for connecting to the collector, and for its response.
const EXPORT_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout for exporting the remaining spans at shutdown.
const STOP_DEADLINE: Duration = Duration::from_secs(2);
/// Keepalive ping interval during a slow export. Go gRPC servers reject more frequent pings.
const PING_INTERVAL: Duration = Duration::from_secs(300);

const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Spans that wait for the exporter.
pub(super) struct SpanQueue {
    waiting: Mutex<Waiting>,
    /// Signals that a full batch is ready.
    is_batch: Notify,
    dropped: Counter,
}

#[derive(Default)]
struct Waiting {
    spans: Vec<Span>,
    bytes: usize,
}

impl SpanQueue {
    /// Adds a span, or drops it if there is no room.
    pub(super) fn push(&self, span: Span) {
        let bytes = span.encoded_len();
        let mut waiting = self.waiting.lock();
        if waiting.bytes + bytes > QUEUE_BYTES_MAX {
            return self.dropped.increment(1);
        }
        waiting.bytes += bytes;
        waiting.spans.push(span);
        if waiting.bytes >= BATCH_BYTES {
            self.is_batch.notify_one();
        }
    }

    /// Takes the spans of the next batch, the oldest first.
    fn take_batch(&self) -> Vec<Span> {
        let mut waiting = self.waiting.lock();
        if waiting.bytes <= BATCH_BYTES {
            return mem::take(&mut *waiting).spans;
        }
        let mut bytes = 0;
        let fits = |span: &&Span| {
            bytes += span.encoded_len();
            bytes <= BATCH_BYTES
        };
        let count = waiting.spans.iter().take_while(fits).count().max(1);
        let batch: Vec<Span> = waiting.spans.drain(..count).collect();
        waiting.bytes -= batch.iter().map(Span::encoded_len).sum::<usize>();
        batch
    }
}

/// Sends the spans of a member.
pub struct Exporter {
    queue: Arc<SpanQueue>,
    url: PeerUrl,
    resource: Resource,
    client: Client,
    /// The current batch. It is sent again if the collector could not be reached.
    unsent: Vec<Span>,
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
        (settings.dial_timeout, settings.timeout) = (EXPORT_DEADLINE, 2 * EXPORT_DEADLINE);
        settings.keepalive_time = PING_INTERVAL;
        settings.request_bytes_max = QUEUE_BYTES_MAX + BATCH_BYTES;
        // Only an invalid address could make this fail, and it has already been parsed.
        let client = Client::new(settings).map_err(|_| UrlError::HostPort(address.into()))?;
        let queue = SpanQueue {
            waiting: Mutex::default(),
            is_batch: Notify::new(),
            dropped: DROPPED_SPANS.counter(recorder, &[]),
        };
        let mut attributes = vec![text("service.name", config.service_name.as_bytes())];
        if !config.instance_id.is_empty() {
            attributes.push(text("service.instance.id", config.instance_id.as_bytes()));
        }
        Ok(Exporter {
            queue: Arc::new(queue),
            url,
            resource: Resource {
                attributes,
                ..Default::default()
            },
            // No client-side retries are needed, because the export is retried at the next interval.
            client: client.with_patience(Duration::ZERO),
            unsent: Vec::new(),
        })
    }

    pub(super) fn queue(&self) -> Arc<SpanQueue> {
        Arc::clone(&self.queue)
    }

    /// Exports spans until `stop` is cancelled, and then flushes the rest.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut is_reachable = true;
        let exporting = async {
            loop {
                let full = self.queue.is_batch.notified();
                // Export when a batch is full or the interval expires.
                let _ = time::timeout(INTERVAL, full).await;
                let exported = self.export_all().await;
                if let Err(error) = &exported
                    && is_reachable
                {
                    tracing::warn!(address = self.url.as_str(), %error, "failed to export traces");
                } else if exported.is_ok() && !is_reachable {
                    tracing::info!(address = self.url.as_str(), "trace export has resumed");
                }
                is_reachable = exported.is_ok();
                if !is_reachable {
                    time::sleep(INTERVAL).await;
                }
            }
        };
        stop.run_until_cancelled(exporting).await;
        let rest = time::timeout(STOP_DEADLINE, self.export_all()).await;
        if !matches!(rest, Ok(Ok(()))) {
            tracing::warn!(
                address = self.url.as_str(),
                "failed to export the remaining traces before shutdown"
            );
        }
    }

    /// Sends all waiting spans. Keeps a batch if the collector cannot be reached.
    async fn export_all(&mut self) -> Result<(), Error> {
        loop {
            if self.unsent.is_empty() {
                self.unsent = self.queue.take_batch();
            }
            if self.unsent.is_empty() {
                return Ok(());
            }
            let exported = self.export(self.request()).await;
            match &exported {
                Ok(()) => self.unsent.clear(),
                Err(error) if error.is_transient() => {}
                // The collector rejected the batch and would reject it again, so drop it.
                Err(_) => {
                    self.queue.dropped.increment(self.unsent.len() as u64);
                    self.unsent.clear();
                }
            }
            exported?;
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
        let sent = self
            .client
            .call_encoded(EXPORT, request.encode_to_vec().into());
        let response = ExportTraceServiceResponse::decode(sent.await?).unwrap_or_default();
        let rejected = response
            .partial_success
            .map_or(0, |part| part.rejected_spans);
        (self.queue.dropped).increment(u64::try_from(rejected).unwrap_or_default());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_and_batches_are_limited_and_dropped_spans_are_counted() {
        let metrics = crate::metrics::Metrics::new().unwrap();
        let config = TracingConfig {
            address: "localhost:4317".into(),
            service_name: "etcd".into(),
            instance_id: String::new(),
            sampling_rate: 0,
        };
        let queue = Exporter::new(&config, &metrics.recorder()).unwrap().queue();
        let span = Span {
            name: "x".repeat(1000),
            ..Default::default()
        };
        let fitting = QUEUE_BYTES_MAX / span.encoded_len();
        for _ in 0..fitting + 3 {
            queue.push(span.clone());
        }
        let dropped = format!("{} 3\n", DROPPED_SPANS.name);
        assert!(metrics.render().contains(&dropped));

        let batches = std::iter::from_fn(|| Some(queue.take_batch()).filter(|b| !b.is_empty()));
        let sizes: Vec<usize> = batches.map(|batch| batch.len()).collect();
        assert_eq!(sizes.iter().sum::<usize>(), fitting);
        assert!(
            sizes
                .iter()
                .all(|size| size * span.encoded_len() <= BATCH_BYTES)
        );
        assert_eq!(queue.waiting.lock().bytes, 0);
    }
}

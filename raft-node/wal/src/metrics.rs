//! The log's metrics, with etcd's names.

use transport_core::metrics::{Gauge, Histogram, Kind, SharedRecorder};

/// Metric handles of a [`super::Wal`]; the default records nothing.
#[derive(Clone, Debug)]
pub struct WalMetrics {
    pub(crate) fsync_seconds: Histogram,
    pub(crate) write_seconds: Histogram,
    pub(crate) write_bytes: Gauge,
}

impl WalMetrics {
    /// Describes and registers the metrics.
    pub fn register(recorder: &SharedRecorder) -> Self {
        let histogram = |name, text| {
            recorder.describe(Kind::Histogram, name, text);
            recorder.histogram(name, &[])
        };
        let (bytes, text) = (
            "etcd_disk_wal_write_bytes_total",
            "Bytes written to the write-ahead log.",
        );
        recorder.describe(Kind::Gauge, bytes, text);
        WalMetrics {
            fsync_seconds: histogram(
                "etcd_disk_wal_fsync_duration_seconds",
                "Duration of fdatasync of the write-ahead log.",
            ),
            write_seconds: histogram(
                "etcd_disk_wal_write_duration_seconds",
                "Duration of one write to the write-ahead log.",
            ),
            write_bytes: recorder.gauge(bytes, &[]),
        }
    }
}

impl Default for WalMetrics {
    fn default() -> Self {
        WalMetrics {
            fsync_seconds: Histogram::noop(),
            write_seconds: Histogram::noop(),
            write_bytes: Gauge::noop(),
        }
    }
}

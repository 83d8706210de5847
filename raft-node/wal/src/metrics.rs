//! WAL and snapshot file metrics, which use etcd's names.

use transport_core::metrics::{Buckets, Gauge, Histogram, Metric, SharedRecorder};

transport_core::declare_metrics! {
    pub(crate) ALL;
    FSYNC = Histogram Seconds "etcd_disk_wal_fsync_duration_seconds" [] in Buckets::DEFAULT,
        "Latency of fdatasync calls on the write-ahead log.",
        "A 99th percentile above 10 ms indicates a slow disk, which delays every write.";
    WRITE = Histogram Seconds "etcd_disk_wal_write_duration_seconds" [] in Buckets::DEFAULT,
        "Latency of write calls on the write-ahead log.",
        "Values of a millisecond or more mean that the kernel is throttling writes because of low memory or a slow disk.";
    WRITE_BYTES = Gauge Bytes "etcd_disk_wal_write_bytes_total" [],
        "Total bytes written to the write-ahead log.",
        "A rate close to the disk's throughput increases fsync latency.";
    SNAP_SAVE = Histogram Seconds "etcd_debugging_snap_save_total_duration_seconds" [] in Buckets::DEFAULT,
        "Time taken to save a Raft snapshot file.",
        "The file is small, so high values indicate a slow disk.";
    SNAP_MARSHALLING = Histogram Seconds "etcd_debugging_snap_save_marshalling_duration_seconds" [] in Buckets::DEFAULT,
        "Time taken to encode a Raft snapshot file.",
        "Values above a millisecond indicate CPU starvation.";
    SNAP_FSYNC = Histogram Seconds "etcd_snap_fsync_duration_seconds" [] in Buckets::DEFAULT,
        "Time taken to write and fsync a Raft snapshot file.",
        "The file is small, so high values indicate a slow disk.";
}

/// Returns the WAL and snapshot file metrics, with their buckets and help texts.
pub fn declared_metrics() -> Vec<Metric> {
    ALL.to_vec()
}

/// Metric handles for a [`super::Wal`]. The default records nothing.
#[derive(Clone, Debug)]
pub struct WalMetrics {
    pub(crate) fsync_seconds: Histogram,
    pub(crate) write_seconds: Histogram,
    pub(crate) write_bytes: Gauge,
}

impl WalMetrics {
    /// Describes and registers the metrics.
    pub fn register(recorder: &SharedRecorder) -> Self {
        WalMetrics {
            fsync_seconds: FSYNC.histogram(recorder, &[]),
            write_seconds: WRITE.histogram(recorder, &[]),
            write_bytes: WRITE_BYTES.gauge(recorder, &[]),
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

//! WAL and snapshot file metrics, which use etcd's names.

use transport_core::metrics::{Buckets, Gauge, Histogram, Metric, SharedRecorder};

transport_core::declare_metrics! {
    pub(crate) ALL;
    FSYNC = Histogram Seconds "etcd_disk_wal_fsync_duration_seconds" [] in Buckets::USUAL,
        "Duration of fdatasync of the write-ahead log.",
        "If 1 of 100 takes more than 10 ms, the disk is slow; every write waits for it.";
    WRITE = Histogram Seconds "etcd_disk_wal_write_duration_seconds" [] in Buckets::USUAL,
        "Duration of one write to the write-ahead log.",
        "Milliseconds mean that the system holds writers back, for lack of memory or of disk speed.";
    WRITE_BYTES = Gauge Bytes "etcd_disk_wal_write_bytes_total" [],
        "Bytes written to the write-ahead log.",
        "A rate near that of the disk makes syncs slow.";
    SNAP_SAVE = Histogram Seconds "etcd_debugging_snap_save_total_duration_seconds" [] in Buckets::USUAL,
        "Duration of saving a snapshot file.",
        "The file is small, so a long time means a slow disk.";
    SNAP_MARSHALLING = Histogram Seconds "etcd_debugging_snap_save_marshalling_duration_seconds" [] in Buckets::USUAL,
        "Duration of encoding a snapshot file.",
        "More than a millisecond means too little CPU time.";
    SNAP_FSYNC = Histogram Seconds "etcd_snap_fsync_duration_seconds" [] in Buckets::USUAL,
        "Duration of writing and syncing a snapshot file.",
        "The file is small, so a long time means a slow disk.";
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

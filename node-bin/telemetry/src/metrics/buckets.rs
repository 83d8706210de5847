//! The buckets of all histograms, including those of the other crates.
//!
//! Invariant: bounds are computed by repeated multiplication, as in Go's client library, so that the floating-point
//! values are identical.

/// Histograms whose bounds are not [`default`], with their first bound and the number of bounds. Each bound is twice the
/// previous one.
const DOUBLING: [(&str, f64, usize); 14] = [
    ("etcd_network_peer_round_trip_time_seconds", 0.0001, 16),
    (
        "etcd_network_snapshot_receive_total_duration_seconds",
        0.1,
        10,
    ),
    ("etcd_network_snapshot_send_total_duration_seconds", 0.1, 10),
    ("etcd_snap_db_save_total_duration_seconds", 0.1, 10),
    ("etcd_debugging_lease_ttl_total", 1.0, 24),
    (
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        1.0,
        13,
    ),
    (
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        100.0,
        14,
    ),
    (
        "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        0.5,
        14,
    ),
    ("etcd_disk_backend_defrag_duration_seconds", 0.1, 13),
    ("etcd_disk_backend_snapshot_duration_seconds", 0.01, 17),
    ("etcd_mvcc_hash_duration_seconds", 0.01, 15),
    ("etcd_mvcc_hash_rev_duration_seconds", 0.01, 15),
    ("etcd_server_apply_duration_seconds", 0.0001, 20),
    ("etcd_server_range_duration_seconds", 0.0001, 20),
];

/// Default bounds of gRPC histograms.
const GRPC: [f64; 11] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

fn doubling(start: f64, count: usize) -> Vec<f64> {
    std::iter::successors(Some(start), |bound| Some(bound * 2.0))
        .take(count)
        .collect()
}

/// etcd's most common bounds, from 1 ms to 8 s, for the histograms that are not in the table.
pub(super) fn default() -> Vec<f64> {
    doubling(0.001, 14)
}

/// The other histograms with their bounds.
pub(super) fn table() -> impl Iterator<Item = (&'static str, Vec<f64>)> {
    DOUBLING
        .iter()
        .map(|(name, start, count)| (*name, doubling(*start, *count)))
        .chain([("grpc_server_handling_seconds", GRPC.to_vec())])
}

//! Derives the WAL, transport, Raft node and gRPC service settings from the member's flags.

use std::{sync::Arc, time::Duration};

use kvstore::quota::Quota;
use node_admission::in_flight::{InFlight, InFlightOptions};
use node_api::grpc::{
    methods::METHODS,
    metrics::GrpcMetrics,
    record::SlowThresholds,
    services::{Controls, ServiceOptions, Services},
};
use node_config::Config;
use node_go::url;
use node_host::memory;
use node_member_core::{
    peers::{inbound::Inbound, snapshot_space::SnapshotSpace},
    prefix_limits::PrefixLimits,
    prefix_metrics::PrefixMetrics,
    readiness::ReadinessGate,
    request::limits,
    server::RunningMember,
};
use node_telemetry::{
    metrics::SharedRecorder,
    traces::{Exporter, Tracer},
};
use raft_node::{
    DurableLogOptions, NodeConfig,
    disk::{Disk, RealDisk, Unsynced},
    wal::Metadata,
};
use tokio_util::sync::CancellationToken;
use transport_http::{SnapDir, TransportConfig, net::Connector};

/// Lower bound for the disk stall threshold. A healthy disk may need this long for a write, however short the election
/// timeout is.
const MIN_DISK_STALL: Duration = Duration::from_secs(1);
/// Each Raft buffer is limited to `1 / RAFT_BUFFER_DIVISOR` of the container's memory, but never to less than
/// `MIN_RAFT_BUFFER_BYTES`.
const RAFT_BUFFER_DIVISOR: u64 = 16;
const MIN_RAFT_BUFFER_BYTES: u64 = 8 << 20;
/// Watcher queues may hold an additional `1 / WATCH_QUEUE_DIVISOR` of the in-flight budget.
const WATCH_QUEUE_DIVISOR: usize = 8;

/// Builds the WAL settings.
pub(super) fn log_options(config: &Config, recorder: SharedRecorder) -> DurableLogOptions {
    let disk: Arc<dyn Disk> = if config.unsafe_no_fsync {
        Arc::new(Unsynced(RealDisk))
    } else {
        Arc::new(RealDisk)
    };
    let mut options = DurableLogOptions::new(disk, config.wal_dir(), config.snap_dir());
    options.recorder = recorder;
    options.segments_max = config.max_wals;
    options.snapshots_max = config.max_snapshots;
    if let Some(bytes) = config.wal_segment_bytes {
        options.segment_bytes = bytes;
    }
    options
}

/// Builds the peer transport settings.
pub(super) fn transport_config(
    config: &Config,
    ids: Metadata,
    recorder: &SharedRecorder,
    inbound: &Inbound,
    connector: Arc<dyn Connector>,
    connections: usize,
) -> TransportConfig {
    let mut settings = TransportConfig::new(ids.node_id, ids.cluster_id);
    settings.recorder = recorder.clone();
    settings.merges_posted_appends = true;
    settings.snapshot_sink = Arc::new(SnapshotSpace {
        dir: SnapDir::new(config.snap_dir(), recorder),
        node: inbound.node.clone(),
    });
    settings.advertise_urls = url::strings(&config.advertise_peer_urls);
    settings.server_version = config.server_version;
    settings.dial_timeout = config.peer_dial_timeout();
    settings.read_timeout = config.raft_read_timeout;
    settings.write_timeout = config.raft_write_timeout;
    settings.connector = connector;
    settings.compresses_snapshots = config.snapshot_compression;
    settings.limits.connections = connections;
    settings.limits.snapshot_bytes_per_second = config.snapshot_bytes_per_second;
    if let Some(buffer_bytes) = raft_buffer_bytes() {
        // An etcd leader, or one with more memory, sends more than this member could hold.
        let bytes = &mut settings.limits.receive.bulk_bytes;
        *bytes = usize::try_from(buffer_bytes / 2).map_or(*bytes, |half| half.min(*bytes));
    }
    settings
}

/// Returns the size of each Raft buffer under a memory limit.
fn raft_buffer_bytes() -> Option<u64> {
    Some((memory::limit()? / RAFT_BUFFER_DIVISOR).max(MIN_RAFT_BUFFER_BYTES))
}

/// The Raft node's settings.
pub(super) fn node_config(config: &Config, ids: Metadata, recorder: SharedRecorder) -> NodeConfig {
    let mut node = NodeConfig::new(ids.node_id, ids.cluster_id);
    node.recorder = recorder;
    node.tick = config.tick();
    node.election_ticks = config.election_ticks() as usize;
    node.pre_vote = config.pre_vote;
    node.snapshot_count = config.snapshot_count;
    node.catch_up_entries = config.snapshot_catchup_entries;
    // This is the limit for urgent proposals. The member rejects other proposals at a smaller gap.
    node.commit_gap_max = limits::MAX_URGENT_APPLY_GAP;
    node.request_timeout = config.request_timeout();
    node.disk_stall_max = config.election_timeout().max(MIN_DISK_STALL);
    if let Some(buffer_bytes) = raft_buffer_bytes() {
        // All entries since the last snapshot are held in memory, so scale the snapshot threshold and the buffers to
        // the memory limit.
        node.snapshot_bytes = buffer_bytes.min(node.snapshot_bytes);
        node.catch_up_bytes = (buffer_bytes / 2).min(node.catch_up_bytes);
        node.follower_bytes_max = 2 * buffer_bytes;
        for bytes in [
            &mut node.inbox_bytes_max,
            &mut node.wal_backlog_bytes_max,
            &mut node.apply_backlog_bytes_max,
        ] {
            *bytes = usize::try_from(buffer_bytes)
                .map_or(*bytes, |buffer_bytes| buffer_bytes.min(*bytes));
        }
    }
    node
}

/// Builds a member's gRPC services. Streaming RPCs are closed when `stop` is canceled.
pub(super) fn services(
    member: &Arc<RunningMember>,
    recorder: &SharedRecorder,
    stop: CancellationToken,
    exporter: Option<&Exporter>,
    gate: Arc<ReadinessGate>,
) -> Arc<Services<RunningMember>> {
    let config = &member.config;
    let options = ServiceOptions {
        receive_max: limits::receive_max(config.max_request_bytes),
        slow: SlowThresholds {
            call: config.warning_unary_request_duration,
            read: config.warning_apply_duration,
        },
        election_timeout: config.election_timeout(),
        watch_progress_interval: config.watch_progress_interval,
        request_bytes_max: config.max_request_bytes,
        txn_ops_max: config.max_txn_ops,
        quota: Quota::new(config.quota_backend_bytes),
        version: config.server_version,
    };
    let tracer = config.tracing.as_ref().zip(exporter);
    let in_flight = InFlightOptions {
        bytes: usize::try_from(memory::in_flight_bytes(config)).unwrap_or(usize::MAX),
        wait_timeout: config.request_timeout(),
        ..InFlightOptions::default()
    };
    member
        .watch_hub
        .limit_queues(in_flight.bytes / WATCH_QUEUE_DIVISOR);
    tracing::info!(
        max_in_flight_bytes = in_flight.bytes,
        "limiting the memory for in-flight requests and responses"
    );
    Services::new(
        member.clone(),
        GrpcMetrics::register(recorder, METHODS, config.metrics),
        member.metrics.clone(),
        options,
        stop,
        Controls {
            in_flight: InFlight::new(in_flight, recorder),
            gate,
            prefix_limits: PrefixLimits::new(config, recorder),
            prefix_metrics: PrefixMetrics::new(config, recorder),
            tracer: tracer.map(|(config, exporter)| Tracer::new(config, exporter)),
        },
    )
}

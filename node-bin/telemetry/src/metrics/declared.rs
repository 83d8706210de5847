//! Declares the metrics of all server crates in one place, because the exporter needs the histogram buckets before any
//! of those crates registers a metric.

pub use self::{budget::*, member::*, process::*, proxy::*, rpc::*};

/// Versions, probes and background activity.
mod member {
    transport_core::declare_metrics! {
        pub OF_MEMBER;
        SERVER_ID = Gauge Flag "etcd_server_id" [server_id],
            "Always 1; the label is this member's ID.",
            "A new ID at the same address means that the member lost its data.";
        SERVER_VERSION = Gauge Flag "etcd_server_version" [server_version],
            "Always 1; the label is the etcd version that this member reports.",
            "Different versions within a cluster indicate an incomplete upgrade.";
        COMPILER_VERSION = Gauge Flag "etcd_server_go_version" [server_go_version],
            "Always 1; the label is the Rust compiler version, where etcd reports its Go version.",
            "Informational only.";
        BUILD_INFO = Gauge Flag "node_bin_build_info" [version, revision],
            "Always 1; the labels are the version and commit of this binary.",
            "Different values within a cluster indicate an incomplete upgrade.";
        FEATURE_ENABLED = Gauge Flag "etcd_server_feature_enabled" [name, stage],
            "1 if the feature gate is enabled, 0 otherwise.",
            "Different values within a cluster mean that the members are configured differently.";
        HEALTH_SUCCESS = Counter Count "etcd_server_health_success" [],
            "Number of successful /health checks.",
            "If it stops increasing, either nothing is probing the member or every probe is failing.";
        HEALTH_FAILURES = Counter Count "etcd_server_health_failures" [],
            "Number of failed /health checks.",
            "An increase indicates an active alarm, a missing leader or a fault on this member.";
        HEALTH_CHECK = Gauge Flag "etcd_server_healthcheck" [type, name],
            "Result of the most recent run of each health check: 1 if it passed, 0 if it failed.",
            "0 means that the corresponding probe is failing.";
        HEALTH_CHECKS = Counter Count "etcd_server_healthchecks_total" [type, name, status],
            "Number of health checks run for /livez and /readyz, by result.",
            "Failed `livez` checks cause Kubernetes to restart the member.";
        PROMOTE_SUCCESSES = Counter Count "etcd_server_learner_promote_successes" [],
            "Number of learners promoted while this member was the leader.",
            "Informational only.";
        PROMOTE_FAILURES = Counter Count "etcd_server_learner_promote_failures" [Reason],
            "Number of failed learner promotions while this member was the leader, by reason.",
            "An increase means that a learner is not catching up.";
        CERTIFICATE_NOT_BEFORE = Gauge Seconds "node_bin_certificate_not_before_timestamp_seconds" [flag],
            "Start of the validity period of the certificate configured by the given flag, in Unix seconds.",
            "If it is in the future, TLS handshakes fail; check the system clock.";
        CERTIFICATE_NOT_AFTER = Gauge Seconds "node_bin_certificate_not_after_timestamp_seconds" [flag],
            "Expiry time of the certificate configured by the given flag, in Unix seconds. A chain reports its earliest expiry; a CA bundle reports the member's own CA.",
            "After this time, TLS handshakes fail.";
        AUTO_DEFRAG = Gauge Flag "node_bin_auto_defrag" [],
            "1 if this member defragments its database and clears its NOSPACE alarm automatically, 0 otherwise.",
            "If it is 0, an operator must do both manually.";
        SPACE_ACTIONS = Counter Count "node_bin_space_actions_total" [action],
            "Number of automatic maintenance actions taken to stay below the quota, by action.",
            "A steady increase in `compact` or `disarm` means that the quota is too small for the workload.";
        SPACE_FREED = Counter Bytes "node_bin_space_freed_bytes_total" [],
            "Total bytes reclaimed by automatic defragmentation.",
            "Informational only.";
        PREFIX_BYTES = Gauge Bytes "node_bin_prefix_bytes" [prefix],
            "Size of the live data under a prefix configured with --quota-prefix.",
            "When it reaches the prefix quota, new keys under the prefix are rejected.";
        PREFIX_LIMIT = Gauge Bytes "node_bin_prefix_limit_bytes" [prefix],
            "Quota configured for the prefix with --quota-prefix.",
            "Different values within a cluster mean that the members are configured differently.";
        PREFIX_REFUSALS = Counter Count "node_bin_prefix_refusals_total" [prefix],
            "Number of requests rejected because of --quota-prefix.",
            "An increase means that a client has used up the prefix quota.";
        PREFIX_LIVE_BYTES = Gauge Bytes "node_bin_prefix_live_bytes" [prefix],
            "Size of the current versions of the keys under a prefix configured with --metrics-prefix.",
            "Steady growth means that keys are not being deleted; `etcdctl du PREFIX` shows which.";
        PREFIX_HISTORY_BYTES = Gauge Bytes "node_bin_prefix_history_bytes" [prefix],
            "Size of the superseded versions and tombstones under a prefix configured with --metrics-prefix.",
            "If it never drops, the history is not being compacted.";
        PREFIX_KEYS = Gauge Count "node_bin_prefix_keys" [prefix],
            "Number of keys under a prefix configured with --metrics-prefix.",
            "Steady growth means that keys are not being deleted; `etcdctl du PREFIX` shows which.";
        PREFIX_REQUESTS = Counter Count "node_bin_prefix_requests_total" [prefix],
            "Number of requests to this member whose first key is under a prefix configured with --metrics-prefix.",
            "If the rate jumps, `etcdctl top` shows which client is responsible.";
        HEAL_STEP = Gauge Flag "node_bin_heal_step" [step],
            "1 for the self-healing step that this member is currently in. Requires --self-heal or --members-file.",
            "A step that takes minutes is waiting for a quorum or a permission; /readyz and the log show which.";
        HEAL_DENIED = Gauge Flag "node_bin_heal_denied" [],
            "1 if this member's --self-heal settings do not let it change the membership. Requires --self-heal.",
            "The member could not heal if it lost its data; its log has the reason.";
        HEALS = Counter Count "node_bin_heals_total" [reason],
            "Number of times this member has healed itself since it was last started. Requires --self-heal or --members-file.",
            "Any increase means that this member's data was lost or corrupt; check the disk.";
        MEMBERS_FILE_DIFFERS = Gauge Flag "node_bin_members_file_differs" [],
            "1 if the cluster differs from this member's list, or the file is unusable. Requires --members-file.",
            "It is 1 while the cluster is scaling. If it stays 1, doctor and the leader's log say what blocks the change.";
        MEMBERS_FILE_BLOCKED = Gauge Flag "node_bin_members_file_blocked" [reason, member],
            "1 for what currently keeps the cluster from following the list, with the name of the member concerned. Requires --members-file.",
            "The leader reports every reason. The other members report only problems with the file, the leader or unsupported members.";
        BACKUP_COVERED = Gauge Seconds "node_bin_backup_covered_timestamp_seconds" [],
            "Time up to which all writes can be restored from the backup, in Unix seconds; 0 until the first base snapshot is stored. Requires --backup-url.",
            "If it is minutes old, recent writes are not backed up; check the backup failure counter and the log.";
        BACKUP_FAILURES = Counter Count "node_bin_backup_failures_total" [reason],
            "Number of failed continuous backup operations, by reason. Requires --backup-url.",
            "An increase means that the backup is falling behind; the log gives the cause.";
        BACKUP_QUEUE = Gauge Bytes "node_bin_backup_queue_bytes" [],
            "Size of the entries waiting to be uploaded to the backup. Requires --backup-url.",
            "At 64 MiB, the entries are dropped and the backup needs a new base snapshot.";
        DROPPED_SPANS = Counter Count "node_bin_dropped_spans_total" [],
            "Number of trace spans that could not be delivered to the collector.",
            "An increase means that the collector is down or too slow.";
    }
}

/// Client RPCs.
mod rpc {
    use transport_core::metrics::Buckets;

    const GRPC_BUCKETS: Buckets = Buckets::Listed(&[
        0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
    ]);

    transport_core::declare_metrics! {
        pub OF_CALLS;
        CALLS_STARTED = Counter Count "grpc_server_started_total" [grpc_type, grpc_service, grpc_method],
            "Number of RPCs started.",
            "If it grows faster than the number of completed RPCs, requests are hanging or streams are being left open.";
        CALLS_HANDLED = Counter Count "grpc_server_handled_total" [grpc_type, grpc_service, grpc_method, grpc_code],
            "Number of RPCs completed, by status code.",
            "`Unavailable` indicates a missing leader or a timeout; `ResourceExhausted` indicates a full quota or overload.";
        MESSAGES_RECEIVED = Counter Count "grpc_server_msg_received_total" [grpc_type, grpc_service, grpc_method],
            "Number of gRPC messages received.",
            "A spike for `Watch` means that clients are recreating their watchers.";
        MESSAGES_SENT = Counter Count "grpc_server_msg_sent_total" [grpc_type, grpc_service, grpc_method],
            "Number of gRPC messages sent.",
            "If it stops increasing for `Watch` while keys are changing, watchers are not receiving events.";
        CALL_SECONDS = Histogram Seconds "grpc_server_handling_seconds" [grpc_type, grpc_service, grpc_method] in GRPC_BUCKETS,
            "Latency of RPCs. Requires --metrics=extensive.",
            "Unary RPCs slower than 150 ms indicate a slow disk, large reads or overload.";
        REQUEST_SECONDS = Histogram Seconds "etcd_server_request_duration_seconds" [type, success] in Buckets::DEFAULT,
            "Latency of requests, by type and outcome.",
            "Slow writes point to the disk or the network; slow reads are usually large ones.";
        CLIENT_REQUESTS = Counter Count "etcd_server_client_requests_total" [type, client_api_version],
            "Number of gRPC requests, by type and client API version.",
            "An old version identifies a client that has not been upgraded.";
        CLIENT_RECEIVED_BYTES = Counter Bytes "etcd_network_client_grpc_received_bytes_total" [],
            "Total bytes received from gRPC clients.",
            "A high rate indicates large values, which every member has to write to disk.";
        CLIENT_SENT_BYTES = Counter Bytes "etcd_network_client_grpc_sent_bytes_total" [],
            "Total bytes sent to gRPC clients.",
            "A high rate means that clients are repeatedly listing many keys.";
        STREAM_FAILURES = Counter Count "etcd_network_server_stream_failures_total" [Type, API],
            "Number of failed watch and lease keep-alive streams, by direction. Client disconnects are not counted.",
            "`receive` indicates malformed or oversized requests; `send` means that no memory was available for events.";
        WATCH_SEND_SECONDS = Histogram Seconds "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds" []
            in Buckets::DEFAULT,
            "Time taken to send a batch of events to a watcher. Requires --metrics=extensive.",
            "High values indicate a slow client.";
        WATCH_EVENT_SECONDS = Histogram Seconds
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds" [] in Buckets::DEFAULT,
            "Time taken to send a batch of events to a watcher, divided by the number of events. Requires --metrics=extensive.",
            "High values indicate large values or a slow client.";
        WATCH_CONTROL_SECONDS = Histogram Seconds "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds" []
            in Buckets::DEFAULT,
            "Time taken to notify a client that a watcher was created or canceled. Requires --metrics=extensive.",
            "High values indicate a slow client.";
        WATCH_PROGRESS_SECONDS = Histogram Seconds "etcd_debugging_server_watch_send_loop_progress_duration_seconds" []
            in Buckets::DEFAULT,
            "Time taken to send a progress notification. Requires --metrics=extensive.",
            "High values indicate a slow client.";
    }
}

/// The memory budget for in-flight client requests and responses.
mod budget {
    use transport_core::metrics::Buckets;

    transport_core::declare_metrics! {
        pub OF_BUDGET;
        IN_FLIGHT_BYTES = Gauge Bytes "node_bin_in_flight_bytes" [kind],
            "Size of in-flight client requests and responses, excluding the first few KiB of each connection.",
            "When it reaches the limit, requests have to wait.";
        IN_FLIGHT_LIMIT = Gauge Bytes "node_bin_in_flight_limit_bytes" [kind],
            "Number of in-flight bytes at which requests start to wait.",
            "Informational only.";
        IN_FLIGHT_WAITING = Gauge Count "node_bin_in_flight_waiting" [kind],
            "Number of requests waiting for memory or an execution slot.",
            "If it stays above 0, client demand exceeds the member's capacity.";
        IN_FLIGHT_WAITS = Histogram Seconds "node_bin_in_flight_wait_duration_seconds" [kind] in Buckets::DEFAULT,
            "Time that queued requests spent waiting for memory or an execution slot.",
            "Waits of a second or more indicate overload; the log identifies the largest consumer.";
        IN_FLIGHT_REFUSED = Counter Count "node_bin_in_flight_refused_total" [kind],
            "Number of requests rejected by admission control.",
            "An increase indicates overload; the log identifies the largest consumer.";
        IN_FLIGHT_STALLS = Counter Count "node_bin_in_flight_stalls_total" [],
            "Number of requests and connections aborted because the client stalled while other requests were waiting.",
            "An increase means that a client is not reading its responses.";
    }
}

/// The process and its log.
mod process {
    transport_core::declare_metrics! {
        pub OF_PROCESS;
        DROPPED_LOG_LINES = Counter Count "node_bin_dropped_log_lines_total" [],
            "Number of log lines dropped because a log output was too slow or failed.",
            "An increase means that nothing is reading the log pipe or that the log disk is full.";
        LOG_BACKLOG = Gauge Bytes "node_bin_log_backlog_bytes" [],
            "Size of the log lines waiting to be written.",
            "If it stays high, log lines will be dropped.";
        FD_LIMIT = Gauge Count "os_fd_limit" [],
            "Maximum number of open file descriptors.",
            "A low limit restricts the number of connections.";
        FD_USED = Gauge Count "os_fd_used" [],
            "Number of open file descriptors.",
            "Close to the limit, new client connections are rejected.";
        CPU_SECONDS = Counter Seconds "process_cpu_seconds_total" [],
            "Total user and system CPU time used.",
            "A rate close to the number of cores delays requests and heartbeats.";
        MAX_FDS = Gauge Count "process_max_fds" [],
            "Maximum number of open file descriptors.",
            "A low limit restricts the number of connections.";
        OPEN_FDS = Gauge Count "process_open_fds" [],
            "Number of open file descriptors.",
            "Close to the limit, new client connections are rejected.";
        NETWORK_RECEIVED = Counter Bytes "process_network_receive_bytes_total" [],
            "Total bytes received in the process's network namespace.",
            "A rate close to the network bandwidth delays heartbeats.";
        NETWORK_SENT = Counter Bytes "process_network_transmit_bytes_total" [],
            "Total bytes sent in the process's network namespace.",
            "A rate close to the network bandwidth delays heartbeats.";
        RESIDENT_MEMORY = Gauge Bytes "process_resident_memory_bytes" [],
            "Resident memory size of the process.",
            "If it reaches the container's memory limit, the member is killed.";
        START_TIME = Gauge Seconds "process_start_time_seconds" [],
            "Start time of the process, in Unix seconds.",
            "A change means that the process restarted.";
        VIRTUAL_MEMORY = Gauge Bytes "process_virtual_memory_bytes" [],
            "Virtual memory size of the process.",
            "This matters only if the address space is limited.";
        VIRTUAL_MEMORY_LIMIT = Gauge Bytes "process_virtual_memory_max_bytes" [],
            "Maximum virtual memory size of the process.",
            "The member exits if it reaches this limit.";
    }
}

/// Metrics exported only by `grpc-proxy`.
mod proxy {
    transport_core::declare_metrics! {
        pub OF_PROXY;
        JOINED_WATCHERS = Gauge Count "etcd_grpc_proxy_watchers_coalescing_total" [],
            "Number of watchers that share an upstream watch with another watcher.",
            "If it is 0, the proxy is not reducing the watch load on the members.";
        JOINED_EVENTS = Counter Count "etcd_grpc_proxy_events_coalescing_total" [],
            "Number of events that members did not have to send because watchers were coalesced.",
            "If it stops increasing, the proxy is not reducing the watch load on the members.";
        CACHE_HITS = Counter Count "etcd_grpc_proxy_cache_hits_total" [],
            "Always 0, because this proxy has no cache.",
            "Informational only.";
        CACHE_KEYS = Counter Count "etcd_grpc_proxy_cache_keys_total" [],
            "Always 0, because this proxy has no cache.",
            "Informational only.";
        CACHE_MISSES = Counter Count "etcd_grpc_proxy_cache_misses_total" [],
            "Always 0, because this proxy has no cache.",
            "Informational only.";
    }
}

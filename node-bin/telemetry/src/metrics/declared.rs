//! The declarations of the server's own metrics, for all of its crates. The exporter needs the buckets before any of
//! them runs.

pub use self::{budget::*, calls::*, member::*, process::*, proxy::*};

/// Versions, probes and what the member does beside calls.
mod member {
    transport_core::declare_metrics! {
        pub OF_MEMBER;
        SERVER_ID = Gauge Flag "etcd_server_id" [server_id],
            "1 for this member's id.",
            "Another id at the same address means that the member has lost its data.";
        SERVER_VERSION = Gauge Flag "etcd_server_version" [server_version],
            "1 for the version of this member.",
            "Different versions in a cluster mean an unfinished upgrade.";
        COMPILER_VERSION = Gauge Flag "etcd_server_go_version" [server_go_version],
            "1 for the compiler version; Go's server shows Go's version.",
            "No value is bad.";
        BUILD_INFO = Gauge Flag "node_bin_build_info" [version, revision],
            "1 for the version and the commit of this program.",
            "Different values in a cluster mean an unfinished upgrade.";
        FEATURE_ENABLED = Gauge Flag "etcd_server_feature_enabled" [name, stage],
            "1 for a feature that is on, 0 for one that is off.",
            "Different values in a cluster mean that the members have different flags.";
        HEALTH_SUCCESS = Counter Count "etcd_server_health_success" [],
            "Successful responses of /health.",
            "If it stands still, no probe calls, or all fail.";
        HEALTH_FAILURES = Counter Count "etcd_server_health_failures" [],
            "Failed responses of /health.",
            "Growth means an alarm, no leader, or a trouble of this member.";
        HEALTH_CHECK = Gauge Flag "etcd_server_healthcheck" [type, name],
            "Result of the last run of each check: 1 passed, 0 failed.",
            "At 0 the probe of this type fails.";
        HEALTH_CHECKS = Counter Count "etcd_server_healthchecks_total" [type, name, status],
            "Health checks of /livez and /readyz, by result.",
            "Errors of `livez` make Kubernetes restart the member.";
        PROMOTE_SUCCESSES = Counter Count "etcd_server_learner_promote_successes" [],
            "Learners promoted while this member led.",
            "No value is bad.";
        PROMOTE_FAILURES = Counter Count "etcd_server_learner_promote_failures" [Reason],
            "Failed promotions while this member led, by reason.",
            "Growth means that a learner does not catch up.";
        CERTIFICATE_BEGIN = Gauge Seconds "node_bin_certificate_not_before_timestamp_seconds" [flag],
            "Begin of the certificate in the file of this flag, in Unix time.",
            "If it is in the future, handshakes fail; check the clock.";
        CERTIFICATE_END = Gauge Seconds "node_bin_certificate_not_after_timestamp_seconds" [flag],
            "End of the certificate in the file of this flag, in Unix time. For a chain it is the first end; for a bundle of CAs, that of the member's own CA.",
            "After it, handshakes fail.";
        AUTO_DEFRAG = Gauge Flag "node_bin_auto_defrag" [],
            "1 if this member shrinks its file and clears its space alarm by itself.",
            "At 0, a person must do both.";
        SPACE_ACTIONS = Counter Count "node_bin_space_actions_total" [action],
            "What this member has done by itself to stay below the quota.",
            "Steady growth of `compact` or `disarm` means that the quota is too small for the load.";
        SPACE_FREED = Counter Bytes "node_bin_space_freed_bytes_total" [],
            "Bytes by which this member has shrunk its database by itself.",
            "No value is bad.";
        PREFIX_BYTES = Gauge Bytes "node_bin_prefix_bytes" [prefix],
            "Live data below a prefix of --quota-prefix.",
            "At its limit, new keys below the prefix are refused.";
        PREFIX_LIMIT = Gauge Bytes "node_bin_prefix_limit_bytes" [prefix],
            "The limit that --quota-prefix sets.",
            "Different values in a cluster mean that the members have different flags.";
        PREFIX_REFUSALS = Counter Count "node_bin_prefix_refusals_total" [prefix],
            "Requests that --quota-prefix has refused.",
            "Growth means that a writer has filled its prefix.";
        HEAL_STEP = Gauge Flag "node_bin_heal_step" [step],
            "1 for the step at which a healing of this member is; only with --self-heal.",
            "A step that lasts for minutes lacks a majority or a permission; /readyz and the log say which.";
        HEALS = Counter Count "node_bin_heals_total" [reason],
            "Healings that this member has finished since it was last started; only with --self-heal.",
            "Each means that data was lost or damaged here. Check the disk.";
        BACKUP_COVERED = Gauge Seconds "node_bin_backup_covered_timestamp_seconds" [],
            "Unix time up to which the backup alone can restore all writes; 0 before the first base. Only with --backup-url.",
            "If it is minutes old, newer writes have no backup; the failures and the log say why.";
        BACKUP_FAILURES = Counter Count "node_bin_backup_failures_total" [reason],
            "Failed steps of the backup, by reason. Only with --backup-url.",
            "Growth means that the backup falls behind; the log names the cause.";
        BACKUP_QUEUE = Gauge Bytes "node_bin_backup_queue_bytes" [],
            "Entries that wait for their upload. Only with --backup-url.",
            "At 64 MiB they are dropped, and the backup needs a new base.";
        DROPPED_SPANS = Counter Count "node_bin_dropped_spans_total" [],
            "Spans that the collector did not get.",
            "Growth means that the collector is down or too slow.";
    }
}

/// The calls of clients.
mod calls {
    use transport_core::metrics::Buckets;

    const GRPC: Buckets = Buckets::Listed(&[
        0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
    ]);

    transport_core::declare_metrics! {
        pub OF_CALLS;
        CALLS_STARTED = Counter Count "grpc_server_started_total" [grpc_type, grpc_service, grpc_method],
            "Started gRPC calls.",
            "If it outgrows the finished calls, calls hang or streams are left open.";
        CALLS_HANDLED = Counter Count "grpc_server_handled_total" [grpc_type, grpc_service, grpc_method, grpc_code],
            "Finished gRPC calls, by status code.",
            "`Unavailable` means no leader or a timeout; `ResourceExhausted` means the quota or overload.";
        MESSAGES_RECEIVED = Counter Count "grpc_server_msg_received_total" [grpc_type, grpc_service, grpc_method],
            "Messages received in gRPC calls.",
            "A jump for `Watch` means that clients create their watchers again.";
        MESSAGES_SENT = Counter Count "grpc_server_msg_sent_total" [grpc_type, grpc_service, grpc_method],
            "Messages sent in gRPC calls.",
            "If it stands still for `Watch` while keys change, watchers get no events.";
        CALL_SECONDS = Histogram Seconds "grpc_server_handling_seconds" [grpc_type, grpc_service, grpc_method] in GRPC,
            "Duration of gRPC calls. Only with --metrics=extensive.",
            "Unary calls above 150 ms mean a slow disk, large reads or overload.";
        REQUEST_SECONDS = Histogram Seconds "etcd_server_request_duration_seconds" [type, success] in Buckets::USUAL,
            "Duration of requests, by type and success.",
            "Slow writes point to the disk or the network; slow reads, to their size.";
        CLIENT_REQUESTS = Counter Count "etcd_server_client_requests_total" [type, client_api_version],
            "gRPC calls, by type and client API version.",
            "An old version shows a client that was not upgraded.";
        CLIENT_RECEIVED_BYTES = Counter Bytes "etcd_network_client_grpc_received_bytes_total" [],
            "Bytes of messages received from gRPC clients.",
            "A high rate means large values, which every member must write.";
        CLIENT_SENT_BYTES = Counter Bytes "etcd_network_client_grpc_sent_bytes_total" [],
            "Bytes of messages sent to gRPC clients.",
            "A high rate means that clients list many keys again and again.";
        STREAM_FAILURES = Counter Count "etcd_network_server_stream_failures_total" [Type, API],
            "Streams of watches and lease renewals that failed, by direction. A client that leaves is not counted.",
            "`receive` means malformed or oversized requests; `send` means no memory for events.";
        WATCH_SEND_SECONDS = Histogram Seconds "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds" []
            in Buckets::USUAL,
            "Duration of sending events to a watcher. Only with --metrics=extensive.",
            "Long times mean that a client reads slowly.";
        WATCH_EVENT_SECONDS = Histogram Seconds
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds" [] in Buckets::USUAL,
            "Duration of sending events to a watcher, divided by their number. Only with --metrics=extensive.",
            "Long times mean large values, or a client that reads slowly.";
        WATCH_CONTROL_SECONDS = Histogram Seconds "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds" []
            in Buckets::USUAL,
            "Duration of telling a client that a watcher was created or canceled. Only with --metrics=extensive.",
            "Long times mean that a client reads slowly.";
        WATCH_PROGRESS_SECONDS = Histogram Seconds "etcd_debugging_server_watch_send_loop_progress_duration_seconds" []
            in Buckets::USUAL,
            "Duration of sending a progress notification. Only with --metrics=extensive.",
            "Long times mean that a client reads slowly.";
    }
}

/// The budget for what clients have in flight.
mod budget {
    use transport_core::metrics::Buckets;

    transport_core::declare_metrics! {
        pub OF_BUDGET;
        IN_FLIGHT_BYTES = Gauge Bytes "node_bin_in_flight_bytes" [kind],
            "Bytes that clients have in flight, without the first few KiB of each connection.",
            "At the limit, calls wait.";
        IN_FLIGHT_LIMIT = Gauge Bytes "node_bin_in_flight_limit_bytes" [kind],
            "Bytes in flight at which calls begin to wait.",
            "No value is bad.";
        IN_FLIGHT_WAITING = Gauge Count "node_bin_in_flight_waiting" [kind],
            "Calls that wait for memory or for their turn.",
            "If it stays above 0, clients ask for more than the member can give.";
        IN_FLIGHT_WAITS = Histogram Seconds "node_bin_in_flight_wait_duration_seconds" [kind] in Buckets::USUAL,
            "Time that calls have waited for memory or for their turn, if they had to.",
            "Seconds mean overload; the log names the client that holds the most.";
        IN_FLIGHT_REFUSED = Counter Count "node_bin_in_flight_refused_total" [kind],
            "Calls that were refused because too much was in flight.",
            "Growth means overload; the log names the client that holds the most.";
        IN_FLIGHT_STALLS = Counter Count "node_bin_in_flight_stalls_total" [],
            "Calls and connections that were ended because their client stalled while others waited.",
            "Growth means that a client does not read its answers.";
    }
}

/// The process and its log.
mod process {
    transport_core::declare_metrics! {
        pub OF_PROCESS;
        DROPPED_LOG_LINES = Counter Count "node_bin_dropped_log_lines_total" [],
            "Log lines that were dropped, because an output was too slow or failed.",
            "Growth means that nobody reads the log's pipe, or that its disk is full.";
        LOG_BACKLOG = Gauge Bytes "node_bin_log_backlog_bytes" [],
            "Log lines that wait for an output.",
            "If it stays high, lines will be dropped.";
        FD_LIMIT = Gauge Count "os_fd_limit" [],
            "Largest number of open file descriptors.",
            "A low limit allows few connections.";
        FD_USED = Gauge Count "os_fd_used" [],
            "Open file descriptors.",
            "Near the limit, new clients are refused.";
        CPU_SECONDS = Counter Seconds "process_cpu_seconds_total" [],
            "CPU time used, in user and system mode.",
            "A rate near the number of cores delays calls and heartbeats.";
        MAX_FDS = Gauge Count "process_max_fds" [],
            "Largest number of open file descriptors.",
            "A low limit allows few connections.";
        OPEN_FDS = Gauge Count "process_open_fds" [],
            "Open file descriptors.",
            "Near the limit, new clients are refused.";
        NETWORK_RECEIVED = Counter Bytes "process_network_receive_bytes_total" [],
            "Bytes received in this network namespace.",
            "A rate near that of the network card delays heartbeats.";
        NETWORK_SENT = Counter Bytes "process_network_transmit_bytes_total" [],
            "Bytes sent in this network namespace.",
            "A rate near that of the network card delays heartbeats.";
        RESIDENT_MEMORY = Gauge Bytes "process_resident_memory_bytes" [],
            "Memory in use.",
            "At the limit of its container, the member is killed.";
        START_TIME = Gauge Seconds "process_start_time_seconds" [],
            "Start time of the process, in Unix time.",
            "Each change is a restart.";
        VIRTUAL_MEMORY = Gauge Bytes "process_virtual_memory_bytes" [],
            "Address space in use.",
            "It matters only below a limit of the address space.";
        VIRTUAL_MEMORY_LIMIT = Gauge Bytes "process_virtual_memory_max_bytes" [],
            "Largest address space.",
            "At this limit the member ends.";
    }
}

/// `grpc-proxy`. A member has none of these.
mod proxy {
    transport_core::declare_metrics! {
        pub OF_PROXY;
        JOINED_WATCHERS = Gauge Count "etcd_grpc_proxy_watchers_coalescing_total" [],
            "Watchers that share the watch of another one.",
            "At 0 the proxy saves the members no work.";
        JOINED_EVENTS = Counter Count "etcd_grpc_proxy_events_coalescing_total" [],
            "Events that a member did not have to send, because watchers share a watch.",
            "If it stands still, the proxy saves the members no work.";
        CACHE_HITS = Counter Count "etcd_grpc_proxy_cache_hits_total" [],
            "Always 0: this proxy has no cache.",
            "No value is bad.";
        CACHE_KEYS = Counter Count "etcd_grpc_proxy_cache_keys_total" [],
            "Always 0: this proxy has no cache.",
            "No value is bad.";
        CACHE_MISSES = Counter Count "etcd_grpc_proxy_cache_misses_total" [],
            "Always 0: this proxy has no cache.",
            "No value is bad.";
    }
}

//! Validates settings with the same rules, order and messages as etcd, and computes defaults that depend on other
//! settings (etcd: server/embed/config.go, `Validate`).
//!
//! Invariant: validation performs no disk or network I/O. It only consults the routing table, when a default needs this
//! host's address.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use go_fmt::quoted;
use kvstore::auth::password;
use transport_http::net::PeerUrl;

use super::{
    ADVERTISE_UNSET, AuthToken, AutoCompaction, ClusterState, Config, LoadError, MetricsDetail,
    TracingConfig,
    discovery::{self, Discovery},
    duration, features, invalid, log_settings,
    settings::{Note, Settings},
    tls::{self, TlsConfig},
    url::{self, Url},
};
use crate::version::{self, Version};

/// Maximum election timeout, in milliseconds. See etcd's tuning guide for the rationale.
const MAX_ELECTION_MS: u64 = 50_000;

/// Minimum read and write timeout for peer connections.
const MIN_RAFT_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum interval of progress notifications (etcd: v3rpc/watch.go, `minWatchProgressInterval`).
const MIN_WATCH_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum trace sampling rate. The rate is the number of sampled requests per million.
pub const MAX_SAMPLING_RATE: u32 = 1_000_000;

/// The maximum database size that etcd recommends.
const QUOTA_RECOMMENDED: i64 = 8 << 30;

/// Minimum WAL segment size. A smaller segment could not hold its header records.
const MIN_SEGMENT_BYTES: u64 = 4096;

/// Minimum memory budget for in-flight requests and responses. A smaller value was probably meant as MiB.
const MIN_IN_FLIGHT_BYTES: u64 = 8 << 20;

/// Minimum snapshot rate limit, in bytes per second. The receiver times out if the sender is much slower.
const MIN_SNAPSHOT_RATE: u64 = 64 << 10;

/// Validates the settings and builds the configuration. If `advertise_unset` is true, the default for
/// `--advertise-client-urls` must not be used.
pub(super) fn build(
    settings: &Settings,
    advertise_unset: bool,
    notes: &mut Vec<Note>,
) -> Result<Config, LoadError> {
    let log = log_settings::read(settings, notes)?;
    let nonzero_duration =
        |name| Some(settings.duration(name)).filter(|duration| !duration.is_zero());
    let positive_duration = |name| settings.positive_duration(name);
    let discovery = discovery::read(settings)?;
    let mut config = Config {
        name: settings.text_or_default("name").into(),
        data_dir: settings.path("data-dir").unwrap_or_default(),
        dedicated_wal_dir: settings.path("wal-dir"),
        listen_peer_urls: settings.urls("listen-peer-urls"),
        listen_client_urls: settings.urls("listen-client-urls"),
        listen_client_http_urls: settings.urls("listen-client-http-urls"),
        listen_metrics_urls: settings.urls("listen-metrics-urls"),
        advertise_peer_urls: settings.urls("initial-advertise-peer-urls"),
        advertise_client_urls: settings.urls("advertise-client-urls"),
        initial_cluster: match discovery {
            Some(_) => String::new(),
            None => settings.text_or_default("initial-cluster").into(),
        },
        initial_cluster_state: cluster_state(settings)?,
        initial_cluster_token: match &discovery {
            Some(Discovery::Service(service)) => service.token.clone(),
            _ => settings.text_or_default("initial-cluster-token").into(),
        },
        discovery,
        heartbeat_ms: settings.get("heartbeat-interval"),
        election_ms: settings.get("election-timeout"),
        initial_election_tick_advance: settings.get("initial-election-tick-advance"),
        snapshot_count: settings.positive("snapshot-count"),
        snapshot_catchup_entries: settings.positive("snapshot-catchup-entries"),
        has_snapshot_catchup_entries: settings.is_specified("snapshot-catchup-entries")
            && settings.get::<u64>("snapshot-catchup-entries") > 0,
        max_snapshots: settings.get("max-snapshots"),
        max_wals: settings.get("max-wals"),
        quota_backend_bytes: settings.get("quota-backend-bytes"),
        backend_batch_interval: nonzero_duration("backend-batch-interval"),
        backend_batch_limit: Some(settings.get("backend-batch-limit")).filter(|limit| *limit > 0),
        bootstrap_defrag_threshold_megabytes: settings.get("bootstrap-defrag-threshold-megabytes"),
        compaction_batch_limit: settings.positive("compaction-batch-limit"),
        compaction_sleep_interval: positive_duration("compaction-sleep-interval"),
        corrupt_check_time: nonzero_duration("corrupt-check-time"),
        downgrade_check_time: nonzero_duration("downgrade-check-time"),
        compact_hash_check_time: settings.duration("compact-hash-check-time"),
        max_request_bytes: settings.get("max-request-bytes"),
        snapshot_bytes_per_second: settings.get("snapshot-bytes-per-second"),
        snapshot_compression: settings.get("snapshot-compression"),
        max_in_flight_bytes: Some(settings.get("max-in-flight-bytes")).filter(|bytes| *bytes > 0),
        max_txn_ops: settings.get("max-txn-ops"),
        enable_console: settings.get("enable-console"),
        enable_grpc_gateway: settings.get("enable-grpc-gateway"),
        // As in etcd, the debug log level also enables profiling.
        enable_pprof: settings.get("enable-pprof") || settings.text("log-level") == "debug",
        // As in grpc-go, 0 means no limit.
        max_concurrent_streams: match settings.get("max-concurrent-streams") {
            0 => u32::MAX,
            streams => streams,
        },
        max_learners: settings.get("max-learners"),
        grpc_keepalive_interval: nonzero_duration("grpc-keepalive-interval"),
        grpc_keepalive_timeout: nonzero_duration("grpc-keepalive-timeout"),
        socket_reuse_port: settings.get("socket-reuse-port"),
        // Validated after the other settings, as in etcd.
        peer_tls: TlsConfig::default(),
        client_tls: TlsConfig::default(),
        raft_read_timeout: raft_timeout(settings, "raft-read-timeout", notes),
        raft_write_timeout: raft_timeout(settings, "raft-write-timeout", notes),
        strict_reconfig_check: settings.get("strict-reconfig-check"),
        pre_vote: settings.get("pre-vote"),
        force_new_cluster: settings.get("force-new-cluster"),
        drop_v2_data: settings.text("v2-deprecation") == "write-only-skip-check",
        unsafe_no_fsync: settings.get("unsafe-no-fsync"),
        auto_compaction: AutoCompaction::Off,
        space: super::space::read(settings)?,
        healing: None,
        backup: super::backup::read(settings)?,
        file_warnings: Vec::new(),
        upkeep_speed: settings.positive("unsafe-upkeep-speed"),
        auth_token: AuthToken::parse(settings.text_or_default("auth-token"))
            .map_err(|error| LoadError::Invalid(format!("--auth-token: {error}")))?,
        auth_token_ttl: Duration::from_secs(settings.get("auth-token-ttl")),
        bcrypt_cost: bcrypt_cost(settings.get("bcrypt-cost"), notes),
        warning_apply_duration: settings.duration("warning-apply-duration"),
        warning_unary_request_duration: positive_duration("warning-unary-request-duration"),
        watch_progress_interval: positive_duration("watch-progress-notify-interval")
            .max(MIN_WATCH_PROGRESS_INTERVAL),
        cors: settings.without_default("cors"),
        host_whitelist: settings.get("host-whitelist"),
        metrics: match settings.text("metrics") {
            "extensive" => MetricsDetail::Extensive,
            _ => MetricsDetail::Basic,
        },
        tracing: tracing(settings)?,
        features: settings.gates(),
        log,
        server_version: server_version(settings)?,
        wal_segment_bytes: Some(settings.get("unsafe-wal-segment-bytes"))
            .filter(|bytes| *bytes > 0),
        explicit_settings: settings.clone(),
    };
    check_urls(&config, notes)?;
    check_timing(&config)?;
    if advertise_unset {
        return invalid(ADVERTISE_UNSET);
    }
    config.auto_compaction = auto_compaction(settings)?;
    check_remaining_settings(settings, &config, notes)?;
    config.peer_tls = tls::read_peers(settings, &config, notes)?;
    config.client_tls = tls::read_clients(settings, &config, notes)?;
    config.healing = super::healing::read(settings, &config.client_tls)?;
    super::unused::report(settings, &config, notes);
    fill_in_defaults(&mut config, notes, default_host);
    Ok(config)
}

fn tracing(settings: &Settings) -> Result<Option<TracingConfig>, LoadError> {
    if !settings.get::<bool>("enable-distributed-tracing") {
        return Ok(None);
    }
    let rate: i64 = settings.get("distributed-tracing-sampling-rate");
    let Some(sampling_rate) = u32::try_from(rate)
        .ok()
        .filter(|rate| *rate <= MAX_SAMPLING_RATE)
    else {
        return invalid(format!(
            "--distributed-tracing-sampling-rate must be 0 to {MAX_SAMPLING_RATE}"
        ));
    };
    let text = |name| settings.text_or_default(name).into();
    Ok(Some(TracingConfig {
        address: text("distributed-tracing-address"),
        service_name: text("distributed-tracing-service-name"),
        instance_id: text("distributed-tracing-instance-id"),
        sampling_rate,
    }))
}

fn raft_timeout(settings: &Settings, name: &'static str, notes: &mut Vec<Note>) -> Duration {
    let timeout = settings.duration(name);
    if timeout < MIN_RAFT_TIMEOUT {
        notes.push(Note::Raised(name));
    }
    timeout.max(MIN_RAFT_TIMEOUT)
}

fn bcrypt_cost(cost: u64, notes: &mut Vec<Note>) -> u32 {
    let cost = u32::try_from(cost).unwrap_or(u32::MAX);
    if (password::COST_MIN..=password::COST_MAX).contains(&cost) {
        return cost;
    }
    notes.push(Note::BcryptCost(cost));
    password::COST_DEFAULT
}

fn cluster_state(settings: &Settings) -> Result<ClusterState, LoadError> {
    match settings.text_or_default("initial-cluster-state") {
        "" | "new" => Ok(ClusterState::New),
        "existing" => Ok(ClusterState::Existing),
        other => invalid(format!(
            "unexpected clusterState {}; --initial-cluster-state must be \"new\" or \"existing\"",
            quoted(other)
        )),
    }
}

fn server_version(settings: &Settings) -> Result<Version, LoadError> {
    match settings.text_or_default("announced-server-version") {
        "" => Ok(version::ANNOUNCED),
        text => text
            .parse()
            .map_err(|error| LoadError::Invalid(format!("--announced-server-version: {error}"))),
    }
}

fn check_urls(config: &Config, notes: &mut Vec<Note>) -> Result<(), LoadError> {
    let http_only = &config.listen_client_http_urls;
    check_bind("listen-peer-urls", &config.listen_peer_urls)?;
    check_bind("listen-client-urls", &config.listen_client_urls)?;
    check_bind("listen-client-http-urls", http_only)?;
    if http_only.is_empty() {
        notes.push(Note::SharedPort);
    }
    check_bind("listen-metrics-urls", &config.listen_metrics_urls)?;
    check_advertised("initial-advertise-peer-urls", &config.advertise_peer_urls)?;
    check_advertised("advertise-client-urls", &config.advertise_client_urls)?;
    let socket = |url: &Url| (url.is_unix(), url.address().to_owned());
    let is_http_only = |url: &&Url| http_only.iter().any(|http| socket(http) == socket(url));
    match config.listen_client_urls.iter().find(is_http_only) {
        Some(url) => invalid(format!(
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
        )),
        None => Ok(()),
    }
}

/// Checks that the hosts to listen on are IP addresses or `localhost`, and that Unix sockets have a path.
fn check_bind(flag: &str, urls: &[Url]) -> Result<(), LoadError> {
    for url in urls {
        let Some((host, port)) = url.host_port() else {
            check_socket(flag, url)?;
            continue;
        };
        if host != "localhost" && host.parse::<IpAddr>().is_err() {
            return invalid(format!(
                "expected IP in URL for binding ({url}); --{flag} needs an address of this host, or 0.0.0.0 for all"
            ));
        }
        if port.is_empty() {
            return invalid(format!("--{flag}: {url} has no port"));
        }
    }
    Ok(())
}

/// Validates the path of a Unix socket URL. In a peer URL, the path must have the form `name:port`, because that is the
/// only form that etcd can dial.
fn check_socket(flag: &str, url: &Url) -> Result<(), LoadError> {
    if url.address().is_empty() {
        return invalid(format!(
            "--{flag}: {url} has no socket path; expected a URL such as unix:///run/etcd.sock"
        ));
    }
    if flag.contains("peer") && PeerUrl::parse(&url.to_string()).is_err() {
        return invalid(format!(
            "--{flag}: members cannot connect to {url}; use the form unix://localhost:2380, which names a socket in a \
             working directory that all members share"
        ));
    }
    Ok(())
}

fn check_advertised(flag: &str, urls: &[Url]) -> Result<(), LoadError> {
    for url in urls {
        match url.host_port() {
            None => check_socket(flag, url)?,
            Some(("", _)) => {
                let joined = url::strings(urls).join(",");
                return invalid(format!(
                    "--{flag} {} must be \"host:port\" (unexpected empty host ({url}))",
                    quoted(&joined)
                ));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

fn check_timing(config: &Config) -> Result<(), LoadError> {
    let heartbeat = config.heartbeat_ms;
    let election = config.election_ms;
    if heartbeat == 0 {
        return invalid("--heartbeat-interval must be >0 (set to 0ms)");
    }
    if election == 0 {
        return invalid("--election-timeout must be >0 (set to 0ms)");
    }
    if heartbeat.saturating_mul(5) > election {
        return invalid(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > MAX_ELECTION_MS {
        return invalid(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {MAX_ELECTION_MS}ms"
        ));
    }
    Ok(())
}

fn auto_compaction(settings: &Settings) -> Result<AutoCompaction, LoadError> {
    let text = match settings.text_or_default("auto-compaction-retention") {
        "" => "0",
        text => text,
    };
    let is_periodic = match settings.text_or_default("auto-compaction-mode") {
        "periodic" => true,
        "revision" => false,
        "" => return invalid("undefined auto-compaction-mode"),
        other => {
            return invalid(format!(
                "unknown auto-compaction-mode {}; --auto-compaction-mode must be \"periodic\" or \"revision\"",
                quoted(other)
            ));
        }
    };
    // etcd stores the revision count as nanoseconds, so it also accepts a duration here.
    let number = text.parse::<u64>().ok();
    let amount = match number.filter(|number| *number <= i64::MAX as u64) {
        Some(hours) if is_periodic => hours.checked_mul(3600).map(Duration::from_secs),
        Some(revisions) => Some(Duration::from_nanos(revisions)),
        None => duration::parse_setting(text),
    };
    match amount {
        Some(Duration::ZERO) => Ok(AutoCompaction::Off),
        Some(period) if is_periodic => Ok(AutoCompaction::Periodic(period)),
        Some(revisions) => Ok(AutoCompaction::Revisions(revisions.as_nanos() as u64)),
        None => invalid(format!(
            "error parsing CompactionRetention: time: invalid duration {}; --auto-compaction-retention must be \
             a number, or a duration such as 8h",
            quoted(text)
        )),
    }
}

fn check_remaining_settings(
    settings: &Settings,
    config: &Config,
    notes: &mut Vec<Note>,
) -> Result<(), LoadError> {
    let checkpoint = config.features.in_effect(&features::LEASE_CHECKPOINT);
    match (
        checkpoint,
        config
            .features
            .in_effect(&features::LEASE_CHECKPOINT_PERSIST),
    ) {
        (true, false) => notes.push(Note::CheckpointWithoutPersist),
        (false, true) => {
            return invalid(
                "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
            );
        }
        _ => {}
    }
    let without_effect = config.features.without_effect();
    notes.extend(without_effect.map(Note::GateWithoutEffect));
    if settings.get::<i64>("max-learners") < 0 {
        return invalid("--max-learners must be 0 or more");
    }
    if settings.duration("compact-hash-check-time").is_zero() {
        return invalid("--compact-hash-check-time must be >0 (set to 0s)");
    }
    if config.quota_backend_bytes > QUOTA_RECOMMENDED {
        notes.push(Note::LargeQuota {
            bytes: config.quota_backend_bytes,
            recommended: QUOTA_RECOMMENDED,
        });
    }
    if config.name == Settings::default().text_or_default("name") {
        notes.push(Note::DefaultName(config.name.clone()));
    }
    if (config.max_in_flight_bytes).is_some_and(|bytes| bytes < MIN_IN_FLIGHT_BYTES) {
        return invalid(format!(
            "--max-in-flight-bytes must be 0 or at least {MIN_IN_FLIGHT_BYTES}"
        ));
    }
    if (1..MIN_SNAPSHOT_RATE).contains(&config.snapshot_bytes_per_second) {
        return invalid(
            "--snapshot-bytes-per-second must be 0 or at least 64KiB; give a unit, as in 20MB",
        );
    }
    match config.wal_segment_bytes {
        Some(bytes) if bytes < MIN_SEGMENT_BYTES => invalid(format!(
            "--unsafe-wal-segment-bytes must be at least {MIN_SEGMENT_BYTES}"
        )),
        _ => Ok(()),
    }
}

/// Fills in the defaults that depend on other settings: the advertised host when the member listens on all addresses,
/// the cluster of a single member, the data directory (etcd: `UpdateDefaultClusterFromName`).
fn fill_in_defaults(config: &mut Config, notes: &mut Vec<Note>, host: fn() -> Option<IpAddr>) {
    let defaults = Settings::default();
    for (flag, listen_urls, advertised) in [
        (
            "initial-advertise-peer-urls",
            &config.listen_peer_urls,
            &mut config.advertise_peer_urls,
        ),
        (
            "advertise-client-urls",
            &config.listen_client_urls,
            &mut config.advertise_client_urls,
        ),
    ] {
        if let Some(("0.0.0.0", port)) = listen_urls.first().and_then(Url::host_port)
            && *advertised == defaults.urls(flag)
            && let Some(host) = host()
        {
            *advertised = vec![Url::http(format!("{host}:{port}"))];
            let note = Note::DefaultHost(host.to_string());
            if !notes.contains(&note) {
                notes.push(note);
            }
        }
    }
    let name = defaults.text_or_default("name");
    let cluster = defaults.text_or_default("initial-cluster");
    // With a discovery service, the initial cluster contains only this member, which then registers with the service.
    let uses_discovery_service = matches!(config.discovery, Some(Discovery::Service(_)));
    if uses_discovery_service || config.name != name && config.initial_cluster == cluster {
        config.initial_cluster = single_member_cluster(config);
    }
    if config.data_dir.as_os_str().is_empty() {
        let dir = format!("{}.etcd", config.name);
        notes.push(Note::DefaultDataDir(dir.clone()));
        config.data_dir = dir.into();
    }
}

/// Returns the value of `--initial-cluster` that lists only this member.
pub(super) fn single_member_cluster(config: &Config) -> String {
    let defaults = Settings::default();
    let name = Some(&*config.name).filter(|name| !name.is_empty());
    let name = name.unwrap_or(defaults.text_or_default("name"));
    let urls = config.advertise_peer_urls.iter();
    let members: Vec<String> = urls.map(|url| format!("{name}={url}")).collect();
    members.join(",")
}

/// This host's address on the default route. Connecting a UDP socket sends no packet.
fn default_host() -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(SocketAddr::from(([192, 0, 2, 1], 9))).ok()?;
    let address = socket.local_addr().ok()?.ip();
    (!address.is_unspecified() && !address.is_loopback()).then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_host_replaces_an_unspecified_address() {
        let settings = Settings::default();
        let mut config = build(&settings, false, &mut Vec::new()).unwrap();
        config.name = "n1".into();
        config.initial_cluster = settings.text_or_default("initial-cluster").into();
        config.listen_peer_urls = vec![Url::http("0.0.0.0:7001")];
        let mut notes = Vec::new();
        fill_in_defaults(&mut config, &mut notes, || Some([10, 0, 0, 7].into()));
        assert_eq!(
            url::strings(&config.advertise_peer_urls),
            ["http://10.0.0.7:7001"]
        );
        assert_eq!(
            url::strings(&config.advertise_client_urls),
            ["http://localhost:2379"]
        );
        assert_eq!(config.initial_cluster, "n1=http://10.0.0.7:7001");
        assert_eq!(notes, [Note::DefaultHost("10.0.0.7".into())]);
    }
}

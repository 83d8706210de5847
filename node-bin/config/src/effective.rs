//! The effective settings, as reported in the `starting an etcd server` log line.
//!
//! The flag table marks the settings that are logged verbatim.
//!
//! Invariant: each logged value is the one that the member actually uses.

use std::time::Duration;

use kvstore::quota;
use serde_json::{Map, Value, json};

use super::{
    AutoCompaction, ClusterState, Config, cluster::InitialCluster, duration, features,
    table::flags, url, value::Kind,
};
use crate::version;

impl Config {
    /// Returns the fields of the log line. `is_initialized` says whether the data directory already holds a member.
    pub fn logged(&self, is_initialized: bool) -> Map<String, Value> {
        let settings = &self.explicit_settings;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let initial_cluster = InitialCluster::parse(&self.initial_cluster).unwrap_or_default();
        let retention = duration::format(match self.auto_compaction {
            AutoCompaction::Off => Duration::ZERO,
            AutoCompaction::Periodic(period) => period,
            // etcd prints the number of revisions as nanoseconds.
            AutoCompaction::Revisions(revisions) => Duration::from_nanos(revisions),
        });
        let quota = match self.quota_backend_bytes {
            0 => quota::DEFAULT_QUOTA_BYTES as i64,
            bytes => bytes,
        };
        let state = match self.initial_cluster_state {
            ClusterState::New => "new",
            ClusterState::Existing => "existing",
        };
        let v2_deprecation = match settings.text("v2-deprecation") {
            "write-only-skip-check" => "write-only-skip-check",
            _ => "write-only",
        };
        let member_dir = self.member_dir();
        // etcd prints this path without a leading `./`.
        let member_dir = member_dir.strip_prefix(".").unwrap_or(&member_dir);
        let local_address = self.peer_local_address().map(|ip| ip.to_string());
        let mut fields = json!({
            "etcd-version": self.server_version.to_string(),
            "git-sha": version::build_with_commit(),
            "go-version": format!("none (Rust {})", version::COMPILER),
            "go-os": std::env::consts::OS,
            "go-arch": version::go_arch(),
            "max-cpu-set": cores,
            "max-cpu-available": cores,
            "member-initialized": is_initialized,
            "member-dir": member_dir.display().to_string(),
            "wal-dir-dedicated": settings.text("wal-dir"),
            "data-dir": self.data_dir.display().to_string(),
            "heartbeat-interval": duration::format(self.tick()),
            "election-timeout": duration::format(self.election_timeout()),
            "initial-advertise-peer-urls": url::strings(&self.advertise_peer_urls),
            "listen-peer-urls": url::strings(&self.listen_peer_urls),
            "advertise-client-urls": url::strings(&self.advertise_client_urls),
            "listen-client-urls": url::strings(&self.listen_client_urls),
            "listen-metrics-urls": url::strings(&self.listen_metrics_urls),
            "experimental-local-address": local_address.unwrap_or_default(),
            "quota-backend-bytes": quota,
            "initial-corrupt-check": self.features.in_effect(&features::INITIAL_CORRUPT_CHECK),
            "feature-gates": self.features.to_string(),
            "auto-compaction-retention": retention,
            "auto-compaction-interval": retention,
            "initial-cluster-state": state,
            "initial-cluster": initial_cluster.to_string(),
            "initial-cluster-token": self.initial_cluster_token,
            "discovery-endpoints": settings.get::<Vec<String>>("discovery-endpoints").join(","),
            "v2-deprecation": v2_deprecation,
        });
        if is_initialized {
            // An initialized member reads its membership from the WAL, so it does not use these flags.
            for name in ["initial-cluster", "initial-cluster-token"] {
                fields[name] = "".into();
            }
        }
        for flag in flags() {
            if let Some(field) = flag.log_name {
                fields[field] = match flag.kind {
                    Kind::Duration => duration::format(settings.duration(flag.name)).into(),
                    _ => settings.value(flag.name),
                };
            }
        }
        match fields {
            Value::Object(fields) => fields,
            _ => Map::new(),
        }
    }
}

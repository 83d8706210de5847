//! Startup log messages that test harnesses and operators look for (etcd: server/embed/etcd.go, `StartEtcd`).

use std::time::Duration;

use go_fmt::quoted_list;
use kvstore::Reader;
use node_config::{
    Config, features, overlooked_data,
    version::{Version, short},
};
use node_go::{duration, url};
use serde_json::Value;
use transport_core::{ClusterId, MemberId};

use crate::secrets;

/// etcd warns if `--max-request-bytes` exceeds this.
const RECOMMENDED_REQUEST_BYTES: u64 = 10 << 20;

/// Logs the messages that precede opening the sockets. `has_member` is whether the data directory has a `member`
/// subdirectory.
pub fn configuring(config: &Config, has_member: bool) {
    let data_dir = config.data_dir.display();
    if has_member {
        tracing::info!(%data_dir, dir_type = "member", "server has already been initialized");
    } else {
        tracing::info!(%data_dir, dir_type = "empty", "Initialize and start etcd server");
    }
    let peers = &config.listen_peer_urls;
    let clients = &config.listen_client_urls;
    tracing::info!(listen_peer_urls = %quoted_list(url::strings(peers)), "configuring peer listeners");
    tracing::info!(listen_client_urls = %quoted_list(url::strings(clients)), "configuring client listeners");
}

/// Logs the settings before the member starts. `is_initialized` is whether the data directory already holds a member.
pub fn starting(config: &Config, is_initialized: bool) {
    if let Some(address) = config.peer_local_address() {
        tracing::info!(LocalAddr = %address, "setting member local address");
    } else if config.features.in_effect(&features::SET_MEMBER_LOCAL_ADDR) {
        tracing::warn!(
            advertise_peer_urls = %quoted_list(url::strings(&config.advertise_peer_urls)),
            "unable to set a member local address due to lack of suitable local addresses"
        );
    }
    if !is_initialized {
        warn_about_overlooked_data(config);
    }
    let mut settings = config.logged(is_initialized);
    if let Some(Value::String(user)) = settings.get_mut("discovery-user") {
        *user = secrets::redact_value("discovery-user", user).into();
    }
    let settings = Value::Object(settings).to_string();
    tracing::info!(settings, "starting an etcd server");
    if config.max_request_bytes > RECOMMENDED_REQUEST_BYTES {
        tracing::warn!(
            max_request_bytes = config.max_request_bytes,
            recommended_request_bytes = RECOMMENDED_REQUEST_BYTES,
            "exceeded recommended request limit"
        );
    }
}

fn warn_about_overlooked_data(config: &Config) {
    for dir in overlooked_data::find(config) {
        tracing::warn!(
            data_dir = %config.data_dir.display(),
            found = %dir.join("member").display(),
            help = format!("to use the existing data, restart with --data-dir={}", dir.display()),
            "starting empty in the default data directory, although the working directory has other data"
        );
    }
}

/// Logs that the database is open. `restarted` is whether the member has run before.
pub fn restored(
    config: &Config,
    (local_member_id, cluster_id): (MemberId, ClusterId),
    reader: &Reader,
    took: Duration,
    restarted: bool,
) {
    tracing::info!(
        path = %config.database_path().display(), took = duration::format(took), "opened backend db"
    );
    for member in reader.members().iter().filter(|_| restarted) {
        tracing::info!(
            %cluster_id,
            %local_member_id,
            recovered_remote_peer_id = %member.id,
            recovered_remote_peer_urls = %quoted_list(&member.peer_urls),
            recovered_remote_peer_is_learner = member.is_learner,
            "recovered/added member from store"
        );
    }
    let cluster_version = reader.cluster_version();
    if let Some(version) = cluster_version.filter(|_| restarted) {
        tracing::info!(
            cluster_version = short(version),
            "set cluster version from store"
        );
        enabled_capabilities(version);
    }
    tracing::info!(current_rev = reader.revision(), "kvstore restored");
    tracing::info!(
        %local_member_id,
        local_server_version = %config.server_version,
        %cluster_id,
        cluster_version = cluster_version.map_or_else(|| "to_be_decided".into(), short),
        "starting etcd server"
    );
}

/// Logs a change of cluster version, which determines what members may send each other.
pub fn enabled_capabilities(version: Version) {
    tracing::info!(
        cluster_version = short(version),
        "enabled capabilities for version"
    );
}

/// Logs that the ports are open. The member may not have joined its cluster yet.
pub fn serving(config: &Config, id: MemberId) {
    tracing::info!(
        local_member_id = %id,
        initial_advertise_peer_urls = %quoted_list(url::strings(&config.advertise_peer_urls)),
        listen_peer_urls = %quoted_list(url::strings(&config.listen_peer_urls)),
        advertise_client_urls = %quoted_list(url::strings(&config.advertise_client_urls)),
        listen_client_urls = %quoted_list(url::strings(&config.listen_client_urls)),
        listen_metrics_urls = %quoted_list(url::strings(&config.listen_metrics_urls)),
        "now serving peer/client/metrics"
    );
    for url in &config.listen_peer_urls {
        tracing::info!(address = url.address(), "serving peer traffic");
    }
    for url in &config.listen_metrics_urls {
        tracing::info!(address = %url, "serving metrics");
    }
}

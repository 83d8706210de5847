//! Chooses the server version that a member advertises.
//!
//! Invariant: unless its version is set by a flag, a member never causes the cluster version to rise to the newest
//! supported version, because older servers would then refuse to start.

use std::{future::ready, sync::Arc};

use futures_util::{StreamExt, stream::FuturesUnordered};
use node_config::{Config, version::Version};
use node_member_core::{bootstrap::join, peers::peer_client::PeerClient};
use transport_core::MemberId;

/// Returns the configuration with its server version adjusted to match the cluster. `stored` is the cluster version in
/// the database. A joining member has no stored version, so it queries the other members (`remotes`) instead.
pub(super) async fn match_cluster_version(
    config: Arc<Config>,
    stored: Option<Version>,
    peers: &PeerClient,
    remotes: &[(MemberId, Vec<String>)],
) -> Arc<Config> {
    let requests = remotes.iter().map(async |(id, urls)| {
        let versions = join::versions(peers, *id, urls, config.request_timeout()).await;
        versions?.cluster()
    });
    let responses = FuturesUnordered::from_iter(requests);
    let remote_version = responses.filter_map(ready).next().await;
    if remote_version.max(stored) <= Some(config.server_version.to_minor()) {
        return config;
    }
    let mut config = Config::clone(&config);
    config.server_version = config.highest_version();
    tracing::info!(server_version = %config.server_version, "reporting the cluster version as this member's server version");
    Arc::new(config)
}

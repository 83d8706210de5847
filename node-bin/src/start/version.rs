//! Chooses the version that a member announces.
//!
//! Invariant: without the flag it never makes a cluster rise to the newest version, because the older servers would then
//! refuse to start.

use std::sync::Arc;

use futures_util::future::join_all;
use node_config::{Config, version::Version};
use node_member::{bootstrap::join, peers::peer_client::PeerClient};
use transport_core::MemberId;

/// The configuration with the version that fits the cluster. `stored` is the cluster version in the database. A member
/// that joins has none, and asks the `remotes`.
pub(super) async fn fitted(
    config: Arc<Config>,
    stored: Option<Version>,
    peers: &PeerClient,
    remotes: &[(MemberId, Vec<String>)],
) -> Arc<Config> {
    let asked = remotes.iter().map(async |(id, urls)| {
        let versions = join::versions(peers, *id, urls, join::BOOTSTRAP_TIME).await;
        versions?.cluster()
    });
    let cluster = join_all(asked).await.into_iter().chain([stored]).max();
    if cluster.flatten() <= Some(config.server_version.to_minor()) {
        return config;
    }
    let mut config = Config::clone(&config);
    config.server_version = config.highest_version();
    tracing::info!(server_version = %config.server_version, "announcing the version of the cluster");
    Arc::new(config)
}

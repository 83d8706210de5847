//! Chooses the version that a member announces.
//!
//! Invariant: without the flag it never makes a cluster rise to the newest version, because the older servers would then
//! refuse to start.

use std::{future::ready, sync::Arc};

use futures_util::{StreamExt, stream::FuturesUnordered};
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
        let versions = join::versions(peers, *id, urls, config.request_timeout()).await;
        versions?.cluster()
    });
    let answers = FuturesUnordered::from_iter(asked);
    let first = answers.filter_map(ready).next().await;
    if first.max(stored) <= Some(config.server_version.to_minor()) {
        return config;
    }
    let mut config = Config::clone(&config);
    config.server_version = config.highest_version();
    tracing::info!(server_version = %config.server_version, "announcing the version of the cluster");
    Arc::new(config)
}

//! Detects whether other members run upstream etcd, which does not report its database size on the peer port.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Response, StatusCode};
use kvstore::membership::Member;
use node_member_core::{
    peers::{endpoints::NODE_BIN_PATH, peer_client::HttpGet},
    server::RunningMember,
};
use transport_core::MemberId;

/// Interval between queries. A member may have switched to the other implementation in the meantime.
const INTERVAL: Duration = Duration::from_secs(60);

/// The last known implementation of each other member.
#[derive(Default)]
pub(super) struct PeerKinds {
    is_etcd: BTreeMap<MemberId, bool>,
    queried_at: Option<Duration>,
}

impl PeerKinds {
    /// Queries all other members, unless that was done recently.
    pub(super) async fn refresh(&mut self, member: &RunningMember, now: Duration) {
        if self
            .queried_at
            .is_some_and(|queried_at| now - queried_at < INTERVAL)
        {
            return;
        }
        self.queried_at = Some(now);
        let mut peers = member.reader.members();
        peers.retain(|peer| peer.id != member.id());
        let queries: Vec<_> = peers
            .iter()
            .map(|peer| query_is_etcd(member, peer))
            .collect();
        let responses = peers.iter().zip(join_all(queries).await);
        let known = responses.filter_map(|(peer, is_etcd)| {
            Some((peer.id, is_etcd.or(self.is_etcd.get(&peer.id).copied())?))
        });
        self.is_etcd = known.collect();
    }

    pub(super) fn has_etcd(&self, member: &RunningMember) -> bool {
        (self.is_etcd.iter()).any(|(id, is_etcd)| *is_etcd && !member.reader.is_removed(*id))
    }
}

/// Returns whether `peer` runs etcd, or `None` if no response is conclusive.
async fn query_is_etcd(member: &RunningMember, peer: &Member) -> Option<bool> {
    let timeout = member.config.peer_dial_timeout();
    for url in member.peers.by_preference(&peer.peer_urls) {
        if let Ok(response) = member
            .peers
            .get(&format!("{url}{NODE_BIN_PATH}"), timeout)
            .await
            && let Some(is_etcd) = is_etcd_response(&response)
        {
            return Some(is_etcd);
        }
    }
    None
}

/// Returns `None` for a response that cannot come from a member, such as an error from a reverse proxy whose backend is
/// down.
fn is_etcd_response(response: &Response<Bytes>) -> Option<bool> {
    match response.status() {
        StatusCode::NOT_FOUND => Some(true),
        StatusCode::OK | StatusCode::NO_CONTENT if response.body().is_empty() => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_identified_as_etcd_or_node_bin_only_from_a_recognized_response() {
        for (status, body, is_etcd) in [
            (404, "404 page not found", Some(true)),
            (200, "", Some(false)),
            (204, "", Some(false)),
            (200, "<html>", None),
            (403, "", None),
            (502, "Bad Gateway", None),
        ] {
            let response = Response::builder().status(status).body(body.into());
            assert_eq!(
                is_etcd_response(&response.unwrap()),
                is_etcd,
                "{status} {body}"
            );
        }
    }
}

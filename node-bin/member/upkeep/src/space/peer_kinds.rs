//! Detects whether other members run upstream etcd, which does not report its database size on the peer port.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Response, StatusCode};
use kvstore::membership::Member;
use node_member_core::{
    peers::{endpoints::OURS, peer_client::HttpGet},
    server::RunningMember,
};
use transport_core::MemberId;

/// Interval between queries. A member may have switched to the other implementation in the meantime.
const INTERVAL: Duration = Duration::from_secs(60);

/// The last known implementation of each other member.
#[derive(Default)]
pub(super) struct PeerKinds {
    is_go: BTreeMap<MemberId, bool>,
    asked: Option<Duration>,
}

impl PeerKinds {
    /// Queries all other members, unless that was done recently.
    pub(super) async fn ask(&mut self, member: &RunningMember, now: Duration) {
        if self.asked.is_some_and(|at| now - at < INTERVAL) {
            return;
        }
        self.asked = Some(now);
        let mut others = member.reader.members();
        others.retain(|other| other.id != member.id());
        let asking: Vec<_> = others
            .iter()
            .map(|other| ask_whether_go(member, other))
            .collect();
        let answers = others.iter().zip(join_all(asking).await);
        let known = answers.filter_map(|(other, is_go)| {
            Some((other.id, is_go.or(self.is_go.get(&other.id).copied())?))
        });
        self.is_go = known.collect();
    }

    pub(super) fn has_go(&self, member: &RunningMember) -> bool {
        (self.is_go.iter()).any(|(id, is_go)| *is_go && !member.reader.is_removed(*id))
    }
}

/// Returns whether `other` runs etcd, or `None` if no response is conclusive.
async fn ask_whether_go(member: &RunningMember, other: &Member) -> Option<bool> {
    let within = member.config.peer_dial_timeout();
    for url in member.peers.by_preference(&other.peer_urls) {
        if let Ok(response) = member.peers.get(&format!("{url}{OURS}"), within).await
            && let Some(is_go) = is_of_go(&response)
        {
            return Some(is_go);
        }
    }
    None
}

/// Returns `None` for a response that cannot come from a member, such as an error from a reverse proxy whose backend is
/// down.
fn is_of_go(response: &Response<Bytes>) -> Option<bool> {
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
    fn only_the_answer_of_a_member_tells_its_kind() {
        for (status, body, is_go) in [
            (404, "404 page not found", Some(true)),
            (200, "", Some(false)),
            (204, "", Some(false)),
            (200, "<html>", None),
            (403, "", None),
            (502, "Bad Gateway", None),
        ] {
            let response = Response::builder().status(status).body(body.into());
            assert_eq!(is_of_go(&response.unwrap()), is_go, "{status} {body}");
        }
    }
}

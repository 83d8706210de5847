//! Election tick advancement, which shortens a starting member's first election timeout (etcd: etcdserver/server.go,
//! `start`, `adjustTicks`), and the choice of a successor when the leader stops.
//!
//! Invariant: in a multi-member cluster, advancing the clock leaves at least two ticks in which a leader's heartbeat
//! can arrive.

use std::time::Duration;

use transport_core::MemberId;

/// How long to wait for peer connections before leaving the election timeout unchanged.
pub const MAX_WAIT: Duration = Duration::from_secs(5);

/// Interval between checks of the peer connections.
pub const WAIT_STEP: Duration = Duration::from_millis(200);

/// Whether and how to advance the election clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advance {
    /// Advance by this number of ticks, once.
    Now(u64),
    /// Check again after [`WAIT_STEP`].
    Later,
    /// Do not advance the clock at all.
    Never,
}

/// Decides whether to advance the clock of a member that has waited for `waited` and has `connected` active peers.
pub fn advance(
    enabled: bool,
    election_ticks: u64,
    members: usize,
    connected: usize,
    waited: Duration,
) -> Advance {
    if members == 1 {
        return Advance::Now(election_ticks.saturating_sub(1));
    }
    if !enabled {
        return Advance::Never;
    }
    // Require two connected peers, because a single peer may have just started as well.
    if connected > 1 {
        return Advance::Now(election_ticks.saturating_sub(2));
    }
    if waited < MAX_WAIT {
        Advance::Later
    } else {
        Advance::Never
    }
}

/// Picks a successor as etcd does: the voter that has been connected longest. node-bin itself uses
/// [`raft_node::Node::successor`].
///
/// `connected` lists the other voters and how long each connection has lasted; `None` means unreachable (etcd:
/// etcdserver/util.go, `longestConnected`).
pub fn transferee(connected: &[(MemberId, Option<Duration>)]) -> Option<MemberId> {
    let reachable = connected
        .iter()
        .filter_map(|(id, connected_for)| connected_for.map(|connected_for| (connected_for, *id)));
    reachable
        .max_by_key(|(connected_for, _)| *connected_for)
        .map(|(_, id)| id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_goes_to_the_peer_connected_longest() {
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        let peers = [
            (MemberId(1), seconds(5)),
            (MemberId(2), None),
            (MemberId(3), seconds(9)),
        ];
        assert_eq!(transferee(&peers), Some(MemberId(3)));
        assert_eq!(transferee(&[(MemberId(2), None)]), None);
    }

    #[test]
    fn a_single_member_does_not_wait_for_peers() {
        let waited = Duration::ZERO;
        assert_eq!(advance(false, 10, 1, 0, waited), Advance::Now(9));
        assert_eq!(advance(true, 10, 3, 2, waited), Advance::Now(8));
        assert_eq!(advance(true, 10, 3, 1, waited), Advance::Later);
        assert_eq!(advance(true, 10, 3, 1, MAX_WAIT), Advance::Never);
        assert_eq!(advance(false, 10, 3, 2, waited), Advance::Never);
    }
}

//! The error for a request that timed out (etcd: etcdserver/server.go, `parseProposeCtxErr`).

use std::time::{Duration, Instant};

use crate::error::MemberError;

/// Chooses the error for a request that started at `begun`.
///
/// `leader_elected` is when the latest leader became known, if there has been one. `connected_since_begun` is true if
/// the connections that the request needed have been up since it started. A follower needs its connection to the
/// leader, and the leader needs connections to a quorum. `connected_since_begun` is also true if there is no leader.
pub fn error(
    begun: Instant,
    leader_elected: Option<Instant>,
    election_timeout: Duration,
    connected_since_begun: bool,
) -> MemberError {
    if let Some(elected) = leader_elected {
        // The previous leader was lost at most two election timeouts before the present one was elected.
        let lost = elected.checked_sub(2 * election_timeout);
        if begun < elected && lost.is_none_or(|lost| begun > lost) {
            return MemberError::TimeoutDueToLeaderFail;
        }
    }
    if connected_since_begun {
        MemberError::Timeout
    } else {
        MemberError::TimeoutDueToConnectionLost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_s_failure_comes_first() {
        let now = Instant::now() + Duration::from_secs(100);
        let second = Duration::from_secs(1);
        let of = |begun, leader_elected, connected_since_begun| {
            error(begun, leader_elected, second, connected_since_begun)
        };
        assert_eq!(
            of(now, Some(now + second), false),
            MemberError::TimeoutDueToLeaderFail
        );
        assert_eq!(of(now, Some(now + 2 * second), true), MemberError::Timeout);
        assert_eq!(
            of(now, Some(now - second), false),
            MemberError::TimeoutDueToConnectionLost
        );
        assert_eq!(of(now, None, true), MemberError::Timeout);
    }
}

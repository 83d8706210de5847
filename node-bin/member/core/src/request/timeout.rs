//! The error for a request that timed out (etcd: etcdserver/server.go, `parseProposeCtxErr`).

use std::time::{Duration, Instant};

use crate::error::ServerError;

/// Chooses the error for a request that started at `started`.
///
/// `leader_elected` is when the latest leader became known, if there has been one. `connected_since_start` is true if
/// the connections that the request needed have been up since it started. A follower needs its connection to the
/// leader, and the leader needs connections to a quorum. `connected_since_start` is also true if there is no leader.
pub fn error(
    started: Instant,
    leader_elected: Option<Instant>,
    election_timeout: Duration,
    connected_since_start: bool,
) -> ServerError {
    if let Some(elected_at) = leader_elected {
        // The previous leader was lost at most two election timeouts before the present one was elected.
        let lost_at = elected_at.checked_sub(2 * election_timeout);
        if started < elected_at && lost_at.is_none_or(|lost_at| started > lost_at) {
            return ServerError::TimeoutDueToLeaderFail;
        }
    }
    if connected_since_start {
        ServerError::Timeout
    } else {
        ServerError::TimeoutDueToConnectionLost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_failure_takes_precedence_over_connection_loss() {
        let now = Instant::now() + Duration::from_secs(100);
        let second = Duration::from_secs(1);
        let error_for = |started, leader_elected, connected_since_start| {
            error(started, leader_elected, second, connected_since_start)
        };
        assert_eq!(
            error_for(now, Some(now + second), false),
            ServerError::TimeoutDueToLeaderFail
        );
        assert_eq!(
            error_for(now, Some(now + 2 * second), true),
            ServerError::Timeout
        );
        assert_eq!(
            error_for(now, Some(now - second), false),
            ServerError::TimeoutDueToConnectionLost
        );
        assert_eq!(error_for(now, None, true), ServerError::Timeout);
    }
}

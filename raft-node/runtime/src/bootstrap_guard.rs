//! A split-brain guard: a member that bootstrapped a single-member cluster watches for signs that the cluster already
//! exists.
//!
//! Suppose that a member's settings list only itself, and that its data directory is wiped. It then cannot know about
//! members that were added to the cluster later. However, those members try to open streams to it ten times per second,
//! using the same cluster ID. The `unknown_peer` callback returns the ID of such a member if one has connected.
//!
//! A forgotten machine from a cluster that was abandoned on purpose looks exactly the same. Invariant: such a peer stops
//! a member only during its [`Probation`]. Afterwards, the member has the only copy of its writes.

use std::{future::pending, time::Duration};

use raft_node::MemberId;
use tokio::time::{Instant, sleep};

/// How long a newly bootstrapped member listens before serving clients. This covers three connection attempts from each
/// running member.
pub const LISTEN_PERIOD: Duration = Duration::from_millis(300);
/// The period for an address whose packets may have been dropped while the member was down, as a container's are. TCP
/// repeats a connection attempt only after a second.
pub const REMOTE_LISTEN_PERIOD: Duration = Duration::from_millis(1500);
/// Interval between checks during the listening period.
const LISTEN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long after a bootstrap even a member with data is stopped. Clients can be faster than the old peers, whose
/// connection attempts must first time out if this machine was unreachable.
const BOOTSTRAP_PROBATION_PERIOD: Duration = Duration::from_secs(10);

/// The period in which an unknown peer stops a member: while its state has never been written, and in the first seconds
/// of the run that bootstrapped it.
pub struct Probation {
    bootstrapped_at: Option<Instant>,
}

impl Probation {
    /// Starts the period for one run of a member.
    pub fn start(has_bootstrapped: bool) -> Probation {
        Probation {
            bootstrapped_at: has_bootstrapped.then(Instant::now),
        }
    }

    /// Returns whether the period is still active.
    pub fn is_active(&self, is_written: bool) -> bool {
        let is_recent = |instant: Instant| instant.elapsed() < BOOTSTRAP_PROBATION_PERIOD;
        !is_written || self.bootstrapped_at.is_some_and(is_recent)
    }
}

/// Returns after `period`, or immediately if the member is not on probation. Does not return if [`watch`] is
/// about to shut this member down.
pub async fn listen(
    period: Duration,
    is_on_probation: impl Fn() -> bool,
    unknown_peer: impl Fn() -> Option<MemberId>,
) {
    if is_on_probation() {
        sleep(period).await;
    }
    while is_on_probation() && unknown_peer().is_some() {
        sleep(LISTEN_POLL_INTERVAL).await;
    }
}

/// Resolves when an unknown member has connected during the probation, and logs one that connects later. After
/// [`LISTEN_PERIOD`], it checks once per `interval`.
pub async fn watch(
    interval: Duration,
    is_alone: impl Fn() -> bool,
    is_on_probation: impl Fn() -> bool,
    unknown_peer: impl Fn() -> Option<MemberId>,
) -> MemberId {
    let started = Instant::now();
    let mut has_warned = false;
    // Stop watching once the cluster has more members, because they can legitimately add peers that this member does
    // not know yet.
    while is_alone() {
        match unknown_peer() {
            Some(peer_id) if is_on_probation() => return peer_id,
            Some(peer_id) if !has_warned => {
                has_warned = true;
                tracing::warn!(
                    remote_peer_id = %peer_id,
                    advice = "if that cluster was abandoned, stop that member; otherwise stop this one, which has lost \
                              its data and now serves a separate cluster",
                    "rejected a member of an earlier cluster with the same cluster ID"
                );
            }
            _ => {}
        }
        let is_listening = started.elapsed() <= LISTEN_PERIOD;
        sleep(if is_listening {
            LISTEN_POLL_INTERVAL
        } else {
            interval
        })
        .await;
    }
    pending().await
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// Whether a peer that connects after `delay_s` stops the member.
    async fn is_stopped(has_bootstrapped: bool, is_written: bool, delay_s: u64) -> bool {
        let probation = Probation::start(has_bootstrapped);
        let connects_at = Instant::now() + Duration::from_secs(delay_s);
        let unknown_peer = || (Instant::now() >= connects_at).then_some(MemberId(2));
        let is_on_probation = || probation.is_active(is_written);
        let watcher = watch(LISTEN_PERIOD, || true, is_on_probation, unknown_peer);
        timeout(Duration::from_secs(1000), watcher).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn an_unknown_peer_stops_only_an_empty_or_newly_bootstrapped_member() {
        for (has_bootstrapped, is_written, delay_s, expected) in [
            (true, false, 900, true),
            (false, false, 900, true),
            (true, true, 9, true),
            (true, true, 11, false),
            (false, true, 0, false),
        ] {
            assert_eq!(
                is_stopped(has_bootstrapped, is_written, delay_s).await,
                expected,
                "bootstrapped: {has_bootstrapped}, written: {is_written}, after {delay_s} s"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_newly_bootstrapped_or_empty_member_waits_for_old_peers_before_serving() {
        let started = Instant::now();
        listen(LISTEN_PERIOD, || false, || Some(MemberId(2))).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        listen(LISTEN_PERIOD, || true, || None).await;
        assert_eq!(started.elapsed(), LISTEN_PERIOD);
        let blocked_listen = listen(LISTEN_PERIOD, || true, || Some(MemberId(2)));
        assert!(
            timeout(BOOTSTRAP_PROBATION_PERIOD, blocked_listen)
                .await
                .is_err()
        );
    }
}

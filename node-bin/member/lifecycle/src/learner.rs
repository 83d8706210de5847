//! The checks that a new learner passes before it is promoted (Raft thesis, §4.2.1).

use std::time::Duration;

use node_member_core::{backend::ServerBackend, server::RunningMember};
use node_upkeep::corruption::{Verification, verify};
use tokio::time::{Instant, sleep};

use super::context::Context;

/// How long a learner must keep up with the leader before it is promoted.
const STABLE_PERIOD: Duration = Duration::from_secs(10);
/// Initial and maximum delay between a learner's checks.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(64));
/// Timeout for hashing an empty database.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the learner has kept up with the leader for a while, and has the same hash as the voters. Returns
/// false if an operator has promoted it first.
pub(super) async fn catch_up(cx: &Context, member: &RunningMember) -> bool {
    let speed = cx.config.upkeep_speed;
    cx.set_status("learning", "catching up as a learner");
    let mut stable_since = Instant::now();
    let mut delay = BACKOFF_RANGE.0;
    loop {
        if member.wait_linearizable().await.is_err() {
            stable_since = Instant::now();
        } else if stable_since.elapsed() >= STABLE_PERIOD / speed {
            break;
        }
        sleep(delay / speed).await;
    }
    while member.is_learner() {
        cx.set_status(
            "learning",
            "comparing this learner's hash with those of the other members",
        );
        let reason = match verify(member, HASH_TIMEOUT).await {
            Verification::Equal => return true,
            // If the members' data has diverged, another voter on one side would obscure which side is correct.
            Verification::Different => {
                "waiting, because hashes differ; see `etcdctl endpoint hashkv --cluster`"
            }
            Verification::Inconclusive => {
                "no voter has returned a comparable hash yet; retrying before the promotion"
            }
        };
        cx.set_warning("learning", reason);
        sleep(delay / speed).await;
        delay = BACKOFF_RANGE.1.min(2 * delay);
    }
    false
}

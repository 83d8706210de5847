//! The checks that a new learner passes before it is promoted (Raft thesis, §4.2.1).

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::context::Context;
use crate::{backend::ServerBackend, server::RunningMember, upkeep::corruption::differing};

/// How long a learner must keep up with the leader before it is promoted.
const STABLE: Duration = Duration::from_secs(10);
/// Initial and maximum delay between a learner's checks.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(64));
/// Timeout for fetching another member's hash.
const HASH_TIME: Duration = Duration::from_secs(60);

/// Waits until the learner has kept up with the leader for a while, and no member reports a different hash.
pub(super) async fn catch_up(cx: &Context, member: &RunningMember) {
    let speed = cx.config.upkeep_speed;
    cx.set_status("learning", "catching up as a learner");
    let (mut since, mut pause) = (Instant::now(), PAUSES.0);
    loop {
        if member.try_linearizable().await.is_err() {
            since = Instant::now();
        } else if since.elapsed() >= STABLE / speed {
            break;
        }
        sleep(pause / speed).await;
    }
    let (peers, reader, id) = (&member.peers, &member.reader, member.id());
    // Do not promote the learner while hashes differ. If the members' data has diverged, another voter on one side
    // would obscure which side is correct.
    while member.is_learner() && !matches!(differing(peers, reader, id, HASH_TIME).await, Ok(0)) {
        let text = "waiting, because hashes differ; see `etcdctl endpoint hashkv --cluster`";
        cx.set_status("learning", text);
        sleep(pause / speed).await;
        pause = PAUSES.1.min(2 * pause);
    }
}

//! Ends the calls that would otherwise wait in silence: when the member stops, has no leader, or cannot follow the cluster.

use std::{future::pending, sync::Arc, time::Duration};

use kvstore::pb::method_table::WhenBehind;
use node_member::{backend::ServerBackend, error::CallError};
use parking_lot::Mutex;
use raft_node::Trouble;
use tokio_util::sync::CancellationToken;

use super::{caller::Caller, error::ServerError};

/// Number of successive checks without a leader after which a stream that requires one ends.
const LEADERLESS_MAX: u32 = 3;

/// Tells long calls when they must end.
pub(super) struct Interruptions {
    stop: CancellationToken,
    period: Mutex<Period>,
}

/// The time until the member falls behind next.
struct Period {
    /// A child of `stop`.
    end: CancellationToken,
    /// Whether the member is still behind, and why it was last.
    is_behind: bool,
    trouble: Trouble,
}

impl Interruptions {
    pub(super) fn new(stop: CancellationToken) -> Arc<Self> {
        let period = Mutex::new(Period {
            end: stop.child_token(),
            is_behind: false,
            trouble: Trouble::Stuck,
        });
        Arc::new(Interruptions { stop, period })
    }

    /// Sets the trouble that keeps the member behind, or its end.
    pub(super) fn set_behind(&self, behind: Option<Trouble>) {
        let mut period = self.period.lock();
        period.trouble = behind.unwrap_or(period.trouble);
        if behind.is_some() && !period.is_behind {
            period.end.cancel();
            period.end = self.stop.child_token();
        }
        period.is_behind = behind.is_some();
    }

    /// Resolves when the member stops, or when the rule ends the call.
    pub(super) fn ended(
        self: &Arc<Self>,
        rule: WhenBehind,
    ) -> impl Future<Output = ServerError> + Send + use<> {
        let period = self.period.lock();
        // Each poll locks the token. With a child token, calls do not share that lock.
        let end = match rule {
            WhenBehind::Continues => self.stop.child_token(),
            WhenBehind::Ends | WhenBehind::Moves => period.end.child_token(),
        };
        if rule == WhenBehind::Ends && period.is_behind {
            end.cancel();
        }
        let this = Arc::clone(self);
        async move {
            end.cancelled().await;
            match this.stop.is_cancelled() {
                true => ServerError::Stopped,
                false => CallError::Unwell(this.period.lock().trouble).into(),
            }
        }
    }

    /// Resolves when a stream must end although its client and service would continue.
    pub(super) fn of_stream<B: ServerBackend>(
        self: &Arc<Self>,
        rule: WhenBehind,
        caller: &Caller,
        backend: Arc<B>,
        election_timeout: Duration,
    ) -> impl Future<Output = ServerError> + Send + use<B> {
        let (deadline, requires_leader) = (caller.deadline(), caller.requires_leader());
        let ended = self.ended(rule);
        async move {
            let expired = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                error = ended => error,
                () = expired => ServerError::DeadlineExceeded,
                () = leader_lost(&*backend, election_timeout), if requires_leader => ServerError::NoLeader,
            }
        }
    }

    /// The error for a new call with this rule, if it is refused.
    pub(super) fn refusal(&self, rule: WhenBehind) -> Option<ServerError> {
        let period = self.period.lock();
        let is_refused = rule == WhenBehind::Ends && period.is_behind;
        is_refused.then(|| CallError::Unwell(period.trouble).into())
    }
}

/// Resolves after several successive checks without a leader. A short election does not count, because reopening
/// streams costs clients more.
async fn leader_lost(backend: &impl ServerBackend, pause: Duration) {
    let mut leaderless = 0;
    while leaderless < LEADERLESS_MAX {
        tokio::time::sleep(pause).await;
        leaderless = match backend.status().leader {
            Some(_) => 0,
            None => leaderless + 1,
        };
    }
}

//! Terminates long-running RPCs that would otherwise hang silently when the member shuts down, loses its leader, or
//! falls behind the cluster.

use std::{future::pending, sync::Arc, time::Duration};

use kvstore::pb::method_table::WhenBehind;
use node_member_core::{backend::ServerBackend, error::CallError};
use parking_lot::Mutex;
use raft_node::Trouble;
use tokio_util::sync::CancellationToken;

use super::{caller::Caller, error::ServerError, metrics::MethodMetrics};

/// Number of consecutive checks without a leader after which a stream that requires a leader is closed.
const LEADERLESS_MAX: u32 = 3;

/// Notifies long-running RPCs when they must terminate.
pub(super) struct Interruptions {
    stop: CancellationToken,
    period: Mutex<Period>,
}

/// The interval from the last time that the member fell behind the cluster (or from startup) until the next time.
struct Period {
    /// Cancelled when the period ends. A child token of `stop`.
    end: CancellationToken,
    /// Whether the member is currently behind the cluster. The `trouble` field holds the most recent cause.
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

    /// Records the fault that is keeping the member behind, or `None` once it has recovered.
    pub(super) fn set_behind(&self, behind: Option<Trouble>) {
        let mut period = self.period.lock();
        period.trouble = behind.unwrap_or(period.trouble);
        if behind.is_some() && !period.is_behind {
            period.end.cancel();
            period.end = self.stop.child_token();
        }
        period.is_behind = behind.is_some();
    }

    /// Resolves when the member shuts down, or when it falls behind and `rule` says to terminate the RPC.
    pub(super) fn ended(
        self: &Arc<Self>,
        rule: WhenBehind,
    ) -> impl Future<Output = ServerError> + Send + use<> {
        let period = self.period.lock();
        // Polling a cancellation token takes its lock. Each RPC uses its own child token, so that RPCs do not contend
        // for one lock.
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

    /// Resolves when a stream must be closed even though neither its client nor its handler has finished.
    pub(super) fn of_stream<B: ServerBackend>(
        self: &Arc<Self>,
        method: &MethodMetrics,
        caller: &Caller,
        backend: Arc<B>,
        election_timeout: Duration,
    ) -> impl Future<Output = ServerError> + Send + use<B> {
        let deadline = caller.deadline();
        let requires_leader = caller.requires_leader();
        let ended = self.ended(method.properties.when_behind);
        let path = method.path;
        let ended = async move {
            let error = ended.await;
            // clientv3 reports an interruption of these streams as a failed request, so a shutdown lets them finish.
            match path {
                _ if error != ServerError::Stopped => {}
                "/etcdserverpb.KV/RangeStream" => pending().await,
                "/etcdserverpb.Lease/LeaseKeepAlive" => tokio::time::sleep(election_timeout).await,
                // The handler closes the stream itself, once it has sent the last progress notifications.
                "/etcdserverpb.Watch/Watch" => tokio::time::sleep(election_timeout).await,
                _ => {}
            }
            error
        };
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

    /// Returns an error if `rule` says to reject a new RPC in the member's current state.
    pub(super) fn refusal(&self, rule: WhenBehind) -> Option<ServerError> {
        let period = self.period.lock();
        let is_refused = rule == WhenBehind::Ends && period.is_behind;
        is_refused.then(|| CallError::Unwell(period.trouble).into())
    }
}

/// Resolves after several consecutive checks find no leader. A brief election is tolerated, because reopening streams
/// would cost clients more than waiting.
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

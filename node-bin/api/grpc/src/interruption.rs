//! Terminates long-running RPCs that would otherwise hang silently when the member shuts down, loses its leader, or
//! falls behind the cluster.

use std::{future::pending, sync::Arc, time::Duration};

use kvstore::pb::method_table::WhenBehind;
use node_member_core::backend::ServerBackend;
use parking_lot::Mutex;
use raft_node::Fault;
use tokio_util::sync::CancellationToken;

use super::{client_context::ClientContext, error::ServerError, metrics::MethodMetrics};

/// Number of consecutive checks without a leader after which a stream that requires a leader is closed.
const MAX_LEADERLESS_CHECKS: u32 = 3;

/// Notifies long-running RPCs when they must terminate.
pub(super) struct Interruptions {
    stop: CancellationToken,
    period: Mutex<Period>,
}

/// The interval from the last time that the member fell behind the cluster (or from startup) until the next time.
struct Period {
    /// Canceled when the period ends. A child token of `stop`.
    cancel: CancellationToken,
    /// Whether the member is currently behind the cluster. The `fault` field holds the most recent cause.
    is_behind: bool,
    fault: Fault,
}

impl Interruptions {
    pub(super) fn new(stop: CancellationToken) -> Arc<Self> {
        let period = Mutex::new(Period {
            cancel: stop.child_token(),
            is_behind: false,
            fault: Fault::Stuck,
        });
        Arc::new(Interruptions { stop, period })
    }

    /// Records the fault that is keeping the member behind, or `None` once it has recovered.
    pub(super) fn set_behind(&self, cause: Option<Fault>) {
        let mut period = self.period.lock();
        period.fault = cause.unwrap_or(period.fault);
        if cause.is_some() && !period.is_behind {
            period.cancel.cancel();
            period.cancel = self.stop.child_token();
        }
        period.is_behind = cause.is_some();
    }

    /// Resolves when the member shuts down, or when it falls behind and `policy` says to terminate the RPC.
    pub(super) fn interrupted(
        self: &Arc<Self>,
        policy: WhenBehind,
    ) -> impl Future<Output = ServerError> + Send + use<> {
        let period = self.period.lock();
        // Polling a cancellation token takes its lock. Each RPC uses its own child token, so that RPCs do not contend
        // for one lock.
        let cancel = match policy {
            WhenBehind::Continues => self.stop.child_token(),
            WhenBehind::Terminates | WhenBehind::FailsOver => period.cancel.child_token(),
        };
        if policy == WhenBehind::Terminates && period.is_behind {
            cancel.cancel();
        }
        let this = Arc::clone(self);
        async move {
            cancel.cancelled().await;
            if this.stop.is_cancelled() {
                ServerError::Stopped
            } else {
                ServerError::from(this.period.lock().fault)
            }
        }
    }

    /// Resolves when a stream must be closed even though neither its client nor its handler has finished.
    pub(super) fn stream_interrupted<B: ServerBackend>(
        self: &Arc<Self>,
        method: &MethodMetrics,
        client_context: &ClientContext,
        backend: Arc<B>,
        election_timeout: Duration,
    ) -> impl Future<Output = ServerError> + Send + use<B> {
        let deadline = client_context.deadline();
        let requires_leader = client_context.requires_leader();
        let interrupted = self.interrupted(method.properties.when_behind);
        let path = method.path;
        let interrupted = async move {
            let error = interrupted.await;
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
            let deadline_elapsed = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                error = interrupted => error,
                () = deadline_elapsed => ServerError::DeadlineExceeded,
                () = leader_lost(&*backend, election_timeout), if requires_leader => ServerError::NoLeader,
            }
        }
    }

    /// Returns an error if `policy` says to reject a new RPC in the member's current state.
    pub(super) fn rejection(&self, policy: WhenBehind) -> Option<ServerError> {
        let period = self.period.lock();
        let is_rejected = policy == WhenBehind::Terminates && period.is_behind;
        is_rejected.then(|| ServerError::from(period.fault))
    }
}

/// Resolves after several consecutive checks find no leader. A brief election is tolerated, because reopening streams
/// would cost clients more than waiting.
async fn leader_lost(backend: &impl ServerBackend, interval: Duration) {
    let mut leaderless_checks = 0;
    while leaderless_checks < MAX_LEADERLESS_CHECKS {
        tokio::time::sleep(interval).await;
        leaderless_checks = match backend.status().leader {
            Some(_) => 0,
            None => leaderless_checks + 1,
        };
    }
}

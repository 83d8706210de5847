//! Checks that no `kube-controller-manager` is running.
//!
//! Its garbage collector remembers which owners were deleted, and deletes their dependents again when they are
//! restored. The check observes whether the leader lease is written. It does not read the lease's timestamps, because
//! they come from another machine's clock.

use std::time::Duration;

use node_cli::{failure::Outcome, progress::note};
use node_client::Client;
use tokio::time::{Instant, sleep};

use super::{layout::Registry, object::lease_duration_s};

/// Why the controller manager must be stopped, and what to do.
pub(crate) const ADVICE: &str = "A running kube-controller-manager may delete restored objects again, even after \
                                 this command has succeeded. Stop every instance before the restore, and start \
                                 them again afterwards";

/// The default of `--leader-elect-lease-duration`, used if the lease is unreadable.
const DEFAULT_DURATION_S: u64 = 15;
const DURATION_MAX_S: u64 = 300;
/// Time for a standby instance to take over an expired lease. By default, it tries every 2 to 4.4 s.
const TAKEOVER_S: u64 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether a controller manager renews the leader lease, or takes it over once it has expired. If there is no lease,
/// prints a warning and returns `false`.
pub(crate) async fn are_running(client: &Client, registry: &Registry) -> Outcome<bool> {
    let key = registry.controller_lease();
    let Some(lease) = client.get(key.clone()).await? else {
        note(&format!(
            "Warning: there is no leader lease that shows whether kube-controller-manager is running. {ADVICE}"
        ));
        return Ok(false);
    };
    let duration_s = lease_duration_s(&lease.value).unwrap_or(DEFAULT_DURATION_S);
    let wait_s = duration_s.min(DURATION_MAX_S) + TAKEOVER_S;
    note(&format!(
        "Checking for {wait_s} s that no kube-controller-manager renews its leader lease"
    ));
    let deadline = Instant::now() + Duration::from_secs(wait_s);
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let current = client.get(key.clone()).await?;
        if current.is_some_and(|current| current.mod_revision != lease.mod_revision) {
            return Ok(true);
        }
    }
    Ok(false)
}

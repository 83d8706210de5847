//! Detects a member that is partitioned from its cluster, for watches that do not require a leader.
//!
//! Invariant: a member is considered partitioned only if it reports no leader both before and after another member
//! reports one.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::sleep;

use crate::{Client, client::HAS_LEADER, connection::Connection};

/// Interval between checks, and the timeout of each check.
const INTERVAL: Duration = Duration::from_secs(1);
/// The RPC used as a probe. Every member serves it without authentication. If the request has the require-leader
/// header, a member that has no leader rejects it.
const PROBE: &str = "/grpc.health.v1.Health/Check";

/// Resolves when the connection's member is found to be partitioned. Concurrent callers share a single check.
pub(crate) async fn detect(client: Client, connection: Arc<Connection>) {
    // Boxed to keep this large future from inflating the future of every waiting caller.
    let check = || Box::pin(check(&client, &connection));
    connection.partitioned.get_or_init(check).await;
}

async fn check(client: &Client, connection: &Arc<Connection>) {
    let any_member =
        (client.with_timeout(INTERVAL)).with_metadata([HAS_LEADER].into_iter().collect());
    // Use a separate connection, because the watches may have used up all the streams on the existing one.
    let current_member = any_member.with_endpoints(&[connection.url.to_string()]);
    let current_member =
        current_member.map(|current_member| current_member.with_retry_timeout(Duration::ZERO));
    let mut other_has_leader = false;
    loop {
        sleep(INTERVAL).await;
        let is_leaderless = match &current_member {
            Ok(current_member) if any_member.has_other_members() => {
                let response = current_member.call_encoded(PROBE, Bytes::new()).await;
                response.is_err_and(|error| error.is_leaderless())
            }
            _ => false,
        };
        if is_leaderless && other_has_leader {
            return any_member.fail_over(connection);
        }
        // If a member rejects the probe, the client retries it on another one.
        other_has_leader =
            is_leaderless && any_member.call_encoded(PROBE, Bytes::new()).await.is_ok();
    }
}

//! Finds a member that is partitioned from its cluster, for watches that do not require a leader.
//!
//! Invariant: a member counts as cut off only if it has no leader before and after another member has one.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::sleep;

use crate::{Client, client::HAS_LEADER, connection::Connection};

/// Time between two checks, and the timeout of each.
const INTERVAL: Duration = Duration::from_secs(1);
/// Every member answers it without a token, and refuses it if it lacks a required leader.
const PROBE: &str = "/grpc.health.v1.Health/Check";

/// Resolves when the member of a connection is cut off. One caller checks for all that wait.
pub(crate) async fn detect(client: Client, connection: Arc<Connection>) {
    // Boxed, because the space for it would be part of every caller that waits.
    let check = || Box::pin(check(&client, &connection));
    connection.cut_off.get_or_init(check).await;
}

async fn check(client: &Client, connection: &Arc<Connection>) {
    let any = (client.with_timeout(INTERVAL)).with_metadata([HAS_LEADER].into_iter().collect());
    // The watches may have taken all streams of their connection.
    let own = any.with_endpoints(&[connection.url.to_string()]);
    let own = own.map(|own| own.with_patience(Duration::ZERO));
    let mut other_has_leader = false;
    loop {
        sleep(INTERVAL).await;
        let is_leaderless = match &own {
            Ok(own) if any.has_other_members() => {
                let answer = own.call_encoded(PROBE, Bytes::new()).await;
                answer.is_err_and(|error| error.is_leaderless())
            }
            _ => false,
        };
        if is_leaderless && other_has_leader {
            return any.leave(connection);
        }
        // A refusal sends the next attempt to another member.
        other_has_leader = is_leaderless && any.call_encoded(PROBE, Bytes::new()).await.is_ok();
    }
}

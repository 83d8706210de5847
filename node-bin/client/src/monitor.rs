//! Detects a member that has gone silent or is partitioned from its cluster, so that watches and lease renewals leave it.
//!
//! The probe is a request, because etcd closes connections that ping this often. It needs neither the disk nor Raft, so a
//! member that is slow for those reasons still responds.
//!
//! Invariants:
//!
//! - A member is silent only if it has sent nothing for [`SILENCE_TIMEOUT`] while a probe was waiting, and another member
//!   has responded after that.
//! - A member is partitioned only if it reports no leader both before and after another member reports one.
//! - The connection stays open, so other requests, such as a waiting `Lock`, are neither failed nor sent again.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::sleep;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{Client, Error, Result, client::HAS_LEADER, connection::Connection};

/// Interval between probes.
const INTERVAL: Duration = Duration::from_secs(1);
const SILENCE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Every member serves this RPC without authentication. If the request has the require-leader header, a member that has
/// no leader rejects it.
const PROBE: &str = "/grpc.health.v1.Health/Check";

/// Probes a connection's member for as long as any RPC holds this value.
pub(crate) struct Monitor {
    /// Canceled once the client has failed over from the member.
    pub(crate) lost: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

impl Monitor {
    /// Returns the connection's monitor, starting it if necessary.
    pub(crate) fn of(client: &Client, connection: &Arc<Connection>) -> Arc<Monitor> {
        let mut current = connection.monitor.lock();
        current.upgrade().unwrap_or_else(|| {
            let lost = CancellationToken::new();
            let task = tokio::spawn(run(client.clone(), connection.clone(), lost.clone()));
            let monitor = Arc::new(Monitor {
                lost,
                _task: AbortOnDropHandle::new(task),
            });
            *current = Arc::downgrade(&monitor);
            monitor
        })
    }

    /// The error of an RPC whose member is lost.
    pub(crate) fn error() -> Error {
        Error::Broken("the member does not respond, or is cut off from its cluster".into())
    }
}

async fn run(client: Client, connection: Arc<Connection>, lost: CancellationToken) {
    sleep(INTERVAL).await;
    // Boxed, because most monitors end before this point.
    if Box::pin(wait_until_lost(&client, &connection))
        .await
        .is_ok()
    {
        client.leave_member(&connection);
        lost.cancel();
    }
}

async fn wait_until_lost(client: &Client, connection: &Connection) -> Result<()> {
    let url = connection.url.to_string();
    let require_leader = || [HAS_LEADER].into_iter().collect();
    // Use a separate connection, because the watches may have used up all the streams on the existing one.
    let member = client.for_probes(vec![url.clone()])?;
    let member = member
        .with_metadata(require_leader())
        .with_retry_timeout(Duration::ZERO);
    let another_responds = async |metadata| {
        let mut endpoints = client.endpoints();
        endpoints.retain(|endpoint| *endpoint != url);
        let Ok(others) = client.for_probes(endpoints) else {
            return false;
        };
        let others = others.with_metadata(metadata).with_timeout(INTERVAL);
        others.call_encoded(PROBE, Bytes::new()).await.is_ok()
    };
    let stays_silent = async || loop {
        let receive_count = connection.receive_count();
        let is_silent = || connection.receive_count() == receive_count;
        sleep(SILENCE_TIMEOUT).await;
        if is_silent() && another_responds(Default::default()).await && is_silent() {
            break;
        }
    };
    let mut other_has_leader = false;
    loop {
        let is_leaderless = client.has_other_members()
            && tokio::select! {
                biased;
                response = member.call_encoded(PROBE, Bytes::new()) => response.is_err_and(|error| error.is_leaderless()),
                () = stays_silent() => return Ok(()),
            };
        if is_leaderless && other_has_leader {
            return Ok(());
        }
        other_has_leader = is_leaderless && another_responds(require_leader()).await;
        sleep(INTERVAL).await;
    }
}

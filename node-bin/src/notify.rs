//! Reports readiness to systemd for units with `Type=notify`. Until the member is ready, reports what it is waiting
//! for.
//!
//! `systemctl status` displays that status. etcd: server/etcdmain/etcd.go, `notifySystemd`.

use std::{env, time::Duration};

use node_embed::internal::Running;
use node_host::systemd;
use tokio::time::timeout;

/// Interval between status updates.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until the member serves clients, and notifies systemd. Does nothing if systemd did not start the process.
pub(crate) async fn when_ready(running: &Running) {
    if env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let mut last_status = String::new();
    loop {
        match timeout(STATUS_INTERVAL, running.ready()).await {
            Ok(Ok(())) => break,
            Ok(Err(_stopped)) => return,
            Err(_elapsed) => {}
        }
        let status = startup_status(running);
        if status != last_status {
            // Status updates are best effort. Only a failure to report readiness is logged.
            let _ = systemd::notify(&format!("STATUS={status}"));
            last_status = status;
        }
    }
    tracing::info!("notifying init daemon");
    match systemd::notify("READY=1\nSTATUS=Serving clients") {
        Ok(_) => tracing::info!("successfully notified init daemon"),
        Err(error) => tracing::error!(%error, "failed to notify systemd for readiness"),
    }
}

/// Describes what a starting member is waiting for.
fn startup_status(running: &Running) -> String {
    let member = &running.member;
    let gate = &running.gate;
    let voters = member.voters();
    let disconnected = voters.iter().filter(|voter| voter.connected.is_none());
    let disconnected: Vec<String> = disconnected
        .filter_map(|voter| member.reader.member(voter.id))
        .map(|member| member.peer_urls.join(","))
        .collect();
    // Without a majority there can be no leader.
    if disconnected.len() * 2 >= voters.len() && !disconnected.is_empty() {
        format!("Waiting for other members: {}", disconnected.join(" "))
    } else if member.node.status().leader.is_none() {
        "Waiting for a leader".into()
    } else if let Some(reason) = gate.blocked_reason() {
        format!("Not ready: {reason}")
    } else if gate.awaits_promotion(member) {
        "Healing: catching up as a learner".into()
    } else {
        "Waiting until the cluster knows this member's URLs".into()
    }
}

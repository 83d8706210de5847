//! Maintains the cluster version and storage version, and completes downgrades (etcd: etcdserver/version/monitor.go).
//!
//! Invariant: a member only reports a lower storage version once servers of that version can start on its data.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use kvstore::{
    Request,
    auth::Identity,
    membership::{Member, Membership},
    pb::membershippb::DowngradeInfoSetRequest,
    version::{
        InvalidDowngrade, MIN_CLUSTER_VERSION, Version, decide_cluster_version, downgrade_is_done,
        reported_storage_version,
    },
};
use node_config::version::short;
use node_member_core::{
    backend::ServerBackend,
    bootstrap::{
        cluster_version, join,
        publish::{self, Encoding},
    },
    server::RunningMember,
};
use node_telemetry::log::starting;
use tokio::time::{sleep, timeout};
use transport_core::MemberId;

/// Interval between two checks of all members' versions (etcd: etcdserver/server.go, `monitorVersionInterval`).
const MONITOR_VERSION_INTERVAL: Duration = Duration::from_secs(4);
/// Heartbeat intervals within which a member that is not connected must report its version to a starting one.
const UNCONNECTED_TICKS: u32 = 3;
/// Polling interval while waiting for a requested snapshot.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the versions of the running members that respond promptly.
pub(super) async fn running_peer_versions(member: &RunningMember) -> Vec<Version> {
    let requests = member.started_peers().into_iter().map(async |peer| {
        let request_timeout = if member.is_in_contact_with(peer.id) {
            member.config.request_timeout()
        } else {
            // It is probably down. However, a member that has just joined is not connected to anyone yet.
            UNCONNECTED_TICKS * member.config.tick()
        };
        fetch_version(member, &peer, request_timeout).await
    });
    join_all(requests).await.into_iter().flatten().collect()
}

/// Returns the versions of all other members, with `None` for those that do not respond. Requests run in parallel, so
/// several unreachable members take no longer than one.
async fn peer_versions(member: &RunningMember) -> Vec<(MemberId, Option<Version>)> {
    let members = member.reader.members();
    let peers = members.iter().filter(|peer| peer.id != member.id());
    let request_timeout = member.config.request_timeout();
    let requests =
        peers.map(async |peer| (peer.id, fetch_version(member, peer, request_timeout).await));
    join_all(requests).await
}

async fn fetch_version(
    member: &RunningMember,
    peer: &Member,
    request_timeout: Duration,
) -> Option<Version> {
    let versions = join::versions(&member.peers, peer.id, &peer.peer_urls, request_timeout).await;
    versions?.server()
}

/// The target of a downgrade in progress.
fn downgrade_target(membership: &Membership) -> Option<Version> {
    membership.downgrade()?.parse().ok()
}

/// While this member is the leader, keeps the cluster version at the lowest version of all members, or lowers it for a
/// downgrade.
pub(super) async fn monitor_cluster_version(member: Arc<RunningMember>) {
    let mut leadership = member.node.leadership();
    loop {
        // A new leader checks immediately, because no member can join a cluster that has no version yet. In a
        // single-member cluster, the election may already be over when this task starts.
        if member.is_leader() {
            update_cluster_version(&member).await;
        }
        let _ = timeout(MONITOR_VERSION_INTERVAL, leadership.changed()).await;
    }
}

async fn update_cluster_version(member: &RunningMember) {
    let local_version = member.config.server_version;
    let peers = peer_versions(member).await;
    let membership = member.reader.membership();
    let current = membership.cluster_version();
    let versions = || peers.iter().map(|(_, version)| *version);
    let all_versions = versions().chain([Some(local_version)]);
    let new_version =
        match decide_cluster_version(current, all_versions, downgrade_target(&membership)) {
            Ok(Some(new_version)) => new_version,
            Ok(None) => return,
            Err(error) => return log_invalid_downgrade(error, current),
        };
    if let Some(current) = current.filter(|_| peers.is_empty()) {
        warn_about_upgrade(current, new_version);
    }
    let known_versions: Vec<_> = versions().flatten().collect();
    let encoding = publish::choose_encoding(Some(new_version), &known_versions, local_version);
    let api = match encoding {
        Encoding::V2 => "v2",
        Encoding::V3 => "v3",
    };
    let to = short(new_version);
    match current.map(short) {
        Some(from) => tracing::info!(from, to, "updating cluster version using {api} API"),
        None => {
            tracing::info!(
                cluster_version = to,
                "setting up initial cluster version using {api} API"
            )
        }
    }
    let id = member.request_ids.next();
    let entry = cluster_version::entry(encoding, id, new_version);
    match member.submit(id, entry).await {
        Ok(_) => tracing::info!(cluster_version = to, "cluster version is updated"),
        Err(error) => {
            tracing::warn!(%error, cluster_version = to, "failed to update cluster version")
        }
    }
}

/// Warns that a sole member is about to raise the version. With no older member to hold it back, that happens as soon as
/// the binary has been replaced.
fn warn_about_upgrade(current: Version, new_version: Version) {
    if current < new_version && current > MIN_CLUSTER_VERSION {
        let from = short(current);
        tracing::warn!(
            from,
            to = short(new_version),
            "raising the cluster version, after which etcd {from} cannot open this data directory; to keep the version \
             of such a directory, set --announced-server-version={current} before its first start"
        );
    }
}

/// Logs why a downgrade does not proceed.
fn log_invalid_downgrade(
    InvalidDowngrade { from, target }: InvalidDowngrade,
    current: Option<Version>,
) {
    if Some(from) == current {
        tracing::error!(
            downgrade_target = %target, cluster_version = %from,
            "Cannot downgrade from cluster-version to downgrade-target"
        );
    } else {
        // An operator has replaced a member too early.
        let required_version = format!("{}.{}", target.major, target.minor + 1);
        tracing::error!(
            downgrade_target = %target, minimal_server_version = %from,
            advice = format!("cancel the downgrade, and enable it again when all members run {required_version}"),
            "Cannot downgrade from minimal-server-version to downgrade-target"
        );
    }
}

/// While this member is the leader, completes a downgrade once all members run the target version. Until then, no other
/// version can join or become the cluster version.
pub(super) async fn monitor_downgrade(member: Arc<RunningMember>) {
    let Some(interval) = member.config.downgrade_check_time else {
        return;
    };
    loop {
        sleep(interval).await;
        let membership = member.reader.membership();
        if let Some(target) = downgrade_target(&membership).filter(|_| member.is_leader()) {
            finish_downgrade_if_done(&member, target).await;
        }
    }
}

async fn finish_downgrade_if_done(member: &RunningMember, target: Version) {
    let mut all_versions = peer_versions(member).await;
    all_versions.push((member.id(), Some(member.config.server_version)));
    if downgrade_is_done(target, all_versions.iter().map(|(_, version)| *version)) {
        tracing::info!(cluster_version = %target, "the cluster has been downgraded");
        let cancel_request = Request::DowngradeInfoSet(DowngradeInfoSetRequest::default());
        if let Err(error) = member.propose_as(Identity::default(), cancel_request).await {
            tracing::warn!(%error, "failed to cancel downgrade");
        }
        return;
    }
    let mut known_versions = all_versions
        .iter()
        .filter_map(|(id, version)| Some((id, version.as_ref()?.to_minor())));
    if let Some((id, version)) = known_versions.find(|(_, version)| *version != target) {
        tracing::warn!(
            remote_member_id = %id, current_server_version = %version, target_version = %target,
            "remotes server has mismatching etcd version"
        );
    }
}

/// Handles an applied entry that set the cluster version.
pub(super) fn cluster_version_changed(
    member: &RunningMember,
    previous: Option<Version>,
    current: Version,
) {
    let cluster_id = member.ids.cluster_id;
    let local_member_id = member.id();
    match previous {
        Some(previous) => {
            tracing::info!(
                %cluster_id, %local_member_id, from = short(previous), to = short(current),
                "updated cluster version"
            );
            if current < previous {
                tracing::info!(
                    prev_cluster_version = %previous, new_cluster_version = %current,
                    "Cluster version downgrade detected, forcing snapshot"
                );
            }
        }
        None => tracing::info!(
            %cluster_id, %local_member_id, cluster_version = short(current),
            "set initial cluster version"
        ),
    }
    starting::enabled_capabilities(current);
    // If the storage version has not been set yet, start it at the previous cluster version, so that a downgrade still
    // triggers a snapshot.
    if let Some(previous) = previous {
        member.data_version.lock().get_or_insert(previous);
    }
    member.cluster_version_changed.notify_one();
}

/// Determines, at startup, which server version can start on this member's data. `server_version` is this server's
/// version.
pub fn data_version_at_start(server_version: Version, membership: &Membership) -> Option<Version> {
    let current = membership.cluster_version()?;
    // The member may have stopped between a downgrade of the cluster version and the snapshot after it.
    let is_uncertain = membership.downgrade().is_some() && current < server_version.to_minor();
    Some(if is_uncertain {
        Version::new(current.major, current.minor + 1, 0)
    } else {
        current
    })
}

/// Keeps the storage version in sync with the cluster version.
pub(super) async fn monitor_storage_version(member: Arc<RunningMember>) {
    loop {
        update_storage_version(&member).await;
        let changed = member.cluster_version_changed.notified();
        let _ = timeout(MONITOR_VERSION_INTERVAL, changed).await;
    }
}

/// Updates the storage version to match the cluster version. Lowering it requires a snapshot. The database was already
/// updated when the version change was applied, but older servers also reject a WAL that contains the higher cluster
/// version.
async fn update_storage_version(member: &RunningMember) {
    let previous = *member.data_version.lock();
    let current = member.reader.cluster_version();
    let Some(cluster_version) = current.filter(|_| current != previous) else {
        return;
    };
    let stored = reported_storage_version(previous);
    let desired = reported_storage_version(current);
    if let (Some(stored), true) = (stored, stored != desired) {
        tracing::info!(
            cluster_version = %cluster_version, storage_version = %stored,
            "cluster version differs from storage version."
        );
    }
    let is_lower = previous.is_some_and(|previous| cluster_version < previous);
    if is_lower && !force_snapshot(member).await {
        let error = "the snapshot is not on the disk yet";
        tracing::error!(cluster_version = %cluster_version, error, "failed to update storage version");
        return;
    }
    *member.data_version.lock() = current;
    if let (Some(desired), true) = (desired, stored != desired) {
        tracing::info!(new_storage_version = %desired, "updated storage version");
    }
    if let (Some(target_version), true) = (member.reader.membership().downgrade(), is_lower) {
        tracing::info!(
            target_version, server_version = %member.config.server_version,
            "The server is ready to downgrade"
        );
    }
}

/// Takes a snapshot of everything applied so far. Returns whether it was persisted before the timeout.
async fn force_snapshot(member: &RunningMember) -> bool {
    let applied = member.node.status().applied;
    member.node.force_snapshot(applied);
    let wait_until_saved = async {
        while member.node.status().snapshot_index < applied {
            sleep(SNAPSHOT_POLL_INTERVAL).await;
        }
    };
    timeout(member.config.request_timeout(), wait_until_saved)
        .await
        .is_ok()
}

#[cfg(test)]
mod tests {
    use kvstore::backend::Batch;

    use super::*;

    #[test]
    fn a_downgrade_is_prepared_again_after_a_restart() {
        let v = |text: &str| text.parse::<Version>().unwrap();
        for (server_version, cluster, target, expected) in [
            ("3.6.16", "3.6.0", None, "3.6.0"),
            ("3.6.16", "3.5.0", None, "3.5.0"),
            ("3.6.16", "3.6.0", Some("3.5.0"), "3.6.0"),
            ("3.6.16", "3.5.0", Some("3.5.0"), "3.6.0"),
            ("3.5.35", "3.5.0", Some("3.5.0"), "3.5.0"),
        ] {
            let mut membership = Membership::default();
            let mut batch = Batch::default();
            membership.set_cluster_version(v(cluster), &mut batch);
            membership.set_downgrade(target.map(str::to_owned), &mut batch);
            let actual = data_version_at_start(v(server_version), &membership);
            assert_eq!(
                actual,
                Some(v(expected)),
                "{server_version} in {cluster}, {target:?}"
            );
        }
        assert_eq!(
            data_version_at_start(v("3.6.16"), &Membership::default()),
            None
        );
    }
}

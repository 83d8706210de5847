//! The writes to a release, and the check that follows every change to it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::{
    proxy::Proxy,
    release::{Membership, Release},
    writer::{self, PREFIX, Writer},
};

/// A client that writes to a release, and what it expects of the members.
pub struct Workload {
    writer: Writer,
    pub proxy: Proxy,
    /// Keys that the cluster must have from a snapshot.
    pub restored_keys: Vec<String>,
    /// The cluster ID at the first check.
    cluster_id: Option<u64>,
    /// When the last check finished.
    last_verified_at: Option<Instant>,
}

/// The state of a release that has passed [`Workload::verify`].
pub struct VerifiedState {
    pub membership: Membership,
    /// The keys that every member has.
    pub keys: Vec<String>,
    /// The longest pause in the writes since the previous check.
    pub longest_pause: Duration,
}

impl Workload {
    /// Starts writing to the release's Service, which need not have a ready pod yet.
    pub fn start(release: &Release) -> Result<Workload> {
        let credentials = release.credentials.as_ref();
        let proxy = Proxy::start(
            release.namespace,
            release.name,
            &release.artifacts.image.to_string(),
            credentials,
        )?;
        let password = credentials.map(|credentials| credentials.password.clone());
        Ok(Workload {
            writer: Writer::start(proxy.client.clone(), release.name, password),
            proxy,
            restored_keys: Vec::new(),
            cluster_id: None,
            last_verified_at: None,
        })
    }

    /// Waits until the release has converged and accepts writes. Then checks every member's cluster ID and data.
    pub fn verify(&mut self, release: &Release) -> Result<VerifiedState> {
        let membership = release.wait(|| check_converged(release))?;
        let now = Instant::now();
        let id = membership.cluster_id;
        let original_id = *self.cluster_id.get_or_insert(id);
        ensure!(
            id == original_id,
            "the cluster ID changed from {original_id:x} to {id:x}"
        );

        let mut keys = release.wait(|| self.writer.keys_if_writing_since(now))?;
        keys.extend_from_slice(&self.restored_keys);
        let read_command = format!("get --prefix {PREFIX} --print-value-only");
        for pod in release.pod_names() {
            // The read is linearizable, so the first one that succeeds must be complete.
            let values = release.wait(|| release.etcdctl(&pod, &read_command))?;
            writer::check_none_lost(&keys, &values).context(pod)?;
        }

        let mut summary = format!(
            "cluster {id:x} of size {} has all {} writes",
            release.replicas,
            keys.len()
        );
        let mut longest_pause = Duration::ZERO;
        if let Some(previous) = self.last_verified_at.replace(Instant::now()) {
            longest_pause = self.writer.longest_pause_since(previous);
            summary += &format!(
                "; converged in {:.0?}, longest pause {longest_pause:.1?}",
                now - previous
            );
        }
        release.report(summary);
        Ok(VerifiedState {
            membership,
            keys,
            longest_pause,
        })
    }
}

/// Fails unless all pods are ready, and agree that they are the cluster's only members and all voters.
fn check_converged(release: &Release) -> Result<Membership> {
    release.check_ready()?;
    let pods = release.pod_names();
    let membership = release.membership(&pods[0])?;
    let mut names: Vec<String> = membership.names.values().cloned().collect();
    names.sort();
    ensure!(names == pods, "the members are {}", names.join(", "));
    ensure!(membership.learners == 0, "a member is still a learner");
    for pod in &pods[1..] {
        let pod_membership = release.membership(pod)?;
        ensure!(
            pod_membership == membership,
            "{pod} reports {pod_membership:x?} instead of {membership:x?}"
        );
    }
    Ok(membership)
}

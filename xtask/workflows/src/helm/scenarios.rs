//! The steps of the workflow. Each uses only `helm` and `kubectl` to change a release, and never repairs anything.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use serde_json::json;
use tonic::Code;

use super::{
    namespace::Namespace,
    pods::Pod,
    release::{Artifacts, Release},
    workload::Workload,
};
use crate::client::block_on;

/// Maximum time from `helm install` until all pods are ready.
const MAX_INSTALL_TIME: Duration = Duration::from_secs(60);
/// Maximum time without an acknowledged write during a rolling upgrade.
const MAX_UPGRADE_PAUSE: Duration = Duration::from_secs(2);
/// The chart's default for `restore.path`.
const SNAPSHOT_PATH: &str = "/var/lib/etcd/restore.db";

pub fn install(namespace: &Namespace, artifacts: &Artifacts) -> Result<()> {
    for release in [
        Release::new(namespace, artifacts, "install-plain"),
        Release::new(namespace, artifacts, "install-secure").secured()?,
    ] {
        let started = Instant::now();
        let mut workload = deploy(&release)?;
        release.wait(|| release.check_ready())?;
        let elapsed = started.elapsed();
        release.report(format!("ready after {elapsed:.0?}"));
        ensure!(
            elapsed <= MAX_INSTALL_TIME,
            "{} was not ready within {MAX_INSTALL_TIME:?}",
            release.name
        );
        workload.verify(&release)?;
        if release.credentials.is_some() {
            check_password_required(&workload)?;
        }
        release.uninstall()?;
    }
    Ok(())
}

pub fn upgrade(namespace: &Namespace, artifacts: &Artifacts) -> Result<()> {
    let mut release = Release::new(namespace, artifacts, "upgrade").secured()?;
    if namespace.kubernetes_minor_version()? < 34 {
        release.report("setting readinessDelaySeconds, as recommended before Kubernetes 1.34");
        release.values["readinessDelaySeconds"] = json!(35);
    }
    let mut workload = deploy(&release)?;
    release.wait(|| release.check_rolled_out())?;
    let before = workload.verify(&release)?;
    let old_pods = release.pods()?;

    forbid_bootstrap(&mut release)?;
    let after = workload.verify(&release)?;
    for (old, new) in old_pods.iter().zip(release.pods()?) {
        ensure!(
            old.uid != new.uid,
            "the upgrade did not replace {}",
            old.name
        );
    }
    ensure!(
        before.membership == after.membership,
        "the upgrade changed a member's ID"
    );
    ensure!(
        after.longest_pause <= MAX_UPGRADE_PAUSE,
        "writes paused for {:.1?}, but at most {MAX_UPGRADE_PAUSE:?} is allowed; see \"Upgrade\" in node-bin/docs/helm.md",
        after.longest_pause
    );
    release.uninstall()
}

pub fn scale(namespace: &Namespace, artifacts: &Artifacts) -> Result<()> {
    let mut release = Release::new(namespace, artifacts, "scale");
    release.replicas = 1;
    let mut workload = deploy(&release)?;
    workload.verify(&release)?;
    let mut resize = |replicas| {
        let old_pods = release.pods()?;
        start_scaling(&mut release, replicas)?;
        workload.verify(&release)?;
        for (old, new) in old_pods.iter().zip(release.pods()?) {
            ensure!(
                old.uid == new.uid && old.restarts == new.restarts,
                "scaling restarted {}",
                old.name
            );
        }
        Ok(())
    };
    let claims =
        || namespace.kubectl("get pvc data-scale-3 data-scale-4 --output=jsonpath={..uid}");
    resize(3)?;
    resize(5)?;
    let old_claims = claims()?;
    resize(3)?;
    resize(5)?;
    ensure!(claims()? == old_claims, "the old volumes were not reused");
    release.uninstall()
}

pub fn recover(namespace: &Namespace, artifacts: &Artifacts) -> Result<()> {
    let mut release = Release::new(namespace, artifacts, "recover").secured()?;
    let mut workload = deploy(&release)?;
    workload.verify(&release)?;

    release.report("deleting the password Secret and all pods");
    namespace.kubectl(&format!("delete secret {}-root", release.name))?;
    release.delete_pods(&release.pod_names())?;
    workload.verify(&release)?;

    // Until the DNS caches expire, some members may still be unable to reach each other.
    release.wait(|| release.check_rolled_out())?;
    let leader = release.wait(|| release.leader())?;
    lose_volume(&release, &mut workload, &leader)?;

    start_scaling(&mut release, 5)?;
    release.wait(|| {
        let members = release.membership(&leader)?.names.len();
        ensure!(members > 3, "no member has been added yet");
        Ok(())
    })?;
    let leader = release.wait(|| release.leader())?;
    let membership = release.membership(&leader)?;
    let voters = membership.names.len() - membership.learners;
    ensure!(
        voters < 5,
        "scaling finished before the leader could be deleted; run this step again"
    );
    release.report(format!(
        "deleting the leader {leader}, while {voters} of 5 members vote"
    ));
    release.delete_pods(&[leader])?;
    workload.verify(&release)?;
    release.uninstall()
}

pub fn restore(namespace: &Namespace, artifacts: &Artifacts) -> Result<()> {
    let mut source = Release::new(namespace, artifacts, "restore-source");
    source.replicas = 1;
    let mut source_workload = deploy(&source)?;
    let mut release = Release::new(namespace, artifacts, "restore").secured()?;
    release.values["restore"] = json!({"enabled": true});
    let mut workload = deploy(&release)?;
    release.report("checking that the pods wait for the snapshot");
    check_pods_wait(&release)?;

    let source_state = source_workload.verify(&source)?;
    drop(source_workload);
    let first_pod = &release.pod_names()[0];
    release.report(format!("saving a snapshot onto the volume of {first_pod}"));
    let save_command = format!(
        "exec {first_pod} -- etcdctl --endpoints=http://{}:2379 snapshot save {SNAPSHOT_PATH}",
        source.name
    );
    namespace.kubectl(&save_command)?;
    workload.restored_keys = source_state.keys;
    let restored_state = workload.verify(&release)?;
    ensure!(
        restored_state.membership.cluster_id != source_state.membership.cluster_id,
        "the restored cluster has the ID of its source"
    );
    check_password_required(&workload)?;

    // The first pod is the one that could mistake an empty volume for a new cluster.
    lose_volume(&release, &mut workload, first_pod)?;

    forbid_bootstrap(&mut release)?;
    workload.verify(&release)?;
    drop(workload);
    release.report("deleting every volume; the pods must wait, even with a snapshot");
    release.delete_volumes(&release.pod_names())?;
    release.wait(|| namespace.kubectl(&save_command))?;
    check_pods_wait(&release)?;
    source.uninstall()?;
    release.uninstall()
}

/// Installs a release and starts writing to it.
fn deploy(release: &Release) -> Result<Workload> {
    release.report("installing");
    release.apply()?;
    Workload::start(release)
}

fn start_scaling(release: &mut Release, replicas: usize) -> Result<()> {
    release.report(format!("scaling from {} to {replicas}", release.replicas));
    release.replicas = replicas;
    release.apply()
}

/// Sets `allowBootstrap=false`, and waits for the rolling upgrade.
fn forbid_bootstrap(release: &mut Release) -> Result<()> {
    release.report("rolling out allowBootstrap=false, as the install notes recommend");
    release.values["allowBootstrap"] = json!(false);
    release.apply()?;
    release.wait(|| release.check_rolled_out())
}

/// Deletes a pod's volume. Its member must rejoin with a new ID, and the other pods must stay ready throughout.
fn lose_volume(release: &Release, workload: &mut Workload, pod: &str) -> Result<()> {
    let other_pods = || -> Result<Vec<Pod>> {
        Ok(release
            .pods()?
            .into_iter()
            .filter(|other| other.name != pod)
            .collect())
    };
    let before = other_pods()?;
    let old_members = release.membership(pod)?.names;
    release.report(format!("deleting the volume of {pod}"));
    release.delete_volumes(&[pod.into()])?;
    let mut new_members = workload.verify(release)?.membership.names;
    new_members.retain(|id, _| !old_members.contains_key(id));
    ensure!(
        new_members.values().eq([pod]),
        "expected a new ID for {pod} only, but found {new_members:x?}"
    );
    let after = other_pods()?;
    ensure!(
        before == after,
        "another pod restarted or became unready: {before:?} changed to {after:?}"
    );
    Ok(())
}

/// Checks that the pods neither form a cluster nor crash, for as long as an installation may take.
fn check_pods_wait(release: &Release) -> Result<()> {
    for pod in release.pod_names() {
        release.wait(|| {
            release
                .namespace
                .kubectl(&format!("exec {pod} -- etcdctl version"))
        })?;
    }
    thread::sleep(MAX_INSTALL_TIME);
    for pod in release.pods()? {
        ensure!(
            pod.ready_since.is_err() && pod.restarts == 0,
            "{} should wait, but it is ready or has restarted",
            pod.name
        );
    }
    Ok(())
}

fn check_password_required(workload: &Workload) -> Result<()> {
    let response = block_on(workload.proxy.client.get("key"));
    let is_rejected = matches!(&response, Err(error) if error.code() == Code::PermissionDenied);
    ensure!(
        is_rejected,
        "a read without a password returned {response:?}"
    );
    Ok(())
}

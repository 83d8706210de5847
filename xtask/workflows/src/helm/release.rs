//! One release of the chart: installing and changing it, and querying the state of its members.

use std::{
    collections::BTreeMap,
    fmt::{self, Display},
    path::PathBuf,
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::{
    credentials::Credentials,
    namespace::{self, Namespace},
    pods::{self, Pod},
};
use crate::workspace;

/// A release, with the values that it is meant to have. [`Release::apply`] installs or upgrades it.
pub struct Release<'a> {
    pub namespace: &'a Namespace,
    pub artifacts: &'a Artifacts,
    /// Also the name of its StatefulSet and Service. It starts with the name of the step.
    pub name: &'static str,
    pub replicas: usize,
    /// All values except for `replicas`.
    pub values: Value,
    pub credentials: Option<Credentials>,
}

/// One member's view of the cluster.
#[derive(Debug, PartialEq)]
pub struct Membership {
    pub cluster_id: u64,
    /// The name of each member by its ID. A member that has not started has an empty name.
    pub names: BTreeMap<u64, String>,
    pub learners: usize,
}

impl<'a> Release<'a> {
    /// Describes a release with three members, without TLS or authentication.
    pub fn new(
        namespace: &'a Namespace,
        artifacts: &'a Artifacts,
        name: &'static str,
    ) -> Release<'a> {
        let image = &artifacts.image;
        let values = json!({
            "fullnameOverride": name,
            "image": {"repository": image.repository, "tag": image.tag},
            // Concurrent steps must fit on one small node.
            "resources": {"requests": {"cpu": "40m", "memory": "64Mi"}},
            "storage": {"size": "1Gi"},
        });
        Release {
            namespace,
            artifacts,
            name,
            replicas: 3,
            values,
            credentials: None,
        }
    }

    /// Adds mutual TLS on both ports, and a root password.
    pub fn secured(mut self) -> Result<Release<'a>> {
        self.credentials = Some(Credentials::create(
            self.namespace,
            self.name,
            &mut self.values,
        )?);
        Ok(self)
    }

    /// Installs or upgrades the release, without waiting for its pods.
    pub fn apply(&self) -> Result<()> {
        let args = format!(
            "upgrade --install --values=- --set=replicas={} {}",
            self.replicas, self.name
        );
        let mut helm = self.namespace.helm_command(&args);
        helm.arg(&self.artifacts.chart);
        namespace::run(helm, &self.values.to_string()).with_context(|| format!("helm {args}"))?;
        Ok(())
    }

    pub fn uninstall(&self) -> Result<()> {
        let args = format!("uninstall {}", self.name);
        namespace::run(self.namespace.helm_command(&args), "")
            .with_context(|| format!("helm {args}"))?;
        self.namespace
            .kubectl(&format!("delete pod {}-proxy --wait=false", self.name))
            .map(drop)
    }

    pub fn report(&self, message: impl Display) {
        self.namespace.report(self.name, message);
    }

    pub fn wait<T>(&self, check: impl FnMut() -> Result<T>) -> Result<T> {
        self.namespace.wait(self.name, check)
    }

    /// The names of the pods, which are also those of the members.
    pub fn pod_names(&self) -> Vec<String> {
        (0..self.replicas)
            .map(|ordinal| format!("{}-{ordinal}", self.name))
            .collect()
    }

    pub fn pods(&self) -> Result<Vec<Pod>> {
        pods::list(
            self.namespace,
            &format!("--selector=app.kubernetes.io/instance={}", self.name),
        )
    }

    /// Fails unless there are exactly `replicas` pods, and all of them are ready.
    pub fn check_ready(&self) -> Result<()> {
        let pods = self.pods()?;
        for pod in &pods {
            if let Err(reason) = &pod.ready_since {
                bail!("{} {reason}", pod.name);
            }
        }
        ensure!(
            pods.len() == self.replicas,
            "there are {} pods instead of {}",
            pods.len(),
            self.replicas
        );
        Ok(())
    }

    /// Fails unless all pods use the current template, and have been ready for `minReadySeconds`.
    pub fn check_rolled_out(&self) -> Result<()> {
        let stateful_set = self.namespace.get(&format!("statefulset {}", self.name))?;
        let status = &stateful_set["status"];
        let [updated, available] = ["updatedReplicas", "availableReplicas"]
            .map(|field| status[field].as_u64().unwrap_or_default() as usize);
        let is_current = status["observedGeneration"] == stateful_set["metadata"]["generation"];
        ensure!(
            is_current && updated == self.replicas && available == self.replicas,
            "of {} pods, {updated} are updated and {available} are available",
            self.replicas
        );
        Ok(())
    }

    /// Runs `etcdctl` in a pod, against that pod's member.
    pub fn etcdctl(&self, pod: &str, args: &str) -> Result<String> {
        let exec = format!("exec {pod} -- etcdctl --command-timeout=20s {args}");
        let mut command = self.namespace.kubectl_command(&exec);
        if let Some(credentials) = &self.credentials {
            command.arg(format!("--user=root:{}", credentials.password));
        }
        namespace::run(command, "").with_context(|| format!("`etcdctl {args}` in {pod}"))
    }

    pub fn membership(&self, pod: &str) -> Result<Membership> {
        let list = workspace::parse_json(&self.etcdctl(pod, "member list -w json")?)?;
        Membership::parse(&list)
            .with_context(|| format!("unexpected member list from {pod}: {list}"))
    }

    /// The name of the leader's pod.
    pub fn leader(&self) -> Result<String> {
        let pod = &self.pod_names()[0];
        let mut names = self.membership(pod)?.names;
        let status = workspace::parse_json(&self.etcdctl(pod, "endpoint status -w json")?)?;
        let id = status[0]["Status"]["leader"].as_u64();
        id.and_then(|id| names.remove(&id))
            .with_context(|| format!("{pod} has no leader"))
    }

    /// Deletes pods with the shortest grace period, and waits until they are gone. The StatefulSet recreates them.
    pub fn delete_pods(&self, pods: &[String]) -> Result<()> {
        let mut old_pods = self.pods()?;
        old_pods.retain(|pod| pods.contains(&pod.name));
        // kubectl's own wait can hang if a pod with the same name appears immediately.
        let delete = format!("delete pod --now --wait=false {}", pods.join(" "));
        self.namespace.kubectl(&delete)?;
        self.wait(|| {
            for pod in self.pods()? {
                ensure!(
                    old_pods.iter().all(|old_pod| old_pod.uid != pod.uid),
                    "{} is still terminating",
                    pod.name
                );
            }
            Ok(())
        })
    }

    /// Deletes pods together with their volumes.
    pub fn delete_volumes(&self, pods: &[String]) -> Result<()> {
        for pod in pods {
            // The claim remains until its pod is gone.
            self.namespace
                .kubectl(&format!("delete pvc data-{pod} --wait=false"))?;
        }
        self.delete_pods(pods)
    }
}

impl Membership {
    fn parse(list: &Value) -> Option<Membership> {
        let members = list["members"].as_array()?;
        let entry = |member: &Value| {
            Some((
                member["ID"].as_u64()?,
                member["name"].as_str().unwrap_or_default().to_owned(),
            ))
        };
        Some(Membership {
            cluster_id: list["header"]["cluster_id"].as_u64()?,
            names: members.iter().map(entry).collect::<Option<_>>()?,
            learners: members
                .iter()
                .filter(|member| member["isLearner"] == true)
                .count(),
        })
    }
}

/// The chart and the image under test.
pub struct Artifacts {
    /// The chart's archive or directory, as an absolute path.
    pub chart: PathBuf,
    pub image: Image,
}

/// The server's container image.
pub struct Image {
    repository: String,
    tag: String,
}

impl Image {
    pub fn parse(name: &str) -> Result<Image> {
        // A colon before a slash belongs to the registry's port.
        let parts = name
            .rsplit_once(':')
            .filter(|(_, tag)| !tag.is_empty() && !tag.contains('/'));
        let (repository, tag) = parts.with_context(|| {
            format!("the image `{name}` has no tag; pass --image REPOSITORY:TAG")
        })?;
        Ok(Image {
            repository: repository.into(),
            tag: tag.into(),
        })
    }
}

impl Display for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.repository, self.tag)
    }
}

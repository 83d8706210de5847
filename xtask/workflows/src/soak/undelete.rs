//! A part of `soak kubernetes`: namespaces are deleted under real controllers, and `etcdctl undelete` restores them.
//!
//! Every object must come back with its UID, and must still be there after a restarted controller manager has collected
//! garbage.

use std::{
    collections::BTreeMap,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use http::Method;
use serde_json::{Value, json};
use testkit::request;

use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    kubernetes::{ApiServer, Connection},
    process::eventually,
    workspace,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The namespaces. Two of them have names that also occur elsewhere in Kubernetes' keys.
const DELETED_NAMESPACE: &str = "secrets";
const STUCK_NAMESPACE: &str = "stuck";
const COMPACTED_NAMESPACE: &str = "specs";
const TEST_NAMESPACES: [&str; 3] = [DELETED_NAMESPACE, STUCK_NAMESPACE, COMPACTED_NAMESPACE];

const NAMESPACES_PATH: &str = "/api/v1/namespaces";
const CRD_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// The resources to compare, each with its API and the number of objects that a filled namespace has.
const RESOURCES: [(&str, &str, usize); 10] = [
    ("statefulsets", "apis/apps/v1", 1),
    ("controllerrevisions", "apis/apps/v1", 1),
    ("deployments", "apis/apps/v1", 1),
    ("replicasets", "apis/apps/v1", 1),
    ("pods", "api/v1", 4),
    ("persistentvolumeclaims", "api/v1", 2),
    ("services", "api/v1", 1),
    ("serviceaccounts", "api/v1", 1),
    ("secrets", "api/v1", 1),
    ("widgets", "apis/example.com/v1", 1),
];

/// The UID of each object that is not marked for deletion, by its API path.
type Objects = BTreeMap<String, Value>;

pub(super) fn undelete(server: &Path, api_server: &Path, dir: &Path) -> Result<()> {
    let started = Instant::now();
    let temp_dir = tempfile::tempdir_in(dir)?;
    let bucket = temp_dir.path().join("bucket");
    workspace::create_dir(&bucket)?;
    let backup = format!("file://{}", bucket.display());
    let flags = ["--backup-recipient=none", "--backup-url", &backup];
    Cluster::new(&[server], &flags)?.run(|cluster| {
        let url = &cluster.members[0].client_url;
        let api = ApiServer::start(api_server, dir, &[format!("--etcd-servers={url}")])?;
        let controllers = api.start_controllers(api_server, dir, &[])?;
        let kubernetes = Kubernetes(block_on(api.connect())?);
        let before = kubernetes.populate()?;
        kubernetes.delete_namespaces(&Client::lazy(url)?)?;

        let operator = Operator {
            server,
            url,
            dir: temp_dir.path(),
        };
        let rejection = expect_failure(operator.undelete(DELETED_NAMESPACE))?;
        ensure!(rejection.contains("is being renewed"), rejection);
        drop(controllers);
        operator.restore_all(&backup)?;
        expect_objects(&kubernetes.objects()?, &before, "after the restore")?;

        // Without an election, the new process does not wait for the old lease to expire.
        let _controllers = api.start_controllers(api_server, dir, &["--leader-elect=false"])?;
        kubernetes.wait_for_garbage_collection()?;
        expect_objects(&kubernetes.objects()?, &before, "after garbage collection")?;
        kubernetes.scale_up(&before)?;
        let default_secrets = kubernetes.list(&collection_path("secrets", "default")?)?;
        ensure!(default_secrets.is_empty(), "another namespace was restored too");
        println!(
            "a deleted, a stuck and a compacted namespace are back with all {} objects after {:.0?}",
            before.len(),
            started.elapsed()
        );
        Ok(())
    })
}

fn expect_objects(actual: &Objects, expected: &Objects, phase: &str) -> Result<()> {
    let only_in = |left: &Objects, right: &Objects| -> Vec<String> {
        let differing = left
            .iter()
            .filter(|(path, uid)| right.get(*path) != Some(*uid));
        differing.map(|(path, _)| path.clone()).collect()
    };
    ensure!(
        actual == expected,
        "{phase}, {:?} are lost and {:?} are unexpected",
        only_in(expected, actual),
        only_in(actual, expected)
    );
    Ok(())
}

fn expect_failure(mut command: Command) -> Result<String> {
    let output = command.output()?;
    ensure!(!output.status.success(), "{command:?} did not fail");
    Ok(String::from_utf8(output.stderr)?)
}

/// Runs the commands that the manual describes.
struct Operator<'a> {
    server: &'a Path,
    url: &'a str,
    dir: &'a Path,
}

impl Operator<'_> {
    fn undelete(&self, namespace: &str) -> Command {
        let mut tool = workspace::new_command(self.server);
        tool.args(["etcdctl", "--endpoints", self.url, "undelete"]);
        tool.args(["--kubernetes-namespace", namespace, "--yes"]);
        tool
    }

    fn shell_command(&self, line: &str) -> Command {
        let mut shell = workspace::command("sh -c");
        shell.arg(line).current_dir(self.dir);
        shell
    }

    /// Restores the namespaces concurrently, because each command first waits for the leader lease to expire.
    fn restore_all(&self, backup: &str) -> Result<()> {
        let commands = [
            self.undelete(DELETED_NAMESPACE),
            self.undelete(STUCK_NAMESPACE),
            self.export(backup)?,
        ];
        thread::scope(|scope| {
            let runs =
                commands.map(|mut command| scope.spawn(move || workspace::output_of(&mut command)));
            for run in runs {
                print!("{}", run.join().map_err(|_| anyhow!("a thread panicked"))??);
            }
            Ok(())
        })
    }

    /// Follows the advice in the error for the compacted namespace, and returns its last command.
    fn export(&self, backup: &str) -> Result<Command> {
        let error = expect_failure(self.undelete(COMPACTED_NAMESPACE))?;
        let commands: Vec<_> = error
            .lines()
            .filter(|line| line.starts_with("  "))
            .collect();
        let [log, export, undelete] = commands[..] else {
            bail!("expected three commands in: {error}");
        };
        let line = eventually(WAIT_TIMEOUT, || {
            let output = workspace::output_of(self.shell_command(log).env("URL", backup))?;
            let last = output.lines().last().map(str::to_owned);
            last.context("the backup does not have the deletion")
        })?;
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, "history", history, "index", index, ..] = fields[..] else {
            bail!("unexpected line in the backup's log: {line}");
        };
        let variables = [("URL", backup), ("HISTORY", history), ("INDEX", index)];
        workspace::output_of(self.shell_command(export).envs(variables))?;
        Ok(self.shell_command(&format!("{undelete} --yes")))
    }
}

fn collection_path(resource: &str, namespace: &str) -> Result<String> {
    let entry = RESOURCES.iter().find(|(name, ..)| *name == resource);
    let (_, api, _) = entry.with_context(|| format!("unknown resource {resource}"))?;
    Ok(format!("/{api}/namespaces/{namespace}/{resource}"))
}

struct Kubernetes(Connection);

impl Kubernetes {
    /// Creates the namespaces, waits for the controllers to create the dependent objects, and returns all objects.
    fn populate(&self) -> Result<Objects> {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let spec = json!({
            "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        });
        let definition = json!({"metadata": {"name": "widgets.example.com"}, "spec": spec});
        self.create(CRD_PATH, &definition)?;
        self.create(
            &collection_path("secrets", "default")?,
            &named_object("unwanted"),
        )?;
        for namespace in TEST_NAMESPACES {
            self.fill_namespace(namespace)?;
        }
        eventually(WAIT_TIMEOUT, || {
            for namespace in TEST_NAMESPACES {
                for (resource, _, count) in RESOURCES {
                    let actual = self.list(&collection_path(resource, namespace)?)?.len();
                    ensure!(actual == count, "{namespace} has {actual} {resource}");
                }
                let claims = self.list(&collection_path("persistentvolumeclaims", namespace)?)?;
                let has_owner = |claim: &Value| claim["ownerReferences"].is_array();
                ensure!(claims.iter().all(has_owner), "a claim has no owner");
            }
            self.objects()
        })
    }

    fn fill_namespace(&self, namespace: &str) -> Result<()> {
        self.create(NAMESPACES_PATH, &named_object(namespace))?;
        // No controller removes this finalizer.
        let finalizers = (namespace == STUCK_NAMESPACE).then_some(["example.com/operator"]);
        let metadata = json!({"name": "blue", "finalizers": finalizers});
        let widget =
            json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata});
        // The API server serves a new definition only after a moment.
        let widgets = collection_path("widgets", namespace)?;
        let widget = eventually(WAIT_TIMEOUT, || self.create(&widgets, &widget))?;
        let secrets = collection_path("secrets", namespace)?;
        self.create(&secrets, &owned_object("blue", &widget["metadata"]["uid"]))?;
        self.create(&secrets, &named_object("unwanted"))?;
        block_on(self.0.delete(&format!("{secrets}/unwanted")))?;

        let workload = |name: &str| {
            let containers = json!([{"name": name, "image": "example.com/app"}]);
            let pod =
                json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": containers}});
            json!({"replicas": 2, "selector": {"matchLabels": {"app": name}}, "template": pod})
        };
        let mut stateful_set = workload("db");
        // There is no kubelet, so no pod ever becomes ready.
        stateful_set["podManagementPolicy"] = json!("Parallel");
        // This makes the StatefulSet the owner of its claims, so the garbage collector can delete them.
        stateful_set["persistentVolumeClaimRetentionPolicy"] = json!({"whenDeleted": "Delete"});
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        stateful_set["volumeClaimTemplates"] =
            json!([{"metadata": {"name": "data"}, "spec": claim}]);
        let service = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
        for (resource, name, spec) in [
            ("statefulsets", "db", stateful_set),
            ("deployments", "web", workload("web")),
            ("services", "web", service),
        ] {
            let object = json!({"metadata": {"name": name}, "spec": spec});
            self.create(&collection_path(resource, namespace)?, &object)?;
        }
        Ok(())
    }

    fn delete_namespaces(&self, etcd: &Client) -> Result<()> {
        block_on(
            self.0
                .delete(&format!("{NAMESPACES_PATH}/{COMPACTED_NAMESPACE}")),
        )?;
        self.wait_for_removal(NAMESPACES_PATH, COMPACTED_NAMESPACE)?;
        let header = block_on(etcd.call(request::put("after the deletion", "")))?.header;
        block_on(etcd.call(request::compaction(header.unwrap_or_default().revision)))?;

        for namespace in [DELETED_NAMESPACE, STUCK_NAMESPACE] {
            block_on(self.0.delete(&format!("{NAMESPACES_PATH}/{namespace}")))?;
        }
        let unwanted_path = format!("{}/unwanted", collection_path("secrets", "default")?);
        block_on(self.0.delete(&unwanted_path))?;
        self.wait_for_removal(NAMESPACES_PATH, DELETED_NAMESPACE)?;
        eventually(WAIT_TIMEOUT, || {
            expect_objects(&self.objects()?, &Objects::new(), "after the deletion")
        })?;
        let remaining = self.list(&collection_path("widgets", STUCK_NAMESPACE)?)?;
        ensure!(
            remaining.len() == 1,
            "the finalizer did not hold its object"
        );
        Ok(())
    }

    /// Waits until the controllers have removed garbage that is newer than every restored object. The garbage collector
    /// has then examined those objects, and the namespace controller has had the time to empty a whole namespace.
    fn wait_for_garbage_collection(&self) -> Result<()> {
        self.create(NAMESPACES_PATH, &named_object("garbage"))?;
        block_on(self.0.delete(&format!("{NAMESPACES_PATH}/garbage")))?;
        self.wait_for_removal(NAMESPACES_PATH, "garbage")?;
        for namespace in TEST_NAMESPACES {
            let secrets = collection_path("secrets", namespace)?;
            self.create(&secrets, &owned_object("orphan", &json!("no-such-uid")))?;
            self.wait_for_removal(&secrets, "orphan")?;
        }
        Ok(())
    }

    /// Checks that the controllers have adopted the old objects: each StatefulSet must add only one pod and one claim.
    fn scale_up(&self, before: &Objects) -> Result<()> {
        for namespace in TEST_NAMESPACES {
            let path = format!("{}/db/scale", collection_path("statefulsets", namespace)?);
            let scale = json!({"metadata": {"name": "db", "namespace": namespace}, "spec": {"replicas": 3}});
            block_on(self.0.send(Method::PUT, &path, &scale))?;
        }
        let after = eventually(WAIT_TIMEOUT, || {
            let mut objects = self.objects()?;
            let total = objects.len();
            objects.retain(|path, _| !path.ends_with("db-2"));
            ensure!(
                total - objects.len() == 2 * TEST_NAMESPACES.len(),
                "no third replica"
            );
            Ok(objects)
        })?;
        expect_objects(&after, before, "after scaling up")
    }

    fn wait_for_removal(&self, collection: &str, name: &str) -> Result<()> {
        eventually(WAIT_TIMEOUT, || {
            let exists = self
                .list(collection)?
                .iter()
                .any(|metadata| metadata["name"] == name);
            ensure!(!exists, "{collection}/{name} still exists");
            Ok(())
        })
    }

    /// The test namespaces and their objects.
    fn objects(&self) -> Result<Objects> {
        let mut objects = Objects::new();
        let mut add = |collection: &str, metadata: &Value| {
            if metadata["deletionTimestamp"].is_null() {
                let name = metadata["name"].as_str().unwrap_or_default();
                objects.insert(format!("{collection}/{name}"), metadata["uid"].clone());
            }
        };
        for metadata in self.list(NAMESPACES_PATH)? {
            if TEST_NAMESPACES.iter().any(|name| metadata["name"] == *name) {
                add(NAMESPACES_PATH, &metadata);
            }
        }
        for namespace in TEST_NAMESPACES {
            for (resource, ..) in RESOURCES {
                let path = collection_path(resource, namespace)?;
                self.list(&path)?
                    .iter()
                    .for_each(|metadata| add(&path, metadata));
            }
        }
        Ok(objects)
    }

    /// The metadata of each object in a collection.
    fn list(&self, path: &str) -> Result<Vec<Value>> {
        let list: Value = serde_json::from_str(&block_on(self.0.get(path))?)?;
        let items = list["items"].as_array();
        let items = items.with_context(|| format!("{path} is not a list: {list}"))?;
        Ok(items.iter().map(|item| item["metadata"].clone()).collect())
    }

    fn create(&self, path: &str, object: &Value) -> Result<Value> {
        block_on(self.0.send(Method::POST, path, object))
    }
}

fn named_object(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

/// An object whose owner is the widget with this UID.
fn owned_object(name: &str, uid: &Value) -> Value {
    let owner =
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "blue", "uid": uid});
    json!({"metadata": {"name": name, "ownerReferences": [owner]}})
}

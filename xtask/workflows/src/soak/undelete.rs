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

const DEADLINE: Duration = Duration::from_secs(120);
/// The namespaces. Two of them have names that also occur elsewhere in Kubernetes' keys.
const DELETED: &str = "secrets";
const STUCK: &str = "stuck";
const COMPACTED: &str = "specs";
const LOST: [&str; 3] = [DELETED, STUCK, COMPACTED];

const NAMESPACES: &str = "/api/v1/namespaces";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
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

pub(super) fn undelete(server: &Path, program: &Path, dir: &Path) -> Result<()> {
    let begun = Instant::now();
    let files = tempfile::tempdir_in(dir)?;
    let bucket = files.path().join("bucket");
    workspace::create_dir(&bucket)?;
    let backup = format!("file://{}", bucket.display());
    let flags = ["--backup-recipient=none", "--backup-url", &backup];
    Cluster::new(&[server], &flags)?.run(|cluster| {
        let url = &cluster.members[0].client_url;
        let api = ApiServer::start(program, dir, &[format!("--etcd-servers={url}")])?;
        let controllers = api.start_controllers(program, dir, &[])?;
        let kubernetes = Kubernetes(block_on(api.connect())?);
        let before = kubernetes.fill()?;
        kubernetes.delete_namespaces(&Client::lazy(url)?)?;

        let operator = Operator {
            server,
            url,
            dir: files.path(),
        };
        let refusal = error_of(operator.undelete(DELETED))?;
        ensure!(refusal.contains("is being renewed"), refusal);
        drop(controllers);
        operator.restore_all(&backup)?;
        expect(&kubernetes.objects()?, &before, "after the restore")?;

        // Without an election, the new process does not wait for the old lease to expire.
        let _controllers = api.start_controllers(program, dir, &["--leader-elect=false"])?;
        kubernetes.await_garbage_collection()?;
        expect(&kubernetes.objects()?, &before, "after garbage collection")?;
        kubernetes.scale_up(&before)?;
        let others = kubernetes.list(&collection("secrets", "default")?)?;
        ensure!(others.is_empty(), "another namespace was restored too");
        println!(
            "a deleted, a stuck and a compacted namespace are back with all {} objects after {:.0?}",
            before.len(),
            begun.elapsed()
        );
        Ok(())
    })
}

fn expect(found: &Objects, expected: &Objects, when: &str) -> Result<()> {
    let only_in = |one: &Objects, other: &Objects| -> Vec<String> {
        let differing = one
            .iter()
            .filter(|(path, uid)| other.get(*path) != Some(*uid));
        differing.map(|(path, _)| path.clone()).collect()
    };
    ensure!(
        found == expected,
        "{when}, {:?} are lost and {:?} are unexpected",
        only_in(expected, found),
        only_in(found, expected)
    );
    Ok(())
}

fn error_of(mut command: Command) -> Result<String> {
    let output = command.output()?;
    ensure!(!output.status.success(), "{command:?} did not fail");
    Ok(String::from_utf8(output.stderr)?)
}

/// Runs the commands of the manual.
struct Operator<'a> {
    server: &'a Path,
    url: &'a str,
    dir: &'a Path,
}

impl Operator<'_> {
    fn undelete(&self, namespace: &str) -> Command {
        let mut tool = workspace::program(self.server);
        tool.args(["etcdctl", "--endpoints", self.url, "undelete"]);
        tool.args(["--kubernetes-namespace", namespace, "--yes"]);
        tool
    }

    fn pasted(&self, line: &str) -> Command {
        let mut shell = workspace::command("sh -c");
        shell.arg(line).current_dir(self.dir);
        shell
    }

    /// Restores the namespaces concurrently, because each command first waits for the leader lease to expire.
    fn restore_all(&self, backup: &str) -> Result<()> {
        let commands = [
            self.undelete(DELETED),
            self.undelete(STUCK),
            self.export(backup)?,
        ];
        thread::scope(|scope| {
            let runs = commands.map(|mut it| scope.spawn(move || workspace::output_of(&mut it)));
            for run in runs {
                print!("{}", run.join().map_err(|_| anyhow!("a thread panicked"))??);
            }
            Ok(())
        })
    }

    /// Follows the advice in the error for the compacted namespace, and returns its last command.
    fn export(&self, backup: &str) -> Result<Command> {
        let error = error_of(self.undelete(COMPACTED))?;
        let printed: Vec<_> = error.lines().filter(|it| it.starts_with("  ")).collect();
        let [log, export, undelete] = printed[..] else {
            bail!("expected three commands in: {error}");
        };
        let line = eventually(DEADLINE, || {
            let listed = workspace::output_of(self.pasted(log).env("URL", backup))?;
            let last = listed.lines().last().map(str::to_owned);
            last.context("the backup does not have the deletion")
        })?;
        let words: Vec<_> = line.split_whitespace().collect();
        let [_, "history", history, "index", index, ..] = words[..] else {
            bail!("unexpected line in the backup's log: {line}");
        };
        let variables = [("URL", backup), ("HISTORY", history), ("INDEX", index)];
        workspace::output_of(self.pasted(export).envs(variables))?;
        Ok(self.pasted(&format!("{undelete} --yes")))
    }
}

fn collection(resource: &str, namespace: &str) -> Result<String> {
    let known = RESOURCES.iter().find(|(name, ..)| *name == resource);
    let (_, api, _) = known.with_context(|| format!("unknown resource {resource}"))?;
    Ok(format!("/{api}/namespaces/{namespace}/{resource}"))
}

struct Kubernetes(Connection);

impl Kubernetes {
    /// Creates the namespaces, waits for the controllers to create the dependent objects, and returns all objects.
    fn fill(&self) -> Result<Objects> {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let spec = json!({
            "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        });
        let definition = json!({"metadata": {"name": "widgets.example.com"}, "spec": spec});
        self.create(DEFINITIONS, &definition)?;
        self.create(&collection("secrets", "default")?, &named("unwanted"))?;
        for namespace in LOST {
            self.fill_namespace(namespace)?;
        }
        eventually(DEADLINE, || {
            for namespace in LOST {
                for (resource, _, count) in RESOURCES {
                    let found = self.list(&collection(resource, namespace)?)?.len();
                    ensure!(found == count, "{namespace} has {found} {resource}");
                }
                let claims = self.list(&collection("persistentvolumeclaims", namespace)?)?;
                let has_owner = |claim: &Value| claim["ownerReferences"].is_array();
                ensure!(claims.iter().all(has_owner), "a claim has no owner");
            }
            self.objects()
        })
    }

    fn fill_namespace(&self, namespace: &str) -> Result<()> {
        self.create(NAMESPACES, &named(namespace))?;
        // No controller removes this finalizer.
        let finalizers = (namespace == STUCK).then_some(["example.com/operator"]);
        let metadata = json!({"name": "blue", "finalizers": finalizers});
        let widget =
            json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata});
        // The API server serves a new definition only after a moment.
        let widgets = collection("widgets", namespace)?;
        let widget = eventually(DEADLINE, || self.create(&widgets, &widget))?;
        let secrets = collection("secrets", namespace)?;
        self.create(&secrets, &owned("blue", &widget["metadata"]["uid"]))?;
        self.create(&secrets, &named("unwanted"))?;
        block_on(self.0.delete(&format!("{secrets}/unwanted")))?;

        let workload = |name: &str| {
            let containers = json!([{"name": name, "image": "example.com/app"}]);
            let pod =
                json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": containers}});
            json!({"replicas": 2, "selector": {"matchLabels": {"app": name}}, "template": pod})
        };
        let mut set = workload("db");
        // There is no kubelet, so no pod ever becomes ready.
        set["podManagementPolicy"] = json!("Parallel");
        // This makes the StatefulSet the owner of its claims, so the garbage collector can delete them.
        set["persistentVolumeClaimRetentionPolicy"] = json!({"whenDeleted": "Delete"});
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        set["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);
        let service = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
        for (resource, name, spec) in [
            ("statefulsets", "db", set),
            ("deployments", "web", workload("web")),
            ("services", "web", service),
        ] {
            let object = json!({"metadata": {"name": name}, "spec": spec});
            self.create(&collection(resource, namespace)?, &object)?;
        }
        Ok(())
    }

    fn delete_namespaces(&self, etcd: &Client) -> Result<()> {
        block_on(self.0.delete(&format!("{NAMESPACES}/{COMPACTED}")))?;
        self.await_removal(NAMESPACES, COMPACTED)?;
        let header = block_on(etcd.call(request::put("after the deletion", "")))?.header;
        block_on(etcd.call(request::compaction(header.unwrap_or_default().revision)))?;

        for namespace in [DELETED, STUCK] {
            block_on(self.0.delete(&format!("{NAMESPACES}/{namespace}")))?;
        }
        let unwanted = format!("{}/unwanted", collection("secrets", "default")?);
        block_on(self.0.delete(&unwanted))?;
        self.await_removal(NAMESPACES, DELETED)?;
        eventually(DEADLINE, || {
            expect(&self.objects()?, &Objects::new(), "after the deletion")
        })?;
        let held = self.list(&collection("widgets", STUCK)?)?;
        ensure!(held.len() == 1, "the finalizer did not hold its object");
        Ok(())
    }

    /// Waits until the controllers have removed garbage that is newer than every restored object. The garbage collector
    /// has then examined those objects, and the namespace controller has had the time to empty a whole namespace.
    fn await_garbage_collection(&self) -> Result<()> {
        self.create(NAMESPACES, &named("garbage"))?;
        block_on(self.0.delete(&format!("{NAMESPACES}/garbage")))?;
        self.await_removal(NAMESPACES, "garbage")?;
        for namespace in LOST {
            let secrets = collection("secrets", namespace)?;
            self.create(&secrets, &owned("orphan", &json!("no-such-uid")))?;
            self.await_removal(&secrets, "orphan")?;
        }
        Ok(())
    }

    /// Checks that the controllers have adopted the old objects: each StatefulSet must add only one pod and one claim.
    fn scale_up(&self, before: &Objects) -> Result<()> {
        for namespace in LOST {
            let path = format!("{}/db/scale", collection("statefulsets", namespace)?);
            let scale = json!({"metadata": {"name": "db", "namespace": namespace}, "spec": {"replicas": 3}});
            block_on(self.0.send(Method::PUT, &path, &scale))?;
        }
        let after = eventually(DEADLINE, || {
            let mut objects = self.objects()?;
            let all = objects.len();
            objects.retain(|path, _| !path.ends_with("db-2"));
            ensure!(all - objects.len() == 2 * LOST.len(), "no third replica");
            Ok(objects)
        })?;
        expect(&after, before, "after scaling up")
    }

    fn await_removal(&self, collection: &str, name: &str) -> Result<()> {
        eventually(DEADLINE, || {
            let exists = self.list(collection)?.iter().any(|it| it["name"] == name);
            ensure!(!exists, "{collection}/{name} still exists");
            Ok(())
        })
    }

    /// The lost namespaces and their objects.
    fn objects(&self) -> Result<Objects> {
        let mut objects = Objects::new();
        let mut add = |collection: &str, metadata: &Value| {
            if metadata["deletionTimestamp"].is_null() {
                let name = metadata["name"].as_str().unwrap_or_default();
                objects.insert(format!("{collection}/{name}"), metadata["uid"].clone());
            }
        };
        for metadata in self.list(NAMESPACES)? {
            if LOST.iter().any(|name| metadata["name"] == *name) {
                add(NAMESPACES, &metadata);
            }
        }
        for namespace in LOST {
            for (resource, ..) in RESOURCES {
                let path = collection(resource, namespace)?;
                self.list(&path)?.iter().for_each(|it| add(&path, it));
            }
        }
        Ok(objects)
    }

    /// The metadata of each object in a collection.
    fn list(&self, path: &str) -> Result<Vec<Value>> {
        let list: Value = serde_json::from_str(&block_on(self.0.text(path))?)?;
        let items = list["items"].as_array();
        let items = items.with_context(|| format!("{path} is not a list: {list}"))?;
        Ok(items.iter().map(|it| it["metadata"].clone()).collect())
    }

    fn create(&self, path: &str, object: &Value) -> Result<Value> {
        block_on(self.0.send(Method::POST, path, object))
    }
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

/// An object whose owner is the widget with this UID.
fn owned(name: &str, uid: &Value) -> Value {
    let owner =
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "blue", "uid": uid});
    json!({"metadata": {"name": name, "ownerReferences": [owner]}})
}

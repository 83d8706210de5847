//! Runs a real Kubernetes API server.

mod connection;

use std::{
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use rcgen::KeyPair;
use serde_json::{Value, json};
use testkit::request;

pub use self::connection::Connection;
use crate::{
    client::{Client, block_on},
    cluster::{Cluster, free_ports},
    process::{Process, eventually},
    workspace,
};

/// Timeout for the API server to start.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const TOKEN: &str = "soak";

/// The objects that a real API server stores: its built-in ones, and some deployments. They exceed one snapshot block,
/// so they can be repeated without inflating the snapshot's compression ratio.
pub fn objects(server: &Path) -> Result<Vec<Bytes>> {
    const DEPLOYMENTS: usize = 200;
    let binary = obtain()?;
    let dir = workspace::target_subdir("kubernetes/run")?;
    Cluster::new(&[server], &[])?.run(|cluster| {
        let url = &cluster.members[0].client_url;
        let flags = [
            format!("--etcd-servers={url}"),
            "--authorization-mode=RBAC".into(),
        ];
        let api = ApiServer::start(&binary, &dir, &flags)?;
        for number in 0..DEPLOYMENTS {
            let name = format!("app-{number}");
            let digest = rand::random::<u128>();
            let container = json!({
                "name": name, "image": format!("example.com/{name}:{digest:x}"), "ports": [{"containerPort": 8000 + number}],
                "env": [{"name": "TOKEN", "value": format!("{:x}", rand::random::<u128>())}],
            });
            let pod = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}});
            let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": pod});
            let object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec});
            api.send_request("POST", "/apis/apps/v1/namespaces/default/deployments", &object)?;
        }
        let range_request = request::range("/registry/", "/registry0");
        let kvs = block_on(Client::lazy(url)?.call(range_request))?.kvs;
        Ok(kvs.into_iter().map(|kv| kv.value).collect())
    })
}

/// `kube-apiserver` from conda-forge.
pub fn obtain() -> Result<PathBuf> {
    workspace::conda_binary("kubernetes-server", "kube-apiserver").context("no kube-apiserver")
}

pub struct ApiServer {
    _process: Process,
    url: String,
    body_file: PathBuf,
}

impl ApiServer {
    pub fn start(binary: &Path, dir: &Path, flags: &[String]) -> Result<ApiServer> {
        let port = free_ports(1)?[0];
        let file = |name| dir.join(name).display().to_string();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        workspace::write(&dir.join("accounts.key"), key.serialize_pem())?;
        workspace::write(&dir.join("accounts.pub"), key.public_key_pem())?;
        workspace::write(
            &dir.join("tokens"),
            format!("{TOKEN},admin,1,system:masters\n"),
        )?;
        let log = File::create(file("log")).context("no log")?;
        let mut command = workspace::new_command(binary);
        command.args(flags).stderr(log).args([
            format!("--secure-port={port}"),
            format!("--cert-dir={}", file("certificates")),
            format!("--token-auth-file={}", file("tokens")),
            format!("--service-account-key-file={}", file("accounts.pub")),
            format!(
                "--service-account-signing-key-file={}",
                file("accounts.key")
            ),
        ]);
        command.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-account-issuer=soak",
            "--service-cluster-ip-range=10.0.0.0/24",
        ]);
        let server = ApiServer {
            _process: Process::start(&mut command)?,
            url: format!("https://127.0.0.1:{port}"),
            body_file: dir.join("body.json"),
        };
        let mut livez = workspace::command("curl -sSkf -m 20 --oauth2-bearer");
        livez.args([TOKEN, &format!("{}/livez", server.url)]);
        eventually(START_TIMEOUT, || {
            // `/livez` fails until the post-start hooks have run. The API server exits if a fault interrupts their writes.
            workspace::output_of(&mut livez)?;
            server.send_config_map("POST", "", "first")
        })
        .map_err(|error| {
            anyhow!(
                "the API server does not start: {error:#}; see {}",
                file("log")
            )
        })?;
        Ok(server)
    }

    /// Starts the `kube-controller-manager` that is in the same directory as the API server's binary.
    pub fn start_controllers(&self, binary: &Path, dir: &Path, flags: &[&str]) -> Result<Process> {
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "soak",
            "clusters": [{"name": "soak", "cluster": {"server": self.url, "insecure-skip-tls-verify": true}}],
            "users": [{"name": "soak", "user": {"token": TOKEN}}],
            "contexts": [{"name": "soak", "context": {"cluster": "soak", "user": "soak"}}],
        });
        let file = dir.join("kubeconfig");
        workspace::write(&file, config.to_string())?;
        let log = File::create(dir.join("controllers.log")).context("no log")?;
        let mut command = workspace::new_command(binary.with_file_name("kube-controller-manager"));
        command.arg("--kubeconfig").arg(file).stderr(log);
        // It creates this directory, by default under `/usr`.
        command
            .arg("--flex-volume-plugin-dir")
            .arg(dir.join("plugins"));
        // The default of 20 requests per second slows down the deletion of a namespace.
        command.args(["--secure-port=0", "--kube-api-qps=200"]);
        Process::start(command.args(flags))
    }

    /// Opens a connection for many requests.
    pub async fn connect(&self) -> Result<Connection> {
        Connection::open(&self.url).await
    }

    /// Replaces the value in the `soak` ConfigMap.
    pub fn update(&self, value: &str) -> Result<()> {
        self.send_config_map("PUT", "/soak", value)
    }

    fn send_config_map(&self, method: &str, path: &str, value: &str) -> Result<()> {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "soak"}, "data": {"value": value}});
        let path = format!("/api/v1/namespaces/default/configmaps{path}");
        self.send_request(method, &path, &object)
    }

    fn send_request(&self, method: &str, path: &str, object: &Value) -> Result<()> {
        workspace::write(&self.body_file, object.to_string())?;
        let mut curl = workspace::command("curl -sSk -m 20 -H content-type:application/json -X");
        curl.args([
            method,
            "--oauth2-bearer",
            TOKEN,
            &format!("{}{path}", self.url),
        ]);
        let response = workspace::output_of(curl.arg(format!("-d@{}", self.body_file.display())))?;
        ensure!(response.contains("\"resourceVersion\""), response);
        Ok(())
    }
}

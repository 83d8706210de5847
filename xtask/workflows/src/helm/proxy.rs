//! The route from this machine to a release's Service: `kubectl port-forward` to a pod that runs `grpc-proxy`.
//!
//! Forwarding to the Service itself would pick one member and break when it restarts. The proxy's pod is never
//! restarted, and reaches the members through DNS and the Service, as an application does.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};

use super::{credentials::Credentials, namespace::Namespace, pods::Pod};
use crate::{background::BackgroundProcess, client::Client};

const PORT: u16 = 23790;
/// Timeout for one request. It exceeds the pause that an upgrade may cause, so a retry cannot hide a stalled write.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to a Service. Dropping it stops the port forwarding.
pub struct Proxy {
    pub client: Client,
    _forwarding: BackgroundProcess,
}

impl Proxy {
    /// Starts the pod `SERVICE-proxy`, and connects to it.
    pub fn start(
        namespace: &Namespace,
        service: &str,
        image: &str,
        credentials: Option<&Credentials>,
    ) -> Result<Proxy> {
        namespace.create_object(&manifest(service, image, credentials))?;
        let pod = format!("pod/{service}-proxy");
        namespace.wait(service, || {
            let ready = Pod::parse(&namespace.get(&pod)?).ready_since;
            ready.map_err(|reason| anyhow!("{pod} {reason}"))
        })?;
        let port_forward_args = format!("port-forward {pod} --address=127.0.0.1 :{PORT}");
        let mut forwarding =
            BackgroundProcess::start(&mut namespace.kubectl_command(&port_forward_args))?;
        let line = forwarding
            .read_line()
            .context("check that the cluster allows `kubectl port-forward`")?;
        let address = line.split(' ').find(|word| word.starts_with("127.0.0.1:"));
        let address = address
            .with_context(|| format!("`kubectl {port_forward_args}` printed no address: {line}"))?;
        Ok(Proxy {
            client: Client::with_timeout(address, REQUEST_TIMEOUT)?,
            _forwarding: forwarding,
        })
    }
}

fn manifest(service: &str, image: &str, credentials: Option<&Credentials>) -> Value {
    let mut command = format!("etcd grpc-proxy start --listen-addr=0.0.0.0:{PORT}");
    let mut volumes = Vec::new();
    let mut mounts = Vec::new();
    if let Some(credentials) = credentials {
        command += &format!(" --endpoints=https://{service}:2379");
        command += " --cacert=/tls/ca.crt --cert=/tls/tls.crt --key=/tls/tls.key";
        volumes.push(json!({"name": "tls", "secret": {"secretName": credentials.client_secret}}));
        mounts.push(json!({"name": "tls", "mountPath": "/tls"}));
    } else {
        command += &format!(" --endpoints=http://{service}:2379");
    }
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": format!("{service}-proxy")},
        "spec": {
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsNonRoot": true, "runAsUser": 1001, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": volumes,
            "containers": [{
                "name": "proxy",
                "image": image,
                "imagePullPolicy": "IfNotPresent",
                "command": command.split(' ').collect::<Vec<_>>(),
                "readinessProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 2},
                // Without a request, a busy node would starve the proxy, which would look like a pause.
                "resources": {"requests": {"cpu": "20m"}},
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
                "volumeMounts": mounts,
            }],
        },
    })
}

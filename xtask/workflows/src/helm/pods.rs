//! The state of pods as Kubernetes reports it, for checks and for the report of a failure.

use anyhow::Result;
use serde_json::Value;

use super::namespace::Namespace;

/// Number of log lines per container, and of events, in the report of a failure.
const TAIL_LINES: usize = 40;

/// A pod's status. Two observations are equal only if the pod did not restart or change readiness between them.
#[derive(Debug, PartialEq)]
pub struct Pod {
    pub name: String,
    pub uid: String,
    pub restarts: u64,
    /// When the pod last became ready, or why it is not ready.
    pub ready_since: Result<String, String>,
}

impl Pod {
    pub fn parse(pod: &Value) -> Pod {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let container = &pod["status"]["containerStatuses"][0];
        let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        let ready = conditions
            .find(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        let ready_since = if !pod["metadata"]["deletionTimestamp"].is_null() {
            Err("is terminating".into())
        } else if let Some(ready) = ready {
            Ok(text(&ready["lastTransitionTime"]))
        } else if pod["spec"]["nodeName"].is_null() {
            Err("is not scheduled (it needs a node with capacity, and a volume of the default StorageClass)".into())
        } else {
            Err(match container["state"]["waiting"]["reason"].as_str() {
                Some("ErrImagePull" | "ImagePullBackOff") => {
                    "cannot pull its image (load it into the nodes, for example with `kind load image-archive`)".into()
                }
                Some(reason) => format!("is in the state {reason}"),
                None => "is not ready".into(),
            })
        };
        Pod {
            name: text(&pod["metadata"]["name"]),
            uid: text(&pod["metadata"]["uid"]),
            restarts: container["restartCount"].as_u64().unwrap_or_default(),
            ready_since,
        }
    }
}

/// Lists the pods that these arguments of `kubectl get pods` select, sorted by name.
pub fn list(namespace: &Namespace, selector: &str) -> Result<Vec<Pod>> {
    let list = namespace.get(&format!("pods {selector}"))?;
    let items = list["items"].as_array().into_iter().flatten();
    let mut pods: Vec<Pod> = items.map(Pod::parse).collect();
    pods.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(pods)
}

/// Returns the state, warning events and logs of the pods whose names start with `prefix`.
pub fn diagnostics(namespace: &Namespace, prefix: &str) -> String {
    let section = |args: &str, filter: &str| match namespace.kubectl(args) {
        Ok(output) => {
            let lines: Vec<&str> = output
                .lines()
                .filter(|line| line.contains(filter))
                .collect();
            let tail = &lines[lines.len().saturating_sub(TAIL_LINES)..];
            format!("--- kubectl {args}\n{}\n", tail.join("\n"))
        }
        Err(error) => format!("--- {error:#}\n"),
    };
    let mut report = section("get statefulsets,pods,pvc --output=wide", prefix);
    report += &section("events --types=Warning", prefix);
    let pods = list(namespace, "").unwrap_or_default();
    for pod in pods.iter().filter(|pod| pod.name.starts_with(prefix)) {
        let logs = format!("logs {} --tail={TAIL_LINES}", pod.name);
        if pod.restarts > 0 {
            report += &section(&format!("{logs} --previous"), "");
        }
        report += &section(&logs, "");
    }
    report
}

//! Prometheus and `promtool` from Debian's package, with node-bin's rules and those of etcd's mixin.

use std::{
    collections::BTreeSet,
    fs::File,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, free_ports},
    debian, go_etcd, http_client,
    process::{Process, eventually},
    workspace,
};

/// The directory with the alerts, their tests and the dashboard.
pub const MONITORING_DIR: &str = "node-bin/dist/monitoring";
/// The Go module whose release of etcd has the mixin.
const MIXIN_MODULE: &str = "etcd-3.7.3";
/// Durations in the rules, and their shorter replacements for a run that scrapes every second. The other thresholds are
/// unchanged.
const SHORTENED_DURATIONS: [(&str, &str); 13] = [
    ("[5m]", "[10s]"),
    ("[10m]", "[20s]"),
    ("[15m]", "[15s]"),
    ("[15m:1m]", "[20s:1s]"),
    ("[4h], 4*60*60", "[20s], 60"),
    ("[26h]", "[20s]"),
    ("> 93600", "> 20"),
    ("offset 26h", "offset 20s"),
    ("> 900", "> 20"),
    ("> 600", "> 20"),
    ("offset 10m", "offset 20s"),
    ("offset 1m", "offset 2s"),
    ("[120s]", "[4s]"),
];
/// The `for` durations, which are shortened too.
const FOR_DURATIONS: [&str; 7] = ["1m", "3m", "5m", "10m", "15m", "20m", "1h"];
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The Prometheus binaries and the rule files.
pub struct Installation {
    bin_dir: PathBuf,
    rules: [PathBuf; 2],
}

impl Installation {
    /// Fetches the binaries, and writes the rule files.
    pub fn obtain() -> Result<Installation> {
        let dir = workspace::target_subdir("monitoring")?;
        let bin_dir = debian::prometheus_bin_dir()?;
        let module = workspace::output_of(&mut go_etcd::go_command(
            MIXIN_MODULE,
            "mod download -json go.etcd.io/etcd/v3",
        )?)?;
        let module: Value = serde_json::from_str(&module).unwrap_or_default();
        let mixin = Path::new(
            module["Dir"]
                .as_str()
                .context("Go does not say where etcd's module is")?,
        );
        let mut jsonnet = workspace::new_command(bin_dir.join("jsonnet"));
        jsonnet.arg("-J").arg(mixin.join("contrib/mixin")).arg("-e");
        jsonnet.arg(
            "((import 'alerts/alerts.libsonnet') + (import 'config.libsonnet')).prometheusAlerts",
        );
        let node_bin_rules =
            workspace::read(&workspace::root().join(MONITORING_DIR).join("alerts.yaml"))?;
        // JSON is YAML.
        let rules = [dir.join("ours.yaml"), dir.join("etcd.yaml")];
        for (path, text) in rules
            .iter()
            .zip([node_bin_rules, workspace::output_of(&mut jsonnet)?])
        {
            let text = SHORTENED_DURATIONS
                .iter()
                .fold(text, |text, (long, short)| text.replace(long, short));
            let for_clauses = FOR_DURATIONS.iter().flat_map(|duration| {
                [
                    format!("for: {duration}"),
                    format!("\"for\": \"{duration}\""),
                ]
            });
            let shorten = |text: String, clause: String| {
                text.replace(
                    &clause,
                    if clause.ends_with('"') {
                        "\"for\": \"2s\""
                    } else {
                        "for: 2s"
                    },
                )
            };
            workspace::write(path, for_clauses.fold(text, shorten))?;
        }
        Ok(Installation { bin_dir, rules })
    }

    /// The names of all alerts.
    pub fn alerts(&self) -> Result<BTreeSet<String>> {
        let text = workspace::read(&self.rules[0])? + &workspace::read(&self.rules[1])?;
        let names = text.lines().filter_map(|line| {
            let line = line.trim();
            line.strip_prefix("- alert: ")
                .or(line.strip_prefix("\"alert\": "))
        });
        Ok(names
            .map(|name| name.trim_matches(['"', ',']).into())
            .collect())
    }

    /// Checks the shipped rules with `promtool`, and runs their tests.
    pub fn check_rules(&self) -> Result<()> {
        for args in [
            ["check", "rules", "alerts.yaml"],
            ["test", "rules", "alerts-test.yaml"],
        ] {
            let mut promtool = workspace::new_command(self.bin_dir.join("promtool"));
            workspace::run(
                promtool
                    .args(args)
                    .current_dir(workspace::root().join(MONITORING_DIR)),
            )?;
        }
        Ok(())
    }

    /// Checks a member's `/metrics` output with `promtool`. Only etcd's own metric names may violate its style rules.
    pub fn check_metrics(&self, member_url: &str) -> Result<()> {
        let path = workspace::target_subdir("monitoring")?.join("metrics.txt");
        workspace::write(&path, http_client::get(&format!("{member_url}/metrics"))?)?;
        let error_context = "cannot run promtool";
        let mut promtool = workspace::new_command(self.bin_dir.join("promtool"));
        promtool
            .args(["check", "metrics"])
            .stdin(File::open(path).context(error_context)?);
        let output = promtool.output().context(error_context)?;
        let warnings =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let is_node_bin_metric = |line: &&str| {
            !line.is_empty()
                && !["etcd_", "grpc_", "os_", "process_"]
                    .iter()
                    .any(|prefix| line.starts_with(prefix))
        };
        let node_bin_warnings: Vec<_> = warnings.lines().filter(is_node_bin_metric).collect();
        match output.status.code() {
            Some(0 | 3) if node_bin_warnings.is_empty() => Ok(()),
            _ => bail!(
                "promtool refuses our metrics, with {}: {node_bin_warnings:#?}",
                output.status
            ),
        }
    }

    /// Starts a Prometheus that scrapes the members every second. Its files are stored next to the members' logs.
    pub fn start(&self, cluster: &Cluster) -> Result<Prometheus> {
        let dir = cluster.members[0].log_path.with_file_name("prometheus");
        let targets: Vec<_> = cluster
            .endpoints()
            .iter()
            .map(|url| url.replace("http://", ""))
            .collect();
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": self.rules,
            "scrape_configs": [{ "job_name": "etcd", "static_configs": [{ "targets": targets }] }],
        });
        workspace::write(&dir.with_extension("yaml"), config.to_string())?;
        let log = workspace::create(&dir.with_extension("log"))?;
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let mut command = workspace::new_command(self.bin_dir.join("prometheus"));
        command.arg("--config.file").arg(dir.with_extension("yaml"));
        command
            .arg("--storage.tsdb.path")
            .arg(&dir)
            .args(["--web.listen-address", &address]);
        let prometheus = Prometheus {
            _process: Process::start(command.stdout(Stdio::null()).stderr(log))?,
            address,
        };
        eventually(START_TIMEOUT, || match prometheus.query("up == 1")?.len() {
            count if count == targets.len() => Ok(()),
            count => bail!("Prometheus scrapes {count} members"),
        })?;
        Ok(prometheus)
    }
}

/// A running Prometheus, which is stopped when dropped.
pub struct Prometheus {
    _process: Process,
    address: String,
}

impl Prometheus {
    /// The series that a query returns now.
    pub fn query(&self, query: &str) -> Result<Vec<Value>> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let response = http_client::get(&format!(
            "http://{}/api/v1/query?query={encoded}",
            self.address
        ))?;
        let json: Value = serde_json::from_str(&response).unwrap_or_default();
        json["data"]["result"]
            .as_array()
            .cloned()
            .with_context(|| format!("{query}: {response}"))
    }

    /// The names of the alerts that fire.
    pub fn firing(&self) -> Result<BTreeSet<String>> {
        let series = self.query("ALERTS{alertstate=\"firing\"}")?;
        let names = series
            .iter()
            .filter_map(|alert| alert["metric"]["alertname"].as_str());
        Ok(names.map(Into::into).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "\
# The rules from alerts.yaml, packaged for the Prometheus Operator: `kubectl apply -n monitoring -f prometheus-rule.yaml`.
# kube-prometheus-stack loads only rules whose `release` label matches the name of its Helm release.
# Generated by `UPDATE_PAGE=1 cargo xtask test workflows prometheus_rule`.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: etcd-layers
  labels:
    release: kube-prometheus-stack
spec:
";

    #[test]
    fn the_prometheus_rule_matches_alerts_yaml() {
        let dir = workspace::root().join(MONITORING_DIR);
        let alerts = workspace::read(&dir.join("alerts.yaml")).unwrap();
        let lines = alerts
            .lines()
            .filter(|line| !line.is_empty() && !line.trim().starts_with('#'));
        let expected = lines.fold(HEADER.to_owned(), |text, line| text + "  " + line + "\n");
        let path = dir.join("prometheus-rule.yaml");
        if std::env::var_os("UPDATE_PAGE").is_some() {
            workspace::write(&path, &expected).unwrap();
        }
        assert!(
            workspace::read(&path).unwrap() == expected,
            "run it with UPDATE_PAGE=1"
        );
    }
}

//! Prometheus and `promtool` from Debian's package, with our rules and those of etcd's mixin.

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

/// The alerts, their tests and the dashboard.
pub const FILES: &str = "node-bin/dist/monitoring";
/// The Go module whose release of etcd has the mixin.
const MIXIN_MODULE: &str = "etcd-3.7.3";
/// Times in the rules, and what a run with a scrape every second uses for them. The limits stay.
const SHORTER: [(&str, &str); 13] = [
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
/// The same for the times after `for`.
const WAITS: [&str; 7] = ["1m", "3m", "5m", "10m", "15m", "20m", "1h"];
const START_DEADLINE: Duration = Duration::from_secs(60);

/// The programs and the files of rules.
pub struct Installation {
    programs: PathBuf,
    rules: [PathBuf; 2],
}

impl Installation {
    /// Gets the programs, and writes the rules.
    pub fn obtain() -> Result<Installation> {
        let dir = workspace::folder("monitoring")?;
        let programs = debian::prometheus()?;
        let module = workspace::output_of(&mut go_etcd::go(
            MIXIN_MODULE,
            "mod download -json go.etcd.io/etcd/v3",
        )?)?;
        let module: Value = serde_json::from_str(&module).unwrap_or_default();
        let mixin = Path::new(
            module["Dir"]
                .as_str()
                .context("Go does not say where etcd's module is")?,
        );
        let mut jsonnet = workspace::program(programs.join("jsonnet"));
        jsonnet.arg("-J").arg(mixin.join("contrib/mixin")).arg("-e");
        jsonnet.arg(
            "((import 'alerts/alerts.libsonnet') + (import 'config.libsonnet')).prometheusAlerts",
        );
        let ours = workspace::read(&workspace::root().join(FILES).join("alerts.yaml"))?;
        // JSON is YAML.
        let rules = [dir.join("ours.yaml"), dir.join("etcd.yaml")];
        for (path, text) in rules
            .iter()
            .zip([ours, workspace::output_of(&mut jsonnet)?])
        {
            let text = SHORTER
                .iter()
                .fold(text, |text, (long, short)| text.replace(long, short));
            let waits = WAITS
                .iter()
                .flat_map(|wait| [format!("for: {wait}"), format!("\"for\": \"{wait}\"")]);
            let shorten = |text: String, wait: String| {
                text.replace(
                    &wait,
                    if wait.ends_with('"') {
                        "\"for\": \"2s\""
                    } else {
                        "for: 2s"
                    },
                )
            };
            workspace::write(path, waits.fold(text, shorten))?;
        }
        Ok(Installation { programs, rules })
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

    /// Lets `promtool` check the rules as they are shipped, and run their tests.
    pub fn check_rules(&self) -> Result<()> {
        for words in [
            ["check", "rules", "alerts.yaml"],
            ["test", "rules", "alerts-test.yaml"],
        ] {
            let mut promtool = workspace::program(self.programs.join("promtool"));
            workspace::run(
                promtool
                    .args(words)
                    .current_dir(workspace::root().join(FILES)),
            )?;
        }
        Ok(())
    }

    /// Lets `promtool` check a member's text. Only etcd's own names may break its rules of style.
    pub fn check_text(&self, member_url: &str) -> Result<()> {
        let path = workspace::folder("monitoring")?.join("metrics.txt");
        workspace::write(&path, http_client::get(&format!("{member_url}/metrics"))?)?;
        let failed = "cannot run promtool";
        let mut promtool = workspace::program(self.programs.join("promtool"));
        promtool
            .args(["check", "metrics"])
            .stdin(File::open(path).context(failed)?);
        let output = promtool.output().context(failed)?;
        let remarks =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let is_ours = |line: &&str| {
            !line.is_empty()
                && !["etcd_", "grpc_", "os_", "process_"]
                    .iter()
                    .any(|begin| line.starts_with(begin))
        };
        let ours: Vec<_> = remarks.lines().filter(is_ours).collect();
        match output.status.code() {
            Some(0 | 3) if ours.is_empty() => Ok(()),
            _ => bail!(
                "promtool refuses our metrics, with {}: {ours:#?}",
                output.status
            ),
        }
    }

    /// Starts a Prometheus that scrapes the members every second. Its files are beside theirs.
    pub fn start(&self, cluster: &Cluster) -> Result<Prometheus> {
        let dir = cluster.members[0].log.with_file_name("prometheus");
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
        let mut command = workspace::program(self.programs.join("prometheus"));
        command.arg("--config.file").arg(dir.with_extension("yaml"));
        command
            .arg("--storage.tsdb.path")
            .arg(&dir)
            .args(["--web.listen-address", &address]);
        let prometheus = Prometheus {
            _process: Process::start(command.stdout(Stdio::null()).stderr(log))?,
            address,
        };
        eventually(START_DEADLINE, || {
            match prometheus.query("up == 1")?.len() {
                count if count == targets.len() => Ok(()),
                count => bail!("Prometheus scrapes {count} members"),
            }
        })?;
        Ok(prometheus)
    }
}

/// A running Prometheus. Dropping it ends it.
pub struct Prometheus {
    _process: Process,
    address: String,
}

impl Prometheus {
    /// The series that a query returns now.
    pub fn query(&self, query: &str) -> Result<Vec<Value>> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let answer = http_client::get(&format!(
            "http://{}/api/v1/query?query={encoded}",
            self.address
        ))?;
        let json: Value = serde_json::from_str(&answer).unwrap_or_default();
        json["data"]["result"]
            .as_array()
            .cloned()
            .with_context(|| format!("{query}: {answer}"))
    }

    /// The names of the alerts that fire.
    pub fn firing(&self) -> Result<BTreeSet<String>> {
        let series = self.query("ALERTS{alertstate=\"firing\"}")?;
        let names = series
            .iter()
            .filter_map(|one| one["metric"]["alertname"].as_str());
        Ok(names.map(Into::into).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "\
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
    fn the_prometheus_rule_has_the_alerts() {
        let dir = workspace::root().join(FILES);
        let alerts = workspace::read(&dir.join("alerts.yaml")).unwrap();
        let lines = alerts
            .lines()
            .filter(|line| !line.is_empty() && !line.trim().starts_with('#'));
        let expected = lines.fold(HEAD.to_owned(), |text, line| text + "  " + line + "\n");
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

//! `cargo xtask helm --lint`: the checks of the chart that need no cluster.

use std::{fs, os::unix::fs::symlink, path::Path};

use anyhow::{Context, Result, bail, ensure};

use super::namespace;
use crate::{
    dist::{Archiver, chart},
    workspace,
};

/// Values that enable every optional object and field.
const ALL_FEATURES: &str = include_str!("all-features.yaml");
/// The kinds of objects that the default values produce. A Job or a Role has no place in the chart.
const DEFAULT_KINDS: &str =
    "ConfigMap NetworkPolicy PodDisruptionBudget Service Service StatefulSet";
/// Valid values, and the kinds of objects that they add.
const VALID_VALUES: [(&str, &str); 6] = [
    ("{}", ""),
    ("replicas: 0", ""),
    // `helm upgrade --reuse-values` leaves out the values that the previous chart did not have.
    (
        "{autoCompaction: null, clusterId: null, platformAssignsIds: null, image: {useGlobalRegistry: null}, \
         networkPolicy: {extraIngress: null}, \
         tls: {peer: {certManager: {issuerRef: {name: a}, commonName: null, privateKey: null}}}}",
        "Certificate",
    ),
    (
        "{enabled: true, global: {}, replicas: 1, allowBootstrap: false}",
        "",
    ),
    (
        "tls: {client: {existingSecret: a, requireClientCertificate: false}, peer: {existingSecret: b}}",
        "",
    ),
    (
        ALL_FEATURES,
        "Certificate Certificate ConfigMap PrometheusRule ServiceMonitor",
    ),
];
/// Invalid values, and what the error must mention.
const INVALID_VALUES: [(&str, &str); 20] = [
    (
        "{service: {type: LoadBalancer}, networkPolicy: {enabled: false, clientsFrom: [{ipBlock: {cidr: 10.0.0.0/8}}]}}",
        "networkPolicy.enabled",
    ),
    (
        "{service: {type: NodePort}, networkPolicy: {enabled: false}}",
        "networkPolicy.clientsFrom",
    ),
    (
        "service: {type: LoadBalancer}",
        "rootPassword.existingSecret",
    ),
    ("replicas: -1", "replicas"),
    ("clusterId: production", "clusterId"),
    ("autoCompaction: {retention: 1d}", "retention"),
    (
        "autoCompaction: {retention: 1h, mode: revision}",
        "number of revisions",
    ),
    (
        "{autoCompaction: {retention: 1h}, extraArgs: [--auto-compaction-retention=2h]}",
        "extraArgs",
    ),
    (
        "tls: {peer: {certManager: {privateKey: {size: 2048}}}}",
        "algorithm",
    ),
    ("replicaCount: 3", "replicaCount"),
    ("allowBootstrap: 'false'", "allowBootstrap"),
    ("storage: {size: 8GB}", "size"),
    ("fullnameOverride: my.etcd", "fullnameOverride"),
    (
        "tls: {peer: {certManager: {issuerRef: {kind: Issuer}}}}",
        "issuerRef",
    ),
    (
        "tls: {peer: {existingSecret: a, certManager: {issuerRef: {name: b}}}}",
        "only one of",
    ),
    ("backup: {url: 's3://bucket'}", "backup.recipients"),
    ("backup: {recipients: [none]}", "backup.url"),
    ("extraArgs: [--data-dir=/tmp]", "extraArgs"),
    ("extraEnv: [{name: ETCD_FORCE_NEW_CLUSTER}]", "extraEnv"),
    ("extraArgs: [--force-new-cluster]", "extraArgs"),
];
/// Values, and text that they must render, with each run of white space reduced to one space.
#[rustfmt::skip]
const EXPECTED_RENDERINGS: [(&str, &str); 18] = [
    ("{}", "port: 2379}] from: - podSelector: {} - ports:"),
    ("{service: {type: NodePort}, rootPassword: {existingSecret: a}}", "port: 2379}] - ports:"),
    ("{service: {type: NodePort}, tls: {client: {existingSecret: a}}}", "port: 2379}] - ports:"),
    ("{service: {type: NodePort}, networkPolicy: {clientsFrom: [{ipBlock: {cidr: 10.0.0.0/8}}]}}", "port: 2379}] from: - ipBlock:"),
    ("replicas: 0", "replicas: 0"),
    ("autoCompaction: {retention: 2000000, mode: revision}", "mode=revision - --auto-compaction-retention=2000000 "),
    ("extraArgs: [--auto-compaction-retention=2h]", ":2380 - --auto-compaction-retention=2h env:"),
    ("global: {imageRegistry: mirror.test}", "image: \"localhost/node-bin:"),
    ("image: {useGlobalRegistry: true}", "image: \"localhost/node-bin:"),
    ("{global: {imageRegistry: mirror.test}, image: {useGlobalRegistry: true, repository: a/b}}", "\"mirror.test/a/b:"),
    ("{global: {imageRegistry: mirror.test}, image: {useGlobalRegistry: true, repository: 'a:5000/b'}}", "\"mirror.test/b:"),
    (ALL_FEATURES, "--self-heal-cluster-id=cdf818194e3a8c32 - --auto-compaction-mode=periodic - --auto-compaction-retention=1h"),
    (ALL_FEATURES, "secretName: \"root\" optional: true"),
    (ALL_FEATURES, "commonName: \"etcd\""),
    (ALL_FEATURES, "algorithm: RSA rotationPolicy:"),
    (ALL_FEATURES, "algorithm: ECDSA size: 256"),
    (ALL_FEATURES, "- ports: - port: 15008"),
    (ALL_FEATURES, "[__meta_kubernetes_pod_name] targetLabel: instance"),
];
/// Template text that would bring in a script, or make `helm template` differ from `helm install`.
const FORBIDDEN_TEXT: [&str; 5] = [
    "helm.sh/hook",
    "lookup ",
    "initContainers:",
    "lifecycle:",
    "exec:",
];

pub fn run() -> Result<()> {
    let source = chart::source();
    check_sources(&source)?;
    for (values, added_kinds) in VALID_VALUES {
        helm("lint --strict", &source, values)?;
        check_objects(&source, values, added_kinds)
            .with_context(|| format!("with the values {values}"))?;
    }
    println!(
        "{} sets of valid values pass `helm lint` and render the expected objects.",
        VALID_VALUES.len()
    );
    for (values, expected) in INVALID_VALUES {
        let Err(error) = helm("template", &source, values) else {
            bail!("the chart accepts `{values}`; reject it in values.schema.json or _validate.tpl");
        };
        let message = error.root_cause().to_string();
        ensure!(
            message.contains(expected),
            "the error for `{values}` does not mention {expected}: {message}"
        );
    }
    println!(
        "{} sets of invalid values are rejected.",
        INVALID_VALUES.len()
    );
    check_settings(&source)?;
    check_subchart(&source)?;
    let rendered = helm("template", &source, ALL_FEATURES)?;
    check_monitoring(&source, &rendered)?;
    check_package(&rendered)
}

fn check_sources(source: &Path) -> Result<()> {
    let metadata = workspace::read(&source.join("Chart.yaml"))?;
    for field in ["version", "appVersion"] {
        let expected = format!("{field}: {}", env!("CARGO_PKG_VERSION"));
        ensure!(
            metadata.lines().any(|line| line == expected),
            "set `{expected}` in Chart.yaml, to match Cargo.toml"
        );
    }
    for entry in source.join("templates").read_dir()? {
        let path = entry?.path();
        let template = workspace::read(&path)?;
        if let Some(text) = FORBIDDEN_TEXT.iter().find(|text| template.contains(**text)) {
            bail!(
                "remove `{text}` from {}: the chart must work without scripts, from `helm template` alone",
                path.display()
            );
        }
    }
    Ok(())
}

fn check_objects(source: &Path, values: &str, added_kinds: &str) -> Result<()> {
    let three_replicas = helm("template --set=replicas=3", source, values)?;
    let mut kinds: Vec<&str> = three_replicas
        .lines()
        .filter_map(|line| line.strip_prefix("kind: "))
        .collect();
    let mut expected: Vec<&str> = DEFAULT_KINDS
        .split(' ')
        .chain(added_kinds.split_whitespace())
        .collect();
    kinds.sort_unstable();
    expected.sort_unstable();
    ensure!(
        kinds == expected,
        "the chart renders {kinds:?} instead of {expected:?}"
    );

    let four_replicas = helm("template --set=replicas=4 --is-upgrade", source, values)?;
    let four_replicas = four_replicas.replace("replicas: 4", "replicas: 3");
    let unchanged = four_replicas
        .lines()
        .filter(|line| !line.trim_start().starts_with("release-name-etcd-3="));
    ensure!(
        four_replicas != three_replicas && unchanged.eq(three_replicas.lines()),
        "scaling must change only the members file and the replica count; compare `helm template` for 3 and 4 replicas"
    );
    Ok(())
}

fn check_settings(source: &Path) -> Result<()> {
    for (values, expected) in EXPECTED_RENDERINGS {
        let rendered = helm("template", source, values)?;
        let lines = rendered
            .lines()
            .filter(|line| !line.trim().starts_with('#'));
        let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
        ensure!(
            words.join(" ").contains(expected),
            "the chart does not render `{expected}` with the values {values}"
        );
    }
    for (version, is_supported) in [
        ("1.34.9", false),
        ("1.35.3-gke.1", true),
        ("1.35.4", false),
        ("1.37.0", true),
    ] {
        let rendered = helm(&format!("template --kube-version={version}"), source, "{}")?;
        ensure!(
            rendered.contains("rollingUpdate:") == is_supported,
            "Kubernetes {version}: set rollingUpdate.maxUnavailable exactly where its feature gate is on by default"
        );
    }
    Ok(())
}

/// Renders the chart under two aliases. Helm treats a parent's values differently from those on the command line.
fn check_subchart(source: &Path) -> Result<()> {
    let dir = crate::tempdir()?;
    let parent = dir.path();
    fs::create_dir(parent.join("charts"))?;
    symlink(source, parent.join("charts/node-bin"))?;
    workspace::write(
        &parent.join("Chart.yaml"),
        "{apiVersion: v2, name: parent, version: 1.0.0, dependencies: \
         [{name: node-bin, version: '*', alias: a}, {name: node-bin, version: '*', alias: b}]}",
    )?;
    workspace::write(
        &parent.join("values.yaml"),
        "{global: {imageRegistry: mirror.test}, \
         b: {fullnameOverride: second, platformAssignsIds: true, image: {useGlobalRegistry: true}}}",
    )?;
    let rendered = helm("template", parent, "{}")?;
    for text in [
        "serviceName: release-name-etcd-headless",
        "serviceName: second-headless",
        "mirror.test/node-bin:",
        "runAsUser:",
        "runAsGroup:",
        "fsGroup:",
    ] {
        ensure!(
            rendered.matches(text).count() == 1,
            "exactly one of the two subcharts must render `{text}`"
        );
    }
    println!("The values have the expected effects, also in a subchart.");
    Ok(())
}

fn check_monitoring(source: &Path, rendered: &str) -> Result<()> {
    let unindented = |text: &str| text.lines().map(str::trim).collect::<String>();
    for name in ["alerts.yaml", "dashboard.json"] {
        let original = workspace::read(&source.join("../monitoring").join(name))?;
        ensure!(
            unindented(rendered).contains(&unindented(&original)),
            "the chart does not render monitoring/{name}; make files/{name} a symbolic link to it"
        );
    }
    Ok(())
}

fn check_package(rendered: &str) -> Result<()> {
    if !cfg!(target_os = "linux") {
        return workspace::skip("packaging the chart needs GNU tar".into());
    }
    let dir = crate::tempdir()?;
    let package = chart::package(&Archiver::new()?, dir.path(), dir.path())?;
    helm("lint --strict", &package, ALL_FEATURES)?;
    ensure!(
        helm("template", &package, ALL_FEATURES)? == rendered,
        "the packaged chart renders differently from its sources; check which files dist/chart.rs copies"
    );
    println!(
        "The packaged chart renders the same objects, including the alerts and the dashboard."
    );
    Ok(())
}

fn helm(args: &str, chart: &Path, values: &str) -> Result<String> {
    let mut helm = workspace::command(&format!("helm {args} --values=- --kubeconfig=/dev/null"));
    helm.arg(chart);
    namespace::run(helm, values)
        .with_context(|| format!("`helm {args}` failed with the values {values}"))
}

//! `cargo xtask helm`: tests the Helm chart on a real Kubernetes cluster, or with `--lint` only renders it.
//!
//! Each step installs releases of its own in one new namespace, while a client writes through the release's Service.
//! After every change, each member must have every acknowledged write and the original cluster ID.
//!
//! The workflow talks only to the API server, so pod and Service addresses need not be reachable from this machine.

mod credentials;
mod lint;
mod namespace;
mod pods;
mod proxy;
mod release;
mod scenarios;
mod workload;
mod writer;

use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use tokio::runtime::Handle;
use xtask::{
    cli::{self, HelmStep},
    outcome::{Outcome, summarize},
};

use self::{
    namespace::Namespace,
    release::{Artifacts, Image},
};
use crate::{dist::chart, workspace};

/// The steps of one stage run concurrently. Those that measure time are kept apart from the busier ones.
const STAGES: [&[HelmStep]; 2] = [
    &[HelmStep::Install, HelmStep::Upgrade],
    &[HelmStep::Scale, HelmStep::Recover, HelmStep::Restore],
];

/// Runs the workflow.
pub fn helm(options: cli::Helm) -> Result<()> {
    require_tool("helm", "kubernetes-helm")?;
    let (Some(kubeconfig), Some(image)) = (&options.kubeconfig, &options.image) else {
        return lint::run();
    };
    require_tool("kubectl", "kubernetes-client")?;
    let chart = options.chart.clone().unwrap_or_else(chart::source);
    let artifacts = Artifacts {
        chart: fs::canonicalize(&chart)
            .with_context(|| format!("cannot open the chart {}", chart.display()))?,
        image: Image::parse(image)?,
    };
    let namespace = Namespace::create(kubeconfig)?;
    let mut outcomes = Vec::new();
    for stage in STAGES {
        let mut steps = stage.to_vec();
        steps.retain(|step| options.steps.is_empty() || options.steps.contains(step));
        outcomes.extend(run_concurrently(&steps, &namespace, &artifacts));
    }
    let result = summarize(&outcomes, "steps");
    if result.is_err() && options.keep {
        println!("Kept the namespace {}.", namespace.name);
        return result;
    }
    result.and(namespace.delete())
}

fn run_concurrently(
    steps: &[HelmStep],
    namespace: &Namespace,
    artifacts: &Artifacts,
) -> Vec<Outcome> {
    let runtime = &Handle::current();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for &step in steps {
            threads.push(scope.spawn(move || {
                let _entered = runtime.enter();
                run_step(step, namespace, artifacts)
            }));
        }
        let joined = threads.into_iter().map(|thread| thread.join());
        joined
            .map(|outcome| outcome.unwrap_or(Outcome::Failed))
            .collect()
    })
}

fn run_step(step: HelmStep, namespace: &Namespace, artifacts: &Artifacts) -> Outcome {
    let (name, result) = match step {
        HelmStep::Install => ("install", scenarios::install(namespace, artifacts)),
        HelmStep::Upgrade => ("upgrade", scenarios::upgrade(namespace, artifacts)),
        HelmStep::Scale => ("scale", scenarios::scale(namespace, artifacts)),
        HelmStep::Recover => ("recover", scenarios::recover(namespace, artifacts)),
        HelmStep::Restore => ("restore", scenarios::restore(namespace, artifacts)),
    };
    let Err(error) = result else {
        namespace.report(name, "passed");
        return Outcome::Passed;
    };
    println!("{}", pods::diagnostics(namespace, name));
    let advice = format!(
        "The pods' state and logs are above. To inspect the pods, rerun with `{name} --keep`."
    );
    namespace.report(name, format!("FAILED: {error:#}\n{advice}"));
    Outcome::Failed
}

fn require_tool(tool: &str, package: &str) -> Result<()> {
    ensure!(
        workspace::is_installed(tool),
        "{tool} is not in PATH; install it, for example from the conda-forge package {package}"
    );
    Ok(())
}

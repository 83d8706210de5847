//! The workflow's namespace, and the `kubectl` and `helm` commands that act on it.
//!
//! Invariant: every command that contacts a cluster names the kubeconfig, the context and the namespace.

use std::{
    env,
    fmt::Display,
    io::{Seek, Write},
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::{client::block_on, workspace};

/// Timeout for one command. Deleting pods can take their whole grace period.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for the cluster to reach a state. The slowest change, a rolling upgrade, takes about half as long.
const WAIT_TIMEOUT: Duration = Duration::from_secs(420);
/// Most checks start `kubectl`, which would compete with a local cluster for CPU if it ran more often.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a long wait reports its reason.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// A namespace that this run has created.
pub struct Namespace {
    pub name: String,
    kubeconfig: PathBuf,
    context: String,
    created_at: Instant,
}

impl Namespace {
    /// Creates a namespace that enforces the restricted Pod Security level.
    pub fn create(kubeconfig: &Path) -> Result<Namespace> {
        let file = kubeconfig.display();
        ensure!(
            kubeconfig.is_file(),
            "`{file}` is not a file; with kind, `kind get kubeconfig` prints what --kubeconfig needs"
        );
        // Without a context, kubectl would fall back to localhost, or to the cluster that it is running in.
        let mut current_context_command = workspace::new_command("kubectl");
        current_context_command
            .args(["config", "current-context", "--kubeconfig"])
            .arg(kubeconfig);
        let context = run(current_context_command, "").with_context(|| {
            format!("select a context with `kubectl --kubeconfig {file} config use-context NAME`")
        })?;
        let namespace = Namespace {
            name: format!("xtask-helm-{:08x}", rand::random::<u32>()),
            kubeconfig: kubeconfig.into(),
            context: context.trim().into(),
            created_at: Instant::now(),
        };
        let Namespace { name, context, .. } = &namespace;
        let manifest = json!({
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}},
        });
        namespace.create_object(&manifest).with_context(|| {
            format!(
                "check that the cluster of {context} is running, and that you may create namespaces"
            )
        })?;
        println!("Testing in the context {context}. If you interrupt the run, clean up with:");
        println!("  kubectl --kubeconfig {file} delete namespace {name}");
        Ok(namespace)
    }

    /// Deletes the namespace and everything in it.
    pub fn delete(self) -> Result<()> {
        println!("Deleting the namespace {}.", self.name);
        self.kubectl(&format!("delete namespace {}", self.name))
            .map(drop)
    }

    /// Runs `kubectl` with these space-separated arguments, and returns its output.
    pub fn kubectl(&self, args: &str) -> Result<String> {
        run(self.kubectl_command(args), "").with_context(|| format!("kubectl {args}"))
    }

    /// Returns an object, or a list of objects.
    pub fn get(&self, args: &str) -> Result<Value> {
        workspace::parse_json(&self.kubectl(&format!("get {args} --output=json"))?)
    }

    pub fn kubernetes_minor_version(&self) -> Result<u32> {
        let version = workspace::parse_json(&self.kubectl("get --raw=/version")?)?;
        // Managed clusters report versions such as "33+".
        let minor = version["minor"]
            .as_str()
            .unwrap_or_default()
            .trim_end_matches('+');
        minor
            .parse()
            .with_context(|| format!("unexpected Kubernetes version: {version}"))
    }

    pub fn create_object(&self, manifest: &Value) -> Result<()> {
        let result = run(
            self.kubectl_command("create --filename=-"),
            &manifest.to_string(),
        );
        result
            .map(drop)
            .with_context(|| format!("cannot create a {}", manifest["kind"]))
    }

    pub fn kubectl_command(&self, args: &str) -> Command {
        self.command("kubectl", "--context", args)
    }

    pub fn helm_command(&self, args: &str) -> Command {
        let mut helm = self.command("helm", "--kube-context", args);
        // Variables such as HELM_KUBEAPISERVER take precedence over the kubeconfig.
        for (name, _) in env::vars_os() {
            if name.to_string_lossy().starts_with("HELM_KUBE") {
                helm.env_remove(name);
            }
        }
        helm
    }

    fn command(&self, tool: &str, context_flag: &str, args: &str) -> Command {
        let mut command = workspace::new_command(tool);
        command.arg("--kubeconfig").arg(&self.kubeconfig);
        command.args([context_flag, &self.context, "--namespace", &self.name]);
        command.args(args.split_whitespace());
        command
    }

    /// Prints a line of progress for a step or a release.
    pub fn report(&self, subject: &str, message: impl Display) {
        let seconds = self.created_at.elapsed().as_secs();
        println!(
            "{:2}:{:02} {subject}: {message}",
            seconds / 60,
            seconds % 60
        );
    }

    /// Repeats a check until it succeeds or the wait times out, and reports why it is still waiting.
    pub fn wait<T>(&self, subject: &str, mut check: impl FnMut() -> Result<T>) -> Result<T> {
        let started = Instant::now();
        let mut last_report = started;
        loop {
            let reason = match check() {
                Ok(value) => return Ok(value),
                Err(reason) => reason,
            };
            ensure!(
                started.elapsed() < WAIT_TIMEOUT,
                "timed out after {WAIT_TIMEOUT:?}: {reason:#}"
            );
            if last_report.elapsed() >= PROGRESS_INTERVAL {
                self.report(subject, format!("waiting: {reason:#}"));
                last_report = Instant::now();
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Runs a command with this standard input and a timeout, and returns its standard output.
pub fn run(command: Command, input: &str) -> Result<String> {
    let mut stdin = tempfile::tempfile().context("cannot create a temporary file")?;
    stdin.write_all(input.as_bytes())?;
    stdin.rewind()?;
    let mut command = tokio::process::Command::from(command);
    let output_future = command.stdin(stdin).kill_on_drop(true).output();
    let output = block_on(tokio::time::timeout(COMMAND_TIMEOUT, output_future))
        .with_context(|| format!("the command did not finish within {COMMAND_TIMEOUT:?}"))??;
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    // `helm lint` prints its findings on standard output.
    ensure!(output.status.success(), "{stdout}{}", stderr.trim());
    Ok(stdout.into_owned())
}

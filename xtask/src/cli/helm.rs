//! The options of `cargo xtask helm`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// The options of `helm`.
#[derive(Args, Debug, PartialEq)]
pub struct Helm {
    /// Run only these steps.
    #[arg(value_name = "STEP")]
    pub steps: Vec<HelmStep>,
    /// Only lint and render the chart, which needs no cluster.
    #[arg(long, conflicts_with_all = ["steps", "kubeconfig", "image", "chart", "keep"])]
    pub lint: bool,
    /// The test cluster's kubeconfig; $KUBECONFIG and ~/.kube/config are ignored.
    #[arg(long, value_name = "FILE", required_unless_present = "lint")]
    pub kubeconfig: Option<PathBuf>,
    /// The server's image, as REPOSITORY:TAG. The nodes must have it, or be able to pull it.
    #[arg(long, value_name = "NAME", required_unless_present = "lint")]
    pub image: Option<String>,
    /// Install this chart archive, such as the one from `dist`, instead of the chart in the work tree.
    #[arg(long, value_name = "FILE")]
    pub chart: Option<PathBuf>,
    /// Keep the namespace if a step fails.
    #[arg(long)]
    pub keep: bool,
}

/// The steps of `helm`.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum HelmStep {
    /// Install a plain release, and one with mutual TLS and a root password.
    Install,
    /// Restart the pods in a rolling upgrade, and measure how long writes pause.
    Upgrade,
    /// Scale from 1 to 3, 5, 3 and 5 members, reusing the old volumes.
    Scale,
    /// Delete all pods, then one volume, then the leader's pod during scaling.
    Recover,
    /// Restore a snapshot into a new release, then delete one volume, then all of them.
    Restore,
}

//! The Helm chart's archive.
//!
//! It is packed like the other packages rather than by `helm package`, so that it is reproducible and needs no Helm.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use super::{
    VERSION,
    archive::{Archiver, gzip, write_file},
};
use crate::workspace;

/// The name in `Chart.yaml`.
const NAME: &str = "node-bin";

/// The chart's directory in the workspace.
pub fn source() -> PathBuf {
    workspace::root().join("node-bin/dist/helm")
}

/// Writes the archive to `out_dir`, and returns its path. `dir` is an empty staging directory.
pub fn package(archiver: &Archiver, dir: &Path, out_dir: &Path) -> Result<PathBuf> {
    let staged = dir.join(NAME);
    copy(&source(), &staged)?;
    copy(&workspace::root().join("LICENSE"), &staged.join("LICENSE"))?;
    let tar = dir.join("chart.tar");
    archiver.tar(dir, &[NAME], &tar)?;
    gzip(&tar)?;
    let archive = out_dir.join(format!("{NAME}-{VERSION}.tgz"));
    fs::rename(dir.join("chart.tar.gz"), &archive)
        .with_context(|| format!("cannot write {}", archive.display()))?;
    Ok(archive)
}

/// Copies a file or a directory. Follows symbolic links, because the alerts and the dashboard are outside the chart.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let error_context = || format!("cannot read {}", from.display());
    if !from.is_dir() {
        return write_file(to, fs::read(from).with_context(error_context)?, 0o644);
    }
    for entry in fs::read_dir(from).with_context(error_context)? {
        let name = entry.with_context(error_context)?.file_name();
        copy(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}

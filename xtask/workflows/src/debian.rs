//! Programs from Debian's packages. They are unpacked into the target directory, so that no service starts.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::workspace;

/// The folder with `prometheus`, `promtool` and `jsonnet`.
pub fn prometheus() -> Result<PathBuf> {
    let dir = workspace::folder("monitoring")?;
    let programs = dir.join("usr/bin");
    let names = ["prometheus", "promtool", "jsonnet"];
    if !names.iter().all(|name| programs.join(name).is_file()) {
        // `promtool` has a package of its own from Debian 13 on.
        let unpack = "apt-get download prometheus jsonnet; apt-get download promtool || true; \
            for package in *.deb; do dpkg -x \"$package\" .; done";
        let mut shell = workspace::program("sh");
        workspace::output_of(shell.args(["-ec", unpack]).current_dir(&dir))
            .context("no Prometheus (does `apt-get update` help?)")?;
    }
    Ok(programs)
}

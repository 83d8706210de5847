//! Tools from Debian packages. They are unpacked into the target directory rather than installed, so that no service
//! starts.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::workspace;

/// The directory that contains `prometheus`, `promtool` and `jsonnet`.
pub fn prometheus_bin_dir() -> Result<PathBuf> {
    let dir = workspace::target_subdir("monitoring")?;
    let bin_dir = dir.join("usr/bin");
    let names = ["prometheus", "promtool", "jsonnet"];
    if !names.iter().all(|name| bin_dir.join(name).is_file()) {
        // `promtool` is a separate package since Debian 13.
        let unpack_script = "apt-get download prometheus jsonnet; apt-get download promtool || true; \
            for package in *.deb; do dpkg -x \"$package\" .; done";
        let mut shell = workspace::new_command("sh");
        workspace::output_of(shell.args(["-ec", unpack_script]).current_dir(&dir))
            .context("no Prometheus (does `apt-get update` help?)")?;
    }
    Ok(bin_dir)
}

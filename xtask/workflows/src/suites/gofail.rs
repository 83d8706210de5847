//! Builds etcd with its failpoints enabled: gofail turns comments in the source into code.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, bail};

use crate::{go_etcd::go_command, workspace};

/// The Go module of the server.
const SERVER_MODULE: &str = "go.etcd.io/etcd/server/v3";

/// Builds the server of a release with its failpoints. The first build takes about a minute.
pub fn build_server(release: &str) -> Result<PathBuf> {
    let dir = workspace::target_subdir(&format!("go-etcd/{release}-failpoints"))?;
    let binary = dir.join("etcd");
    if binary.is_file() {
        return Ok(binary);
    }
    println!("building Go etcd {release} with failpoints");
    let module = format!("etcd-{release}");
    let gofail = dir.join("gofail");
    workspace::run(
        go_command(&module, "build -o")?
            .arg(&gofail)
            .arg("go.etcd.io/gofail"),
    )?;

    let sources =
        workspace::output_of(go_command(&module, "list -m -f {{.Dir}}")?.arg(SERVER_MODULE))?;
    let patched_dir = dir.join("server");
    // The directory exists if an earlier build was interrupted.
    let _ = fs::remove_dir_all(&patched_dir);
    let mut copy = workspace::command("cp -r --no-preserve=mode");
    workspace::run(copy.arg(sources.trim()).arg(&patched_dir))?;
    let mut find = workspace::command("grep -rl --include=*.go gofail:");
    let files = workspace::output_of(find.arg(&patched_dir))?;
    workspace::run(
        workspace::new_command(gofail)
            .arg("enable")
            .args(files.lines()),
    )?;

    let modfile = dir.join("go.mod");
    for name in ["go.mod", "go.sum"] {
        let from = workspace::root().join("xtask/peers").join(&module);
        copy_file(&from.join(name), &dir.join(name))?;
    }
    let replace = format!("-replace={SERVER_MODULE}={}", patched_dir.display());
    workspace::run(go_command(&module, "mod edit")?.arg(replace).arg(&modfile))?;
    let mut build = go_command(&module, "build -modfile")?;
    workspace::run(build.arg(modfile).arg("-o").arg(&binary).arg(SERVER_MODULE))?;
    Ok(binary)
}

fn copy_file(from: &Path, to: &Path) -> Result<()> {
    match fs::copy(from, to) {
        Ok(_) => Ok(()),
        Err(error) => bail!("cannot copy {}: {error}", from.display()),
    }
}

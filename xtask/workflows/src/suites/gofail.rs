//! Builds Go's etcd with its failpoints: gofail turns comments in the source text into code.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, bail};

use crate::{go_etcd::go, workspace};

/// The Go module of the server.
const SERVER: &str = "go.etcd.io/etcd/server/v3";

/// Builds the server of a release with its failpoints. The first build takes about a minute.
pub fn server(release: &str) -> Result<PathBuf> {
    let dir = workspace::folder(&format!("go-etcd/{release}-failpoints"))?;
    let program = dir.join("etcd");
    if program.is_file() {
        return Ok(program);
    }
    println!("building Go etcd {release} with failpoints");
    let module = format!("etcd-{release}");
    let gofail = dir.join("gofail");
    workspace::run(
        go(&module, "build -o")?
            .arg(&gofail)
            .arg("go.etcd.io/gofail"),
    )?;

    let sources = workspace::output_of(go(&module, "list -m -f {{.Dir}}")?.arg(SERVER))?;
    let changed = dir.join("server");
    // It is there if an earlier build was interrupted.
    let _ = fs::remove_dir_all(&changed);
    let mut copy = workspace::command("cp -r --no-preserve=mode");
    workspace::run(copy.arg(sources.trim()).arg(&changed))?;
    let mut find = workspace::command("grep -rl --include=*.go gofail:");
    let files = workspace::output_of(find.arg(&changed))?;
    workspace::run(workspace::program(gofail).arg("enable").args(files.lines()))?;

    let modfile = dir.join("go.mod");
    for name in ["go.mod", "go.sum"] {
        let from = workspace::root().join("xtask/peers").join(&module);
        copy_file(&from.join(name), &dir.join(name))?;
    }
    let replace = format!("-replace={SERVER}={}", changed.display());
    workspace::run(go(&module, "mod edit")?.arg(replace).arg(&modfile))?;
    let mut build = go(&module, "build -modfile")?;
    workspace::run(build.arg(modfile).arg("-o").arg(&program).arg(SERVER))?;
    Ok(program)
}

fn copy_file(from: &Path, to: &Path) -> Result<()> {
    match fs::copy(from, to) {
        Ok(_) => Ok(()),
        Err(error) => bail!("cannot copy {}: {error}", from.display()),
    }
}

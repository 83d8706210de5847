//! Client libraries from package registries. Each is exercised by a program in `xtask/peers/`, whose last argument is
//! the members' URLs.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::workspace;

/// Installs Python's `etcd3` and `etcd3gw` into a virtual environment.
pub fn python() -> Result<Command> {
    let scripts = workspace::root().join("xtask/peers/python");
    let python = create_venv(
        &workspace::target_subdir("clients/python")?,
        &scripts.join("requirements.txt"),
    )?;
    let mut command = Command::new(python);
    command.arg(scripts.join("main.py"));
    Ok(command)
}

/// Creates a virtual environment with these packages, and returns the path of its Python interpreter.
fn create_venv(dir: &Path, requirements: &Path) -> Result<PathBuf> {
    workspace::output_of(workspace::command("python3 -m venv").arg(dir))?;
    let python = dir.join("bin/python");
    let mut install = Command::new(&python);
    install.args(["-m", "pip", "install", "--quiet", "-r"]);
    workspace::output_of(install.arg(requirements))?;
    Ok(python)
}

/// Builds the program that uses the crate `etcd-client`.
pub fn rust() -> Result<Command> {
    let package = workspace::root().join("xtask/peers/etcd-client");
    let dir = workspace::target_subdir("clients/rust")?;
    // The crate needs protoc at build time. A Python package has it.
    let python = create_venv(&dir.join("protoc"), &package.join("requirements.txt"))?;
    let protoc = dir.join("protoc/protoc");
    let script = format!(
        "#!/bin/sh\nexec {} -m grpc_tools.protoc \"$@\"\n",
        python.display()
    );
    workspace::write(&protoc, script)?;
    fs::set_permissions(&protoc, fs::Permissions::from_mode(0o755))
        .with_context(|| format!("cannot make {} executable", protoc.display()))?;
    let mut build = workspace::cargo("build --quiet --locked --manifest-path");
    build.arg(package.join("Cargo.toml"));
    build.env("CARGO_TARGET_DIR", &dir).env("PROTOC", &protoc);
    workspace::output_of(&mut build)?;
    Ok(Command::new(dir.join("debug/etcd-client-peer")))
}

/// Installs npm's `etcd3`.
pub fn npm() -> Result<Command> {
    let dir = workspace::target_subdir("clients")?;
    workspace::run(workspace::command("cp -R xtask/peers/npm").arg(&dir))?;
    let dir = dir.join("npm");
    let mut install = workspace::command("npm ci --ignore-scripts --no-audit --no-fund");
    workspace::output_of(install.current_dir(&dir))?;
    let mut command = Command::new("node");
    command.arg(dir.join("main.js"));
    Ok(command)
}

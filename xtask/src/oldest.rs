//! `cargo xtask check-crates --oldest`: checks the minimum versions that the library crates declare for their dependencies.
//!
//! The workspace's lock file cannot hold these versions, because the server needs newer ones. The check therefore
//! generates an application that depends on the libraries and pins each of their direct dependencies to its minimum.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use xtask::workspace;

/// The crates that applications use without the server.
const LIBRARIES: &str = "transport-core transport-http transport-http-net transport-http-tls transport-http-tls-core \
    raft-node raft-node-replica raft-node-runtime raft-node-wal kvstore kvstore-bolt kvstore-pb node-client";

/// Builds the libraries with all features, then runs the transport's integration tests and its tonic example.
pub fn check() -> Result<()> {
    let root = workspace::root();
    let dir = workspace::target_subdir("oldest")?;
    workspace::write(&dir.join("Cargo.toml"), manifest(&root)?)?;
    let cargo = |args| {
        let mut command = workspace::cargo(args);
        command.current_dir(&dir).env_remove("CARGO_TARGET_DIR");
        command
    };
    workspace::run(&mut cargo("generate-lockfile --quiet"))?;
    let mut build = cargo("build --keep-going --test transport");
    let tests = workspace::executable(&mut build, "transport")?;
    workspace::run(&mut cargo("run --quiet --example tonic"))?;
    workspace::run(
        workspace::new_command(tests)
            .current_dir(root.join("transport-http"))
            // These tests read the sources, which are not in the application's directory.
            .args(["--skip", "limits::"])
            // These take minutes without optimisation.
            .args(["--skip", "simulation::"])
            // Before hyper-util 0.1.18, the header read timeout ignores tokio's paused clock.
            .args(["--skip", "an_idle_hour"])
            .args(["--skip", "stay_connected_for_hours"])
            // Before hyper 1.12, the limit is the size of the read buffer.
            .args(["--quiet", "--skip", "a_request_head_is_bounded"]),
    )
}

/// Returns the application's `Cargo.toml`. JSON strings and arrays are also valid TOML.
fn manifest(root: &Path) -> Result<String> {
    let example = root.join("transport-http/examples/tonic");
    let mut pinned = BTreeMap::new();
    let mut dev_dependencies = BTreeMap::new();
    for package in [packages(root)?, packages(&example)?].concat() {
        let name = as_str(&package["name"])?;
        let is_library = LIBRARIES.split(' ').any(|library| library == name);
        if is_library {
            let path = json!(Path::new(as_str(&package["manifest_path"])?).parent());
            let features = package["features"].as_object().context("no features")?;
            let features = json!(features.keys().collect::<Vec<_>>());
            pinned.insert(
                name.to_owned(),
                format!("path = {path}, features = {features}"),
            );
        }
        for dependency in package["dependencies"].as_array().into_iter().flatten() {
            let key = as_str(&dependency["name"])?.to_owned();
            let is_dev = dependency["kind"] == "dev";
            if is_library && !is_dev && dependency["path"].is_null() {
                let version = min_version(as_str(&dependency["req"])?)?;
                pinned.insert(
                    key,
                    format!("version = '={version}', default-features = false"),
                );
            } else if name == "transport-http" && is_dev || name == "shared-port" {
                dev_dependencies
                    .entry(key)
                    .or_insert_with(|| manifest_keys(dependency));
            }
        }
    }
    let [pinned, dev_dependencies] = [pinned, dev_dependencies].map(|table| {
        let lines = table
            .iter()
            .map(|(name, keys)| format!("{name} = {{ {keys} }}"));
        lines.collect::<Vec<_>>().join("\n")
    });
    let tests = json!(root.join("transport-http/tests/transport/main.rs"));
    let example = json!(example.join("src/main.rs"));
    let patch = json!(root.join("transport-core/protobuf-build"));
    Ok(format!(
        "package = {{ name = 'oldest', edition = '2024', rust-version = '{rust}' }}
workspace = {{}}
test = [{{ name = 'transport', path = {tests} }}]
example = [{{ name = 'tonic', path = {example} }}]
patch.crates-io.protobuf-build.path = {patch}
profile.dev.debug = false

[dependencies]
{pinned}

[dev-dependencies]
{dev_dependencies}
",
        rust = env!("CARGO_PKG_RUST_VERSION")
    ))
}

/// Returns Cargo's metadata for each member of the workspace in `dir`.
fn packages(dir: &Path) -> Result<Vec<Value>> {
    let mut command = workspace::cargo("metadata --no-deps --format-version 1");
    let mut metadata = workspace::parse_json(&workspace::output_of(command.current_dir(dir))?)?;
    Ok(serde_json::from_value(metadata["packages"].take())?)
}

fn as_str(value: &Value) -> Result<&str> {
    value
        .as_str()
        .context("cannot read the output of `cargo metadata`")
}

/// Converts a dependency's metadata back to the keys in a manifest.
fn manifest_keys(dependency: &Value) -> String {
    let source = match &dependency["path"] {
        Value::Null => format!("version = {}", dependency["req"]),
        path => format!("path = {path}"),
    };
    let defaults = &dependency["uses_default_features"];
    let features = &dependency["features"];
    format!("{source}, default-features = {defaults}, features = {features}")
}

/// Returns the lowest version that a requirement allows, such as `1.6.0` for `^1.6`.
fn min_version(requirement: &str) -> Result<String> {
    let version = requirement.strip_prefix('^');
    let version = version.with_context(|| format!("`{requirement}` is not a caret requirement"))?;
    let parts: Vec<_> = version.split('.').chain(["0", "0"]).take(3).collect();
    Ok(parts.join("."))
}

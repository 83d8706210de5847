//! The workspace's paths, and how workflows run cargo and other programs.
//!
//! Builds and downloads go to the target directory; nothing is written outside of it.

use std::{
    env,
    ffi::OsStr,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use anyhow::{Context, Result, bail};
use serde_json::Value;

/// The words with which cargo builds an optimised simulator.
pub const BUILD_SIMULATOR: &str = "build --profile simulation --package simulator";

/// The words with which cargo documents all libraries. With an example, it counts the features of dev-dependencies, so it
/// uses the dependencies that clippy has checked.
pub const DOCUMENT: &str =
    "doc --workspace --no-deps --all-features --quiet --lib --example raft_over_transport";

/// The words with which cargo gives dependencies the features that they have in the whole workspace. These packages
/// have no library, so they add nothing to a build that names its targets. `cargo xtask layers` checks the features.
pub const WORKSPACE_FEATURES: &str =
    "--all-features --package workflows --package simulator --package codegen";

/// Why this process has first skipped a check.
static FIRST_SKIP: OnceLock<String> = OnceLock::new();

/// The workspace's root folder.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .map(Path::to_path_buf)
        .unwrap_or_default()
}

/// The target directory: `CARGO_TARGET_DIR` or `target`.
pub fn target() -> PathBuf {
    match env::var_os("CARGO_TARGET_DIR") {
        Some(dir) => root().join(dir),
        None => root().join("target"),
    }
}

/// A new folder in the target directory.
pub fn folder(name: &str) -> Result<PathBuf> {
    let path = target().join(name);
    create_dir(&path).map(|()| path)
}

/// Creates a folder, and those above it.
pub fn create_dir(path: &Path) -> Result<()> {
    fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))
}

/// Deletes a folder with all in it.
pub fn remove_dir(path: &Path) -> Result<()> {
    fs::remove_dir_all(path).with_context(|| format!("cannot remove {}", path.display()))
}

/// Creates a file, or empties it.
pub fn create(path: &Path) -> Result<File> {
    File::create(path).with_context(|| format!("cannot write {}", path.display()))
}

/// Sends the stdout and the stderr of a command to a new file.
pub fn log_to(command: &mut Command, log: &Path) -> Result<()> {
    let file = create(log)?;
    let shared = file.try_clone()?;
    command.stdout(shared).stderr(file);
    Ok(())
}

/// Writes a file.
pub fn write(path: &Path, bytes: impl AsRef<[u8]>) -> Result<()> {
    fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

/// Reads a file, with replacements for bytes that are no UTF-8.
pub fn read(path: &Path) -> Result<String> {
    match fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) => bail!("cannot read {}: {error}", path.display()),
    }
}

/// Parses a JSON document.
pub fn parsed(json: &str) -> Result<Value> {
    serde_json::from_str(json).with_context(|| format!("`{json}` is not JSON"))
}

/// Copies the files that git knows from the workspace, or from a copy of it. Equal files keep their time, so that cargo
/// does not build them again.
pub fn copy_sources(from: &Path, to: &Path) -> Result<()> {
    let cannot = || format!("cannot copy the sources to {}", to.display());
    for name in output_of(&mut command("git ls-files"))?.lines() {
        let source = from.join(name);
        let copy = to.join(name);
        if fs::read(&copy).ok() != Some(fs::read(&source).with_context(cannot)?) {
            fs::create_dir_all(copy.parent().unwrap_or(to)).with_context(cannot)?;
            fs::copy(source, copy).with_context(cannot)?;
        }
    }
    Ok(())
}

/// A member of a workspace.
pub struct Package {
    /// Its name in `Cargo.toml`.
    pub name: String,
    /// Its folder, relative to the workspace's root.
    pub folder: String,
    /// The name of its library in Rust code, if it has one.
    pub library: Option<String>,
    /// Its programs and integration tests, as cargo's options: `--bin NAME` and `--test NAME`.
    pub targets: Vec<String>,
    /// The names of its features.
    pub features: Vec<String>,
    /// False for the crates of xtask.
    pub is_published: bool,
    /// Whether `package.metadata.api.internal` is set, which means that its own paths are not a stable API.
    pub is_internal: bool,
}

/// The members of the workspace in this folder, nested ones too.
pub fn packages(root: &Path) -> Result<Vec<Package>> {
    let metadata = output_of(cargo("metadata --no-deps --format-version 1").current_dir(root))?;
    let metadata: Value = serde_json::from_str(&metadata).unwrap_or_default();
    let package = |json: &Value| {
        let manifest = Path::new(json["manifest_path"].as_str()?);
        let folder = manifest.strip_prefix(metadata["workspace_root"].as_str()?);
        let targets = json["targets"].as_array()?;
        let library = targets.iter().find(|target| target["kind"][0] == "lib");
        let option = |target: &Value| match target["kind"][0].as_str()? {
            kind @ ("bin" | "test") => Some(format!("--{kind} {}", target["name"].as_str()?)),
            _ => None,
        };
        Some(Package {
            name: json["name"].as_str()?.into(),
            folder: folder.ok()?.parent()?.to_str()?.into(),
            library: library.and_then(|target| Some(target["name"].as_str()?.into())),
            targets: targets.iter().filter_map(option).collect(),
            features: json["features"].as_object()?.keys().cloned().collect(),
            is_published: json["publish"].is_null(),
            is_internal: json["metadata"]["api"]["internal"] == true,
        })
    };
    let packages = metadata["packages"].as_array();
    packages
        .and_then(|packages| packages.iter().map(package).collect())
        .context("cannot read the output of `cargo metadata`")
}

/// The patches that plant bugs for the simulator to find.
pub fn planted_bugs() -> Result<Vec<PathBuf>> {
    let names = output_of(&mut command("git ls-files xtask/simulator/planted"))?;
    Ok(names.lines().map(|name| root().join(name)).collect())
}

/// Whether this runs in CI, where a skipped check is a failure.
pub fn in_ci() -> bool {
    env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false")
}

/// Notes that a check is skipped: the workflow goes on, and ends as not tried. In CI this is an error.
pub fn skip(why: String) -> Result<()> {
    if in_ci() {
        bail!(why);
    }
    eprintln!("skipped: {why}");
    FIRST_SKIP.get_or_init(|| why);
    Ok(())
}

/// The reason of the first [`skip`].
pub fn first_skip() -> Option<&'static String> {
    FIRST_SKIP.get()
}

/// Returns what a check needs. If it is missing, this is a [`skip`].
pub fn or_skip<T>(needed: Result<T>) -> Result<Option<T>> {
    needed
        .map(Some)
        .or_else(|why| skip(format!("{why:#}")).map(|()| None))
}

/// A command line without quotes, to run in the workspace's root.
pub fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = program(words.next().unwrap_or_default());
    command.args(words).current_dir(root());
    command
}

/// `cargo` with these words.
pub fn cargo(words: &str) -> Command {
    let mut command = program(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(words.split(' ')).current_dir(root());
    command
}

/// A program without the variables that `cargo run` sets for xtask. Some build scripts read them: a build without them
/// would then run those scripts again and build everything above them again.
pub fn program(path: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(path);
    for (name, _) in env::vars_os() {
        let describes_package = |start| name.to_string_lossy().starts_with(start);
        if ["CARGO_MANIFEST_", "CARGO_PKG_"]
            .into_iter()
            .any(describes_package)
        {
            command.env_remove(name);
        }
    }
    command
}

/// Runs `command` and shows its output. An exit code other than 0 is an error.
pub fn run(command: &mut Command) -> Result<()> {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => bail!("`{}` failed: {status}", shown(command)),
        Err(error) => bail!("cannot run `{}`: {error}", shown(command)),
    }
}

/// Runs `command` and returns its stdout. If it fails, the error contains its stderr.
pub fn output_of(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run `{}`", shown(command)))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    bail!(
        "`{}` failed: {}: {}",
        shown(command),
        output.status,
        stderr.trim()
    )
}

fn shown(command: &Command) -> String {
    let words = [command.get_program()]
        .into_iter()
        .chain(command.get_args());
    words
        .map(OsStr::to_string_lossy)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Whether `program` is on the path.
pub fn is_installed(program: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

/// Returns the path of a program from a conda-forge package, which is installed in the target directory on first use.
pub fn conda_program(package: &str, name: &str) -> Result<PathBuf> {
    let prefix = target().join(package.split('=').next().unwrap_or(package));
    let program = prefix.join("bin").join(name);
    if !program.is_file() {
        let create = "micromamba create --yes --override-channels --channel conda-forge";
        output_of(command(create).args([package, "--prefix"]).arg(prefix))?;
    }
    Ok(program)
}

/// Builds a program of this workspace without optimisation and returns its path.
///
/// Only the crates that the program needs are built, with the same features as `cargo xtask test` builds them: neither
/// builds again what the other has built.
///
/// With `XTASK_BUILT` set, the program is taken as it is. CI builds once, and then no step waits for cargo's lock.
pub fn build(program: &str) -> Result<PathBuf> {
    if env::var_os("XTASK_BUILT").is_some() {
        return Ok(target().join("debug").join(program));
    }
    // `--workspace` selects the features, `--bin` the program. Cargo counts the features of dev-dependencies only if it
    // builds a test, so this builds a small one.
    let features = "build --profile test --workspace --all-features --test verbs --bin";
    executable(&mut cargo(&format!("{features} {program}")), program)
}

/// Whether workflows run the builds of the tests instead of optimised ones. `SERVER_PROFILE=dev` asks for that.
pub fn uses_test_builds() -> bool {
    env::var("SERVER_PROFILE").as_deref() == Ok("dev")
}

/// Builds only the server, with its default features and this profile of cargo, unless [`uses_test_builds`].
pub fn build_server_with(profile: &str) -> Result<PathBuf> {
    if uses_test_builds() {
        return build("node-bin");
    }
    let build = format!("build --profile {profile} --package node-bin");
    executable(&mut cargo(&build), "node-bin")
}

/// Builds the server for a workflow that checks it.
pub fn build_server() -> Result<PathBuf> {
    build_server_with("release")
}

/// The program of `--server`, or else [`build_server`].
pub fn given_or_built_server(given: Option<impl AsRef<Path>>) -> Result<PathBuf> {
    let Some(path) = given else {
        return build_server();
    };
    // Members run in another folder.
    std::path::absolute(&path).with_context(|| path.as_ref().display().to_string())
}

/// Builds the server for a workflow that measures it.
pub fn build_measured_server() -> Result<PathBuf> {
    build_server_with("dist")
}

/// Builds the simulator and returns its path. It is optimised, unless [`uses_test_builds`].
pub fn build_simulator() -> Result<PathBuf> {
    match uses_test_builds() {
        true => build("simulator"),
        false => executable(&mut cargo(BUILD_SIMULATOR), "simulator"),
    }
}

/// Builds a bench target and returns the path of its program. It is optimised, unless [`uses_test_builds`].
pub fn build_bench(package: &str, name: &str) -> Result<PathBuf> {
    let how = match uses_test_builds() {
        true => "--profile test --workspace --all-features".into(),
        false => format!("--profile dist --package {package}"),
    };
    executable(&mut cargo(&format!("build {how} --bench {name}")), name)
}

/// Runs a build and returns the path of the program with this name.
pub fn executable(build: &mut Command, name: &str) -> Result<PathBuf> {
    let artifacts = artifacts(build)?;
    let mut named = artifacts
        .iter()
        .filter(|artifact| artifact["target"]["name"] == name);
    let path = named.find_map(|artifact| artifact["executable"].as_str());
    path.map(Into::into)
        .with_context(|| format!("`{}` has not built {name}", shown(build)))
}

/// Runs a build and returns what cargo tells about each part of it.
pub fn artifacts(build: &mut Command) -> Result<Vec<Value>> {
    build
        .arg("--message-format=json-render-diagnostics")
        .stderr(Stdio::inherit());
    let lines = output_of(build)?;
    Ok(lines
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect())
}

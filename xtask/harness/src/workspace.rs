//! Workspace paths, and functions with which workflows run cargo and other tools.
//!
//! Builds and downloads go to the target directory; nothing is written outside it.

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

/// The commit of the last release. Its documented API must keep working, and its server must mix with the current one.
pub const RELEASE_COMMIT: &str = "415b9fce";

/// The cargo arguments that build an optimised simulator.
pub const BUILD_SIMULATOR_ARGS: &str = "build --profile simulation --package simulator";

/// The cargo arguments that document all libraries. Including an example makes cargo enable the features of
/// dev-dependencies, so it reuses the dependencies that clippy has checked.
pub const DOC_ARGS: &str =
    "doc --workspace --no-deps --all-features --quiet --lib --example raft_over_transport";

/// The cargo arguments that give dependencies the same features as in a build of the whole workspace. These packages
/// have no library, so they add nothing to a build that names its targets. `cargo xtask layers` checks the features.
pub const WORKSPACE_FEATURES: &str =
    "--all-features --package workflows --package simulator --package codegen";

/// The environment variable through which `nightly --server` passes its binary to each workflow.
pub const SERVER_VARIABLE: &str = "XTASK_SERVER";

/// The reason for the first check that this process skipped.
static FIRST_SKIP: OnceLock<String> = OnceLock::new();

/// The workspace's root directory.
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

/// Creates a subdirectory of the target directory if necessary, and returns its path.
pub fn target_subdir(name: &str) -> Result<PathBuf> {
    let path = target().join(name);
    create_dir(&path).map(|()| path)
}

/// Creates a directory and any missing parents.
pub fn create_dir(path: &Path) -> Result<()> {
    fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))
}

/// Deletes a directory and its contents.
pub fn remove_dir(path: &Path) -> Result<()> {
    fs::remove_dir_all(path).with_context(|| format!("cannot remove {}", path.display()))
}

/// Creates or truncates a file.
pub fn create(path: &Path) -> Result<File> {
    File::create(path).with_context(|| format!("cannot write {}", path.display()))
}

/// Redirects a command's stdout and stderr to a new file.
pub fn log_to(command: &mut Command, log: &Path) -> Result<()> {
    let file = create(log)?;
    let file_clone = file.try_clone()?;
    command.stdout(file_clone).stderr(file);
    Ok(())
}

/// Writes a file.
pub fn write(path: &Path, bytes: impl AsRef<[u8]>) -> Result<()> {
    fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

/// Reads a file as text, replacing invalid UTF-8.
pub fn read(path: &Path) -> Result<String> {
    match fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) => bail!("cannot read {}: {error}", path.display()),
    }
}

/// Parses a JSON document.
pub fn parse_json(json: &str) -> Result<Value> {
    serde_json::from_str(json).with_context(|| format!("`{json}` is not JSON"))
}

/// Copies the files that git tracks from the workspace, or from a copy of it. Unchanged files keep their modification
/// time, so that cargo does not rebuild them.
pub fn copy_sources(from: &Path, to: &Path) -> Result<()> {
    let error_context = || format!("cannot copy the sources to {}", to.display());
    for name in output_of(&mut command("git ls-files"))?.lines() {
        let source = from.join(name);
        let copy = to.join(name);
        if fs::read(&copy).ok() != Some(fs::read(&source).with_context(error_context)?) {
            fs::create_dir_all(copy.parent().unwrap_or(to)).with_context(error_context)?;
            fs::copy(source, copy).with_context(error_context)?;
        }
    }
    Ok(())
}

/// A member of a workspace.
pub struct Package {
    /// Its name in `Cargo.toml`.
    pub name: String,
    /// Its directory, relative to the workspace root.
    pub dir: String,
    /// The name of its library in Rust code, if it has one.
    pub library: Option<String>,
    /// Its binaries and integration tests, as cargo options: `--bin NAME` and `--test NAME`.
    pub targets: Vec<String>,
    /// False for the xtask crates.
    pub is_published: bool,
}

/// Lists the members of the workspace in `root`, including nested ones.
pub fn packages(root: &Path) -> Result<Vec<Package>> {
    let metadata = output_of(cargo("metadata --no-deps --format-version 1").current_dir(root))?;
    let metadata: Value = serde_json::from_str(&metadata).unwrap_or_default();
    let package = |json: &Value| {
        let manifest = Path::new(json["manifest_path"].as_str()?);
        let relative_manifest = manifest.strip_prefix(metadata["workspace_root"].as_str()?);
        let targets = json["targets"].as_array()?;
        let library = targets.iter().find(|target| target["kind"][0] == "lib");
        let target_option = |target: &Value| match target["kind"][0].as_str()? {
            kind @ ("bin" | "test") => Some(format!("--{kind} {}", target["name"].as_str()?)),
            _ => None,
        };
        Some(Package {
            name: json["name"].as_str()?.into(),
            dir: relative_manifest.ok()?.parent()?.to_str()?.into(),
            library: library.and_then(|target| Some(target["name"].as_str()?.into())),
            targets: targets.iter().filter_map(target_option).collect(),
            is_published: json["publish"].is_null(),
        })
    };
    let packages = metadata["packages"].as_array();
    packages
        .and_then(|packages| packages.iter().map(package).collect())
        .context("cannot read the output of `cargo metadata`")
}

/// The patches that inject bugs for the simulator to find.
pub fn planted_bugs() -> Result<Vec<PathBuf>> {
    let names = output_of(&mut command("git ls-files xtask/simulator/planted"))?;
    Ok(names.lines().map(|name| root().join(name)).collect())
}

/// Whether this runs in CI, where a skipped check is a failure.
pub fn in_ci() -> bool {
    env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false")
}

/// Records that a check was skipped. The workflow continues, and its final status is "not tried". In CI, a skipped
/// check is an error.
pub fn skip(reason: String) -> Result<()> {
    if in_ci() {
        bail!(reason);
    }
    eprintln!("skipped: {reason}");
    FIRST_SKIP.get_or_init(|| reason);
    Ok(())
}

/// The reason for the first [`skip`].
pub fn first_skip() -> Option<&'static String> {
    FIRST_SKIP.get()
}

/// Returns a check's prerequisite. If it is unavailable, records a [`skip`] and returns `None`.
pub fn or_skip<T>(prerequisite: Result<T>) -> Result<Option<T>> {
    prerequisite
        .map(Some)
        .or_else(|error| skip(format!("{error:#}")).map(|()| None))
}

/// Builds a command that runs in the workspace root, by splitting `line` at spaces. Quoting is not supported.
pub fn command(line: &str) -> Command {
    let mut args = line.split(' ');
    let mut command = new_command(args.next().unwrap_or_default());
    command.args(args).current_dir(root());
    command
}

/// Builds a `cargo` command with these space-separated arguments.
pub fn cargo(args: &str) -> Command {
    let mut command = new_command(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(args.split(' ')).current_dir(root());
    command
}

/// Builds a command without the environment variables that `cargo run` sets for xtask. Some build scripts read them, so
/// a later build without them would rerun those scripts and rebuild everything that depends on them.
pub fn new_command(path: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(path);
    for (name, _) in env::vars_os() {
        let has_prefix = |prefix| name.to_string_lossy().starts_with(prefix);
        if ["CARGO_MANIFEST_", "CARGO_PKG_"]
            .into_iter()
            .any(has_prefix)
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
        Ok(status) => bail!("`{}` failed: {status}", format_command(command)),
        Err(error) => bail!("cannot run `{}`: {error}", format_command(command)),
    }
}

/// Runs `command` and returns its stdout. If it fails, the error contains its stderr.
pub fn output_of(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run `{}`", format_command(command)))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    bail!(
        "`{}` failed: {}: {}",
        format_command(command),
        output.status,
        stderr.trim()
    )
}

fn format_command(command: &Command) -> String {
    let args = [command.get_program()]
        .into_iter()
        .chain(command.get_args());
    args.map(OsStr::to_string_lossy)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Whether `binary` is on the `PATH`.
pub fn is_installed(binary: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|dir| dir.join(binary).is_file())
}

/// Returns the path of a binary from a conda-forge package, which is installed in the target directory on first use.
pub fn conda_binary(package: &str, name: &str) -> Result<PathBuf> {
    let prefix = target().join(package.split('=').next().unwrap_or(package));
    let binary = prefix.join("bin").join(name);
    if !binary.is_file() {
        let create = "micromamba create --yes --override-channels --channel conda-forge";
        output_of(command(create).args([package, "--prefix"]).arg(prefix))?;
    }
    Ok(binary)
}

/// Builds a binary of this workspace without optimisation and returns its path.
///
/// Only the crates that the binary needs are built, with the same features as in `cargo xtask test`, so neither
/// rebuilds what the other has built.
///
/// If `XTASK_BUILT` is set, the existing binary is used as is. CI builds once, so that no later step waits for cargo's
/// lock.
pub fn build(binary: &str) -> Result<PathBuf> {
    if env::var_os("XTASK_BUILT").is_some() {
        return Ok(target().join("debug").join(binary));
    }
    // `--workspace` selects the features, and `--bin` the binary. Cargo enables the features of dev-dependencies only
    // if it builds a test, so this builds a small one.
    let args = "build --profile test --workspace --all-features --test verbs --bin";
    executable(&mut cargo(&format!("{args} {binary}")), binary)
}

/// Whether workflows run test builds instead of optimised ones, as requested with `SERVER_PROFILE=dev`.
pub fn uses_test_builds() -> bool {
    env::var("SERVER_PROFILE").as_deref() == Ok("dev")
}

/// Builds only the server, with its default features and this cargo profile, unless [`uses_test_builds`].
pub fn build_server_with(profile: &str) -> Result<PathBuf> {
    if uses_test_builds() {
        return build("node-bin");
    }
    let build = format!("build --profile {profile} --package node-bin");
    executable(&mut cargo(&build), "node-bin")
}

/// Builds the server for a workflow that tests it, unless [`SERVER_VARIABLE`] names one.
pub fn build_server() -> Result<PathBuf> {
    env::var_os(SERVER_VARIABLE)
        .map_or_else(|| build_server_with("release"), |path| Ok(path.into()))
}

/// Returns the binary passed with `--server`, or else calls [`build_server`].
pub fn resolve_server_binary(server_path: Option<impl AsRef<Path>>) -> Result<PathBuf> {
    let Some(path) = server_path else {
        return build_server();
    };
    // Members run in a different working directory.
    std::path::absolute(&path).with_context(|| path.as_ref().display().to_string())
}

/// Builds the server for a workflow that benchmarks it.
pub fn build_benchmark_server() -> Result<PathBuf> {
    build_server_with("dist")
}

/// Builds the simulator and returns its path. It is optimised, unless [`uses_test_builds`].
pub fn build_simulator() -> Result<PathBuf> {
    if uses_test_builds() {
        build("simulator")
    } else {
        executable(&mut cargo(BUILD_SIMULATOR_ARGS), "simulator")
    }
}

/// Builds a bench target and returns the path of its binary. It is optimised, unless [`uses_test_builds`].
pub fn build_bench(package: &str, name: &str) -> Result<PathBuf> {
    let options = if uses_test_builds() {
        "--profile test --workspace --all-features".into()
    } else {
        format!("--profile dist --package {package}")
    };
    executable(&mut cargo(&format!("build {options} --bench {name}")), name)
}

/// Runs a build and returns the path of the binary with this name.
pub fn executable(build: &mut Command, name: &str) -> Result<PathBuf> {
    let artifacts = artifacts(build)?;
    let mut matching = artifacts
        .iter()
        .filter(|artifact| artifact["target"]["name"] == name);
    let path = matching.find_map(|artifact| artifact["executable"].as_str());
    path.map(Into::into)
        .with_context(|| format!("`{}` has not built {name}", format_command(build)))
}

/// Runs a build and returns cargo's JSON message for each artifact.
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

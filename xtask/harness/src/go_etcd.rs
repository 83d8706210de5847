//! Obtains etcd releases.
//!
//! They come from package registries: from Go modules through the `go.mod` files in `xtask/peers/`, and from Debian's
//! packages (3.4.23 in bookworm). The binaries stay in the target directory; nothing is installed.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, anyhow, bail};

use crate::workspace;

/// The release in Debian's `etcd-server` and `etcd-client` packages.
pub const DEBIAN: &str = "debian";
/// The release that node-bin's behaviour is compared with.
pub const REFERENCE_RELEASE: &str = "3.6.18";
/// The release that the benchmarks measure. It is faster than [`REFERENCE_RELEASE`].
pub const BENCHMARK_RELEASE: &str = "3.7.5";
/// The releases whose test suites can be run, each paired with the previous release. The first is the default.
pub const SUITE_RELEASES: [(&str, &str); 3] = [
    ("3.6.14", "3.5.35"),
    ("3.7.5", "3.6.18"),
    ("3.7.3", "3.6.18"),
];
/// The tools in `xtask/peers/` that use etcd's Go client library.
pub const CLIENTS: [&str; 2] = ["clientv3", "clientv3-3.5.0"];
/// The tool in `xtask/peers/` that provides the client workloads for `compare clients`.
pub const MIXES_TOOL: &str = "mixes";

/// Builds the Go binaries that CI runs. Each workflow builds what it needs anyway, but this can run in parallel with
/// the Rust build.
pub fn build_for_ci() -> Result<()> {
    let [(release, previous), ..] = SUITE_RELEASES;
    for release in [REFERENCE_RELEASE, release] {
        GoEtcd::obtain(release)?.etcdutl()?;
    }
    build_suite(
        release,
        "common",
        &workspace::target_subdir(&format!("suites/{release}"))?,
    )?;
    for name in CLIENTS.into_iter().chain([MIXES_TOOL]) {
        build_peer(name)?;
    }
    // `compare frames` needs this release for `RangeStream`.
    GoEtcd::obtain(BENCHMARK_RELEASE)?;
    GoEtcd::obtain(previous).map(drop)
}

/// The binaries of one etcd release.
#[derive(Clone, Debug)]
pub struct GoEtcd {
    /// Its version, or its source (such as [`DEBIAN`]) if the source determines the version.
    pub release: &'static str,
    /// Its version, as the server prints it.
    pub version: String,
    /// Path to the server binary.
    pub etcd: PathBuf,
    /// Path to the client binary.
    pub etcdctl: PathBuf,
}

impl GoEtcd {
    /// Builds or downloads a release. The first build takes about two minutes. On failure, the error says whether Go or
    /// the network is missing.
    pub fn obtain(release: &'static str) -> Result<GoEtcd> {
        let dir = workspace::target_subdir(&format!("go-etcd/{release}"))?;
        let etcd = dir.join("etcd");
        let etcdctl = dir.join("etcdctl");
        let _lock = lock(&dir)?;
        if !(etcd.is_file() && etcdctl.is_file()) {
            let result = match release {
                DEBIAN => unpack_debian(&dir),
                _ => {
                    eprintln!("building Go etcd {release} (about two minutes the first time)");
                    build_etcdctl(release)
                        .and_then(|_| build_once(release, "server/v3", "etcd"))
                        .map(drop)
                }
            };
            result.with_context(|| format!("no etcd {release}"))?;
        }
        let output = workspace::output_of(workspace::new_command(&etcd).arg("--version"))?;
        match parse_version(&output) {
            Some(version) if release == DEBIAN || version == release => {
                let version = version.to_string();
                Ok(GoEtcd {
                    release,
                    version,
                    etcd,
                    etcdctl,
                })
            }
            _ => bail!("{} is not etcd {release}: {output}", etcd.display()),
        }
    }

    /// Builds `etcdutl`, if this release's Go module lists it.
    pub fn etcdutl(&self) -> Result<PathBuf> {
        build_once(self.release, "etcdutl/v3", "etcdutl")
    }
}

/// Builds the tool in `xtask/peers/NAME`, which runs one component of etcd.
pub fn build_peer(name: &str) -> Result<PathBuf> {
    let dir = workspace::target_subdir(&format!("go-etcd/{name}"))?;
    let _lock = lock(&dir)?;
    let binary = dir.join(name);
    build(name, ".", &binary)?;
    Ok(binary)
}

/// Locks this directory, waiting until no other workflow is building in it.
fn lock(dir: &Path) -> Result<fs::File> {
    let file = workspace::create(&dir.join("lock"))?;
    file.lock()?;
    Ok(file)
}

/// Returns the Go package and build tags of one of etcd's test suites. `proxy` is `e2e` with a gRPC proxy in front of
/// each member.
pub fn suite_package(suite: &str) -> (String, &'static str) {
    let (dir, tags) = match suite {
        "proxy" => ("e2e", "e2e,cluster_proxy"),
        _ => (suite, "e2e"),
    };
    (format!("go.etcd.io/etcd/tests/v3/{dir}"), tags)
}

/// Builds the test binary of one of etcd's test suites in `dir`.
pub fn build_suite(release: &str, suite: &str, dir: &Path) -> Result<PathBuf> {
    let binary = dir.join(suite).with_extension("test");
    let (package, tags) = suite_package(suite);
    let mut build = go_command(&format!("etcd-{release}"), "test -c -o")?;
    workspace::run(build.arg(&binary).args(["-tags", tags, &package]))?;
    Ok(binary)
}

/// Builds etcd's own load generator.
pub fn load_generator() -> Result<PathBuf> {
    build_once("3.7.3", "v3/tools/benchmark", "benchmark")
}

/// Builds only the client of a release.
pub fn build_etcdctl(release: &str) -> Result<PathBuf> {
    build_once(release, "etcdctl/v3", "etcdctl")
}

/// Builds a package from an etcd release, unless its binary already exists.
fn build_once(release: &str, package: &str, name: &str) -> Result<PathBuf> {
    let binary = workspace::target_subdir(&format!("go-etcd/{release}"))?.join(name);
    if !binary.is_file() {
        // Other processes may be building it too, so build under a temporary name and rename it when complete.
        let temp_path = binary.with_extension(std::process::id().to_string());
        let package = format!("go.etcd.io/etcd/{package}");
        build(&format!("etcd-{release}"), &package, &temp_path)?;
        fs::rename(temp_path, &binary).with_context(|| format!("no {name}"))?;
    }
    Ok(binary)
}

/// Builds a package with the Go module in `xtask/peers/MODULE`.
fn build(module: &str, package: &str, binary: &Path) -> Result<()> {
    workspace::run(go_command(module, "build -o")?.arg(binary).arg(package))
}

/// Returns a `go` command with these arguments, which runs in the Go module `xtask/peers/MODULE`.
pub fn go_command(module: &str, args: &str) -> Result<Command> {
    if !workspace::is_installed("go") {
        bail!("Go is not installed, so {module} cannot be built");
    }
    let mut go = workspace::command(&format!("go {args}"));
    go.current_dir(workspace::root().join("xtask/peers").join(module));
    Ok(go)
}

/// Extracts the version from the output of `etcd --version`.
fn parse_version(output: &str) -> Option<&str> {
    let mut lines = output.lines();
    lines
        .find_map(|line| line.strip_prefix("etcd Version: "))
        .map(str::trim)
}

/// Unpacks the binaries from this system's Debian packages.
fn unpack_debian(dir: &Path) -> Result<()> {
    let mut download = workspace::command("apt-get download etcd-server etcd-client");
    workspace::output_of(download.current_dir(dir))
        .map_err(|error| anyhow!("{error:#} (does `apt-get update` help?)"))?;
    let unpack =
        "for package in *.deb; do dpkg -x \"$package\" .; done; mv usr/bin/etcd usr/bin/etcdctl .";
    workspace::run(
        workspace::new_command("sh")
            .args(["-ec", unpack])
            .current_dir(dir),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_parsed_from_etcd_version_output() {
        let output =
            "etcd Version: 3.4.23\nGit SHA: Not provided (use ./build instead of go build)\n";
        assert_eq!(parse_version(output), Some("3.4.23"));
        assert_eq!(parse_version("etcdctl version: 3.4.23"), None);
    }
}

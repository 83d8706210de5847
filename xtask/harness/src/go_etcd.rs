//! Gets releases of Go's etcd.
//!
//! They come from package registries: Go modules through the `go.mod` files in `xtask/peers/`, and Debian's version
//! (3.4.23 in bookworm) from its packages. The programs stay in the target directory; nothing is installed.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, anyhow, bail};

use crate::workspace;

/// The release of the packages `etcd-server` and `etcd-client`.
pub const DEBIAN: &str = "debian";
/// The release whose behaviour our server is compared with.
pub const COMPARED: &str = "3.6.18";
/// The release that the benchmarks measure. It is faster than [`COMPARED`].
pub const MEASURED: &str = "3.7.5";
/// The releases of etcd's own tests, each with the release before it. The first is the default.
pub const SUITE_RELEASES: [(&str, &str); 3] = [
    ("3.6.14", "3.5.35"),
    ("3.7.5", "3.6.18"),
    ("3.7.3", "3.6.18"),
];
/// The programs in `xtask/peers/` that use Go's client library.
pub const CLIENTS: [&str; 2] = ["clientv3", "clientv3-3.5.0"];
/// The program in `xtask/peers/` with the clients of `compare clients`.
pub const MIXES: &str = "mixes";

/// Builds the Go programs that CI runs. Each workflow builds what it needs anyway; this can run while Rust builds.
pub fn build_for_ci() -> Result<()> {
    let [(release, before), ..] = SUITE_RELEASES;
    for release in [COMPARED, release] {
        GoEtcd::obtain(release)?.etcdutl()?;
    }
    build_suite(
        release,
        "common",
        &workspace::folder(&format!("suites/{release}"))?,
    )?;
    for name in CLIENTS.into_iter().chain([MIXES]) {
        build_peer(name)?;
    }
    // `compare frames` needs this release for `RangeStream`.
    GoEtcd::obtain(MEASURED)?;
    GoEtcd::obtain(before).map(drop)
}

/// The programs of one Go etcd release.
#[derive(Clone, Debug)]
pub struct GoEtcd {
    /// Its version, or the source if that determines the version.
    pub release: &'static str,
    /// Its version, as the server prints it.
    pub version: String,
    /// The server.
    pub etcd: PathBuf,
    /// The client.
    pub etcdctl: PathBuf,
}

impl GoEtcd {
    /// Gets a release. The first build takes about two minutes. The error says what is missing: Go or the network.
    pub fn obtain(release: &'static str) -> Result<GoEtcd> {
        let dir = workspace::folder(&format!("go-etcd/{release}"))?;
        let etcd = dir.join("etcd");
        let etcdctl = dir.join("etcdctl");
        let _lock = lock(&dir)?;
        if !(etcd.is_file() && etcdctl.is_file()) {
            let unpacked = match release {
                DEBIAN => unpack_debian(&dir),
                _ => {
                    eprintln!("building Go etcd {release} (about two minutes the first time)");
                    build_etcdctl(release)
                        .and_then(|_| build_once(release, "server/v3", "etcd"))
                        .map(drop)
                }
            };
            unpacked.with_context(|| format!("no etcd {release}"))?;
        }
        let printed = workspace::output_of(workspace::program(&etcd).arg("--version"))?;
        match version_in(&printed) {
            Some(version) if release == DEBIAN || version == release => {
                let version = version.to_string();
                Ok(GoEtcd {
                    release,
                    version,
                    etcd,
                    etcdctl,
                })
            }
            _ => bail!("{} is not etcd {release}: {printed}", etcd.display()),
        }
    }

    /// Builds `etcdutl`, if the Go module of this release names it.
    pub fn etcdutl(&self) -> Result<PathBuf> {
        build_once(self.release, "etcdutl/v3", "etcdutl")
    }
}

/// Builds the program in `xtask/peers/NAME`, which runs one part of Go's etcd.
pub fn build_peer(name: &str) -> Result<PathBuf> {
    let dir = workspace::folder(&format!("go-etcd/{name}"))?;
    let _lock = lock(&dir)?;
    let program = dir.join(name);
    build(name, ".", &program)?;
    Ok(program)
}

/// Waits until no other workflow builds in this folder.
fn lock(dir: &Path) -> Result<fs::File> {
    let file = workspace::create(&dir.join("lock"))?;
    file.lock()?;
    Ok(file)
}

/// The Go package of one of etcd's test suites, and its build tags. `proxy` is `e2e` with a gRPC proxy before each member.
pub fn suite_package(suite: &str) -> (String, &'static str) {
    let (folder, tags) = match suite {
        "proxy" => ("e2e", "e2e,cluster_proxy"),
        _ => (suite, "e2e"),
    };
    (format!("go.etcd.io/etcd/tests/v3/{folder}"), tags)
}

/// Builds the program of one of etcd's test suites in a folder.
pub fn build_suite(release: &str, suite: &str, dir: &Path) -> Result<PathBuf> {
    let program = dir.join(suite).with_extension("test");
    let (package, tags) = suite_package(suite);
    let mut build = go(&format!("etcd-{release}"), "test -c -o")?;
    workspace::run(build.arg(&program).args(["-tags", tags, &package]))?;
    Ok(program)
}

/// Builds etcd's own load generator.
pub fn load_generator() -> Result<PathBuf> {
    build_once("3.7.3", "v3/tools/benchmark", "benchmark")
}

/// Builds only the client of a release.
pub fn build_etcdctl(release: &str) -> Result<PathBuf> {
    build_once(release, "etcdctl/v3", "etcdctl")
}

/// Builds a package of a release of etcd, unless its program is there.
fn build_once(release: &str, package: &str, name: &str) -> Result<PathBuf> {
    let program = workspace::folder(&format!("go-etcd/{release}"))?.join(name);
    if !program.is_file() {
        // Other processes may build it as well, so it is renamed when it is complete.
        let unfinished = program.with_extension(std::process::id().to_string());
        let package = format!("go.etcd.io/etcd/{package}");
        build(&format!("etcd-{release}"), &package, &unfinished)?;
        fs::rename(unfinished, &program).with_context(|| format!("no {name}"))?;
    }
    Ok(program)
}

/// Builds a package with the Go module in `xtask/peers/MODULE`.
fn build(module: &str, package: &str, program: &Path) -> Result<()> {
    workspace::run(go(module, "build -o")?.arg(program).arg(package))
}

/// `go` with these words, in the Go module `xtask/peers/MODULE`.
pub fn go(module: &str, words: &str) -> Result<Command> {
    if !workspace::is_installed("go") {
        bail!("Go is not installed, so {module} cannot be built");
    }
    let mut go = workspace::command(&format!("go {words}"));
    go.current_dir(workspace::root().join("xtask/peers").join(module));
    Ok(go)
}

/// The version in the output of `etcd --version`.
fn version_in(printed: &str) -> Option<&str> {
    let mut lines = printed.lines();
    lines
        .find_map(|line| line.strip_prefix("etcd Version: "))
        .map(str::trim)
}

/// Unpacks the programs from the Debian packages of this system.
fn unpack_debian(dir: &Path) -> Result<()> {
    let mut download = workspace::command("apt-get download etcd-server etcd-client");
    workspace::output_of(download.current_dir(dir))
        .map_err(|error| anyhow!("{error:#} (does `apt-get update` help?)"))?;
    let unpack =
        "for package in *.deb; do dpkg -x \"$package\" .; done; mv usr/bin/etcd usr/bin/etcdctl .";
    workspace::run(
        workspace::program("sh")
            .args(["-ec", unpack])
            .current_dir(dir),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_read_from_what_etcd_prints() {
        let printed =
            "etcd Version: 3.4.23\nGit SHA: Not provided (use ./build instead of go build)\n";
        assert_eq!(version_in(printed), Some("3.4.23"));
        assert_eq!(version_in("etcdctl version: 3.4.23"), None);
    }
}

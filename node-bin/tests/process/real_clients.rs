//! Real clients for the tests: curl and etcdctl.
//!
//! Without the client a test reports that it is skipped and passes, except in CI.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::OnceLock,
};

/// The release of etcdctl, built from the same module as in `cargo xtask interop`.
const RELEASE: &str = "3.6.16";

/// Reports a skipped test; panics in CI.
pub fn skip(reason: &str) {
    let in_ci = env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false");
    assert!(!in_ci, "{reason}");
    eprintln!("skipped: {reason}");
}

fn is_installed(program: &str) -> bool {
    let found = Command::new(program).arg("--help").output().is_ok();
    if !found {
        skip(&format!("{program} is not installed"));
    }
    found
}

/// A response to curl.
#[derive(Debug, PartialEq, Eq)]
pub struct CurlResponse {
    pub status: u16,
    /// `1.1` or `2`.
    pub version: String,
    pub body: String,
}

/// curl, if it is installed.
pub struct Curl(());

impl Curl {
    pub fn find() -> Option<Curl> {
        is_installed("curl").then_some(Curl(()))
    }

    /// The response, or curl's error if the connection failed.
    pub fn request(&self, url: &str, arguments: &[&str]) -> Result<CurlResponse, String> {
        let mut command = Command::new("curl");
        command.args(["--silent", "--show-error", "--max-time", "30"]);
        command.args(["--write-out", "\n%{http_code} %{http_version}"]);
        let Output {
            status,
            stdout,
            stderr,
        } = command.args(arguments).arg(url).output().unwrap();
        if !status.success() {
            return Err(String::from_utf8(stderr).unwrap());
        }
        let text = String::from_utf8(stdout).unwrap();
        let (body, info) = text.rsplit_once('\n').unwrap();
        let (status, version) = info.split_once(' ').unwrap();
        Ok(CurlResponse {
            status: status.parse().unwrap(),
            version: version.into(),
            body: body.into(),
        })
    }
}

/// etcdctl, if it is installed or can be built.
pub struct Etcdctl(PathBuf);

impl Etcdctl {
    pub fn find() -> Option<Etcdctl> {
        static FOUND: OnceLock<Option<PathBuf>> = OnceLock::new();
        FOUND.get_or_init(build).clone().map(Etcdctl)
    }

    /// Runs a command. Returns its output, or its error.
    pub fn run(&self, arguments: &[&str]) -> Result<String, String> {
        let output = Command::new(&self.0).args(arguments).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() {
            Ok(text(output.stdout))
        } else {
            Err(text(output.stderr))
        }
    }
}

fn build() -> Option<PathBuf> {
    let target = Path::new(env!("CARGO_BIN_EXE_node-bin"))
        .ancestors()
        .nth(2)?;
    let dir = target.join("go-etcd").join(RELEASE);
    let program = dir.join("etcdctl");
    if program.exists() {
        return Some(program);
    }
    if !is_installed("go") {
        return None;
    }
    fs::create_dir_all(&dir).unwrap();
    // Other processes may build it as well, so it is renamed when it is complete.
    let unfinished = dir.join(format!("etcdctl.{}", std::process::id()));
    let module = format!("../xtask/peers/etcd-{RELEASE}");
    let built = Command::new("go")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(module))
        .args(["build", "-o"])
        .arg(&unfinished)
        .arg("go.etcd.io/etcd/etcdctl/v3")
        .output()
        .unwrap();
    if !built.status.success() {
        let reason = String::from_utf8_lossy(&built.stderr);
        skip(&format!("etcdctl {RELEASE} cannot be built: {reason}"));
        return None;
    }
    fs::rename(&unfinished, &program).unwrap();
    Some(program)
}

//! Real clients for the tests: curl and etcdctl.
//!
//! Without the client a test is skipped; in CI it fails.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::OnceLock,
};

use crate::skip::skip;

/// The release of etcdctl, built from the same module as in `cargo xtask interop`.
const RELEASE: &str = "3.6.16";

fn installed(program: &str) -> Result<(), String> {
    let found = Command::new(program).arg("--help").output();
    found
        .map(drop)
        .map_err(|_| format!("{program} is not installed"))
}

/// A response to curl.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CurlResponse {
    pub status: u16,
    /// `1.1` or `2`.
    pub version: String,
    pub body: String,
}

/// curl, if it is installed.
pub(crate) struct Curl(());

impl Curl {
    pub(crate) fn find() -> Option<Curl> {
        installed("curl")
            .map(Curl)
            .inspect_err(|why| skip(why))
            .ok()
    }

    /// The response, or curl's error if the connection failed.
    pub(crate) fn request(&self, url: &str, arguments: &[&str]) -> Result<CurlResponse, String> {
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
pub(crate) struct Etcdctl(PathBuf);

impl Etcdctl {
    pub(crate) fn find() -> Option<Etcdctl> {
        static FOUND: OnceLock<Result<PathBuf, String>> = OnceLock::new();
        let found = FOUND.get_or_init(build).clone();
        found.map(Etcdctl).inspect_err(|why| skip(why)).ok()
    }

    /// Runs a command. Returns its output, or its error.
    pub(crate) fn run(&self, arguments: &[&str]) -> Result<String, String> {
        let output = Command::new(&self.0).args(arguments).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() {
            Ok(text(output.stdout))
        } else {
            Err(text(output.stderr))
        }
    }
}

fn build() -> Result<PathBuf, String> {
    let target = Path::new(env!("CARGO_BIN_EXE_node-bin"))
        .ancestors()
        .nth(2)
        .unwrap();
    let dir = target.join("go-etcd").join(RELEASE);
    let program = dir.join("etcdctl");
    if program.exists() {
        return Ok(program);
    }
    installed("go")?;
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
        return Err(format!("etcdctl {RELEASE} cannot be built: {reason}"));
    }
    fs::rename(&unfinished, &program).unwrap();
    Ok(program)
}

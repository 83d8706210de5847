//! Real clients for the tests: curl and etcdctl.
//!
//! Without the client a test is skipped; in CI it fails.

use std::{
    path::PathBuf,
    process::{Command, Output},
    sync::OnceLock,
};

use testkit::{go_etcd, skip::skip, workspace};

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
        if !workspace::is_installed("curl") {
            skip("curl is not installed");
            return None;
        }
        Some(Curl(()))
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
        let found = FOUND.get_or_init(|| go_etcd::build_etcdctl(go_etcd::COMPARED));
        let found = found.clone();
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

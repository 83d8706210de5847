//! Real clients for the tests: curl and etcdctl.

use std::{path::PathBuf, process::Command, sync::OnceLock};

use testkit::{go_etcd, workspace};

use crate::tool::try_output;

/// A response to curl.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CurlResponse {
    pub status: u16,
    /// `1.1` or `2`.
    pub version: String,
    pub body: String,
}

/// The installed curl.
pub(crate) struct Curl(());

impl Curl {
    pub(crate) fn find() -> Curl {
        assert!(workspace::is_installed("curl"), "curl is not installed");
        Curl(())
    }

    /// The response, or curl's error if the connection failed.
    pub(crate) fn request(&self, url: &str, arguments: &[&str]) -> Result<CurlResponse, String> {
        let mut command = Command::new("curl");
        command.args(["--silent", "--show-error", "--max-time", "30"]);
        command.args(["--write-out", "\n%{http_code} %{http_version}"]);
        let text = try_output(command.args(arguments).arg(url))?;
        let (body, info) = text.rsplit_once('\n').unwrap();
        let (status, version) = info.split_once(' ').unwrap();
        Ok(CurlResponse {
            status: status.parse().unwrap(),
            version: version.into(),
            body: body.into(),
        })
    }
}

/// The upstream etcdctl, which is built on first use.
pub(crate) struct Etcdctl(PathBuf);

impl Etcdctl {
    pub(crate) fn find() -> Etcdctl {
        static BINARY_PATH: OnceLock<PathBuf> = OnceLock::new();
        let build = || go_etcd::build_etcdctl(go_etcd::REFERENCE_RELEASE).unwrap();
        Etcdctl(BINARY_PATH.get_or_init(build).clone())
    }

    /// Runs a command. Returns its output, or its error.
    pub(crate) fn run(&self, arguments: &[&str]) -> Result<String, String> {
        try_output(Command::new(&self.0).args(arguments))
    }
}

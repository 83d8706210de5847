//! The etcd version that this member reports, and the version of the node-bin build.
//!
//! Invariant: the reported version is a plain `x.y.z`. etcd members reject other forms or crash on them.

use std::sync::OnceLock;

pub use transport_core::handshake::{Version, VersionError};

/// The default for `--announced-server-version`. Where etcd versions behave differently, node-bin follows this one.
pub const ANNOUNCED: Version = Version::new(3, 6, 18);

/// The newest supported etcd version. A member reports it instead of the default if its cluster already runs this
/// version.
pub(crate) const NEWEST: Version = Version::new(3, 7, 5);

/// The values to recommend for `--announced-server-version`, one per minor version that a member is known to work with.
/// 3.8 has the same protocol and files as 3.7, but a member does not choose it by itself before its final release.
const RECOMMENDED_VERSIONS: [Version; 4] = [
    Version::new(3, 5, 35),
    ANNOUNCED,
    NEWEST,
    Version::new(3, 8, 0),
];

/// Tells the operator how to run a member in a cluster whose version is higher than the member's.
pub fn advice_for_newer_cluster(cluster: Version) -> String {
    let minor = short(cluster);
    let mut recommended = RECOMMENDED_VERSIONS.into_iter();
    match recommended.find(|version| version.to_minor() == cluster.to_minor()) {
        Some(version) => {
            format!("set --announced-server-version={version} to run in a {minor} cluster")
        }
        None => format!("upgrade node-bin to a release that supports etcd {minor}"),
    }
}

/// Returns the version that the tools report. It honors the environment variable for `--announced-server-version`.
pub fn announced() -> Version {
    from_environment().unwrap_or(ANNOUNCED)
}

/// Returns the newest version whose data the tools accept. It is the highest version that a member with the same
/// environment would report.
pub fn highest() -> Version {
    from_environment().unwrap_or(NEWEST)
}

fn from_environment() -> Option<Version> {
    let value = std::env::var("ETCD_ANNOUNCED_SERVER_VERSION");
    value.ok()?.parse().ok()
}

/// Major and minor version, as in metrics and some log lines.
pub fn short(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

/// The program's name and version, which `--version` prints after `Git SHA:`.
pub const BUILD: &str = concat!("node-bin-", env!("CARGO_PKG_VERSION"));

/// The Git commit of this build. It is set at run time, because a constant would force every server crate to be rebuilt
/// after each commit.
static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit of this build. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The commit of this build; empty if it is unknown.
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}

/// Returns the value of `Git SHA:`, with the commit appended as Semantic Versioning build metadata.
pub(crate) fn build_with_commit() -> String {
    match commit() {
        "" => BUILD.into(),
        commit => format!("{BUILD}+{commit}"),
    }
}

/// The version of the Rust compiler that built the server.
pub const COMPILER: &str = env!("NODE_BIN_COMPILER");

/// Returns Go's name for the target architecture.
pub fn go_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_compiler_version_is_that_of_rustc() {
        let rustc = std::env::var_os("RUSTC").unwrap_or("rustc".into());
        let output = std::process::Command::new(rustc).arg("--version").output();
        let line = String::from_utf8(output.unwrap().stdout).unwrap();
        assert_eq!(line.split_whitespace().nth(1), Some(COMPILER));
    }

    #[test]
    fn major_minor_omits_the_patch_version() {
        assert_eq!(short(ANNOUNCED), "3.6");
    }

    #[test]
    fn announced_server_version_is_suggested_only_for_supported_cluster_versions() {
        let advice = |minor| advice_for_newer_cluster(Version::new(3, minor, 0));
        assert!(advice(7).contains(&format!("--announced-server-version={NEWEST} ")));
        assert!(advice(8).contains("--announced-server-version=3.8.0 "));
        assert_eq!(
            advice(9),
            "upgrade node-bin to a release that supports etcd 3.9"
        );
    }
}

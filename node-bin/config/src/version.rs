//! The version that this member reports, and that of its own build.
//!
//! Invariant: the reported version is a plain `x.y.z`; etcd's members refuse anything else or crash on it.

use std::sync::OnceLock;

pub use transport_core::handshake::{Version, VersionError};

/// The default of `--announced-server-version`. Where etcd's versions differ, this server follows the rules of this
/// one.
pub const ANNOUNCED: Version = Version::new(3, 6, 18);

/// The version that a member announces instead if its cluster has that version already.
pub(crate) const NEWEST: Version = Version::new(3, 7, 5);

/// The version for which the tools stand: that of the member, if its variable is set.
pub fn announced() -> Version {
    let given = std::env::var("ETCD_ANNOUNCED_SERVER_VERSION");
    let given = given.ok().and_then(|version| version.parse().ok());
    given.unwrap_or(ANNOUNCED)
}

/// Major and minor version, as in metrics and some log lines.
pub fn short(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

/// The name and the version of this program. The text after `Git SHA:` begins with it.
pub const BUILD: &str = concat!("node-bin-", env!("CARGO_PKG_VERSION"));

/// It is set at run time: as a constant, it would rebuild all crates of the server after each commit.
static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit of this build. Only the first call counts.
#[doc(hidden)]
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The commit of this build; empty if it is unknown.
#[doc(hidden)]
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}

/// The text after `Git SHA:`. The commit is build metadata, as in Semantic Versioning.
pub(crate) fn build_with_commit() -> String {
    match commit() {
        "" => BUILD.into(),
        commit => format!("{BUILD}+{commit}"),
    }
}

/// The oldest compiler that can build this crate, for `--version`.
pub const COMPILER: &str = env!("CARGO_PKG_RUST_VERSION");

/// The architecture as Go names it.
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
    fn short_versions_end_with_the_minor() {
        assert_eq!(short(ANNOUNCED), "3.6");
    }
}

//! Parsing and comparison of the server versions that peers announce.
//!
//! etcd: rafthttp/util.go, `compareMajorMinorVersion`. The accepted syntax is that of etcd's semver library.

use std::{fmt, str::FromStr};

use go_fmt::quoted;

/// The cluster version that every member since 3.0 supports. A cluster runs at this version until the versions of all
/// its members are known (etcd: api/version/version.go, `MinClusterVersion`).
pub const MIN_CLUSTER_VERSION: Version = Version::new(3, 0, 0);

/// A server version. Pre-release and build metadata are parsed but discarded, because no check depends on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// Incremented by incompatible changes.
    pub major: u64,
    /// Incremented by each feature release.
    pub minor: u64,
    /// Incremented by bug fixes.
    pub patch: u64,
}

/// The string is not of the form `major.minor.patch`, optionally followed by `-pre` and `+meta`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} is not a version of the form 3.6.0", quoted(.0))]
pub struct VersionError(String);

impl Version {
    /// Creates the version `major.minor.patch`.
    pub const fn new(major: u64, minor: u64, patch: u64) -> Self {
        Version {
            major,
            minor,
            patch,
        }
    }

    /// Returns this version with the patch number set to 0, the form used for cluster and storage versions.
    pub const fn to_minor(self) -> Self {
        Version::new(self.major, self.minor, 0)
    }

    /// Returns the components that peers compare.
    pub const fn major_minor(self) -> (u64, u64) {
        (self.major, self.minor)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

impl FromStr for Version {
    type Err = VersionError;

    /// Parses strictly, because etcd members up to 3.7 crash on forms such as "3.6" and "v3.6.0".
    fn from_str(text: &str) -> Result<Self, VersionError> {
        parse(text).ok_or_else(|| VersionError(text.chars().take(64).collect()))
    }
}

fn parse(text: &str) -> Option<Version> {
    let (text, metadata) = split(text, '+');
    let (triple, pre_release) = split(text, '-');
    if ![metadata, pre_release]
        .into_iter()
        .flatten()
        .all(is_valid_suffix)
    {
        return None;
    }
    let mut numbers = triple.split('.').map(parse_number);
    let version = Version::new(numbers.next()??, numbers.next()??, numbers.next()??);
    numbers.next().is_none().then_some(version)
}

fn split(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
}

/// Parses a decimal number of at most 63 bits, as etcd does.
fn parse_number(digits: &str) -> Option<u64> {
    let all_digits = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    let value: i64 = all_digits.then(|| digits.parse().ok())??;
    u64::try_from(value).ok()
}

fn is_valid_suffix(text: &str) -> bool {
    text.split('.').all(|part| {
        !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_strict_semver_with_optional_suffixes() {
        for (text, version) in [
            ("3.6.0", Version::new(3, 6, 0)),
            ("3.5.30", Version::new(3, 5, 30)),
            ("3.8.0-alpha.0", Version::new(3, 8, 0)),
            ("3.6.0+git", Version::new(3, 6, 0)),
            ("3.6.0-rc.1+Not-provided", Version::new(3, 6, 0)),
        ] {
            assert_eq!(text.parse(), Ok(version), "{text}");
        }
        for text in [
            "",
            "3",
            "3.6",
            "v3.6.0",
            "3.6.0.1",
            "3.6.x",
            "3..0",
            "-1.2.3",
            "+3.6.0",
            "3.6.0-",
            "3.6.0+",
            "3.6.0-a..b",
            "3.6.0-ä",
            " 3.6.0",
            "3.6.0 ",
            "9223372036854775808.0.0",
            "not_decided",
        ] {
            assert!(text.parse::<Version>().is_err(), "{text}");
        }
    }

    #[test]
    fn displays_as_major_minor_patch() {
        assert_eq!(Version::new(3, 6, 16).to_string(), "3.6.16");
    }
}

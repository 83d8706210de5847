//! `etcdutl migrate`: prepares the database of a stopped member for another version of etcd.
//!
//! Like upstream etcdutl, it changes only the storage version (etcd: etcdutl/migrate_command.go). An online downgrade
//! does this automatically.

use std::{path::PathBuf, sync::Arc};

use clap::Args;
use go_fmt::quoted;
use kvstore::{
    offline::{self, OfflineError},
    pb::etcdserverpb::InternalRaftRequest,
    version::{STORAGE_VERSION_SINCE, Version},
};
use node_config::version::{highest, short};
use prost::Message;
use raft_node::{DurableLog, DurableLogError, DurableLogOptions, disk::RealDisk};
use transport_core::raftpb::{Entry, EntryType};

/// The oldest supported storage version.
const MIN_STORAGE_VERSION: Version = Version::new(3, 5, 0);

/// Why a database was not migrated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrateError {
    /// The target version is invalid.
    #[error("{0}")]
    InvalidTarget(String),
    /// There is no migration path between the two versions.
    #[error("cannot create migration plan: {0}")]
    Plan(String),
    /// The WAL contains entries that require a newer version than the target.
    #[error(
        "cannot downgrade storage, WAL contains newer entries, as the target version ({target}) is lower than the \
         version ({needed}) detected from WAL logs"
    )]
    WalTooNew { target: Version, needed: Version },
    /// The WAL cannot be read.
    #[error("failed to read wal: {0}")]
    WalUnreadable(#[from] DurableLogError),
    /// The database is invalid or in use.
    #[error(transparent)]
    File(#[from] OfflineError),
}

/// Changes the storage version of a stopped member's database
#[derive(Args)]
pub(crate) struct Migrate {
    /// Data directory of the member
    #[arg(long)]
    data_dir: PathBuf,
    /// Target storage version, as X.Y; at least 3.5
    #[arg(long)]
    target_version: String,
    /// Change the version even if that version of etcd may be unable to read the data
    #[arg(long)]
    force: bool,
}

impl Migrate {
    /// Runs the command.
    pub(crate) fn run(&self) -> Result<(), MigrateError> {
        let target = parse_target(&self.target_version)?;
        let member_dir = self.data_dir.join("member");
        let mut is_forced = false;
        let previous_version = offline::migrate(&member_dir.join("snap/db"), |current| {
            if current == target {
                return Ok(target);
            }
            let disk = Arc::new(RealDisk);
            let log = DurableLogOptions::new(disk, member_dir.join("wal"), member_dir.join("snap"));
            let entries = DurableLog::read_entries(&log)?;
            match check_migration(current, target, highest(), &entries) {
                Err(error) if self.force => {
                    tracing::info!(%error, "normal migrate failed, trying with force");
                    is_forced = true;
                }
                result => result?,
            }
            Ok::<_, MigrateError>(target)
        })?;
        let storage_version = short(target);
        if previous_version == target {
            tracing::info!(storage_version, "storage version up-to-date");
        } else if !is_forced {
            tracing::info!(new_storage_version = %target, "updated storage version");
        } else if target < STORAGE_VERSION_SINCE {
            tracing::warn!("forcefully cleared storage version");
        } else {
            tracing::warn!(storage_version, "forcefully set storage version");
        }
        Ok(())
    }
}

/// Parses X.Y. The error messages match etcdutl's.
fn parse_target(text: &str) -> Result<Version, MigrateError> {
    let number = |part: &str| {
        let invalid = format!(
            "failed to parse target version: strconv.ParseInt: parsing {}: invalid syntax",
            quoted(part)
        );
        part.parse()
            .map_err(|_| MigrateError::InvalidTarget(invalid))
    };
    let version = match text.split('.').collect::<Vec<_>>()[..] {
        [major, minor] => Version::new(number(major)?, number(minor)?, 0),
        _ => {
            let message = format!(
                "wrong target version format, expected \"X.Y\", got {}",
                quoted(text)
            );
            return Err(MigrateError::InvalidTarget(message));
        }
    };
    if version < MIN_STORAGE_VERSION {
        let message = format!(
            "target version {} not supported. Minimal \"3.5\"",
            quoted(text)
        );
        return Err(MigrateError::InvalidTarget(message));
    }
    Ok(version)
}

/// Checks that a migration from `current` to `target` is possible. Neither version may be newer than `newest`. For a
/// downgrade, the target version of etcd must also understand all entries after the latest snapshot.
fn check_migration(
    current: Version,
    target: Version,
    newest: Version,
    entries: &[Entry],
) -> Result<(), MigrateError> {
    if current.major != target.major {
        let message = "changing major storage version is not supported";
        return Err(MigrateError::Plan(message.into()));
    }
    if current.max(target) > newest.to_minor() {
        // Find the first version on the migration path that is too new.
        let unknown = if current < target {
            Version::new(newest.major, newest.minor.max(current.minor) + 1, 0)
        } else {
            current
        };
        let message = format!(
            "version \"{unknown}\" is not supported; the limit is {}, and ETCD_ANNOUNCED_SERVER_VERSION overrides it",
            short(newest)
        );
        return Err(MigrateError::Plan(message));
    }
    match entries.iter().filter_map(required_version).max() {
        Some(needed) if target < current && target < needed => {
            Err(MigrateError::WalTooNew { target, needed })
        }
        _ => Ok(()),
    }
}

/// Returns the minimum etcd version that understands an entry, or `None` if [`MIN_STORAGE_VERSION`] does. The only entry that needs
/// a newer version is a request used by etcd's downgrade tests, which names the version itself.
fn required_version(entry: &Entry) -> Option<Version> {
    if entry.kind() != Some(EntryType::Normal) {
        return None;
    }
    let request = InternalRaftRequest::decode(entry.data.clone()).ok()?;
    let version = request.downgrade_version_test?.ver.parse();
    Some(STORAGE_VERSION_SINCE.max(version.unwrap_or(MIN_STORAGE_VERSION)))
}

#[cfg(test)]
mod tests {
    use kvstore::pb::etcdserverpb::{DowngradeVersionTestRequest, PutRequest};

    use super::*;

    #[test]
    fn the_target_must_be_a_supported_major_minor_version() {
        assert_eq!(parse_target("3.6").unwrap(), Version::new(3, 6, 0));
        for (text, expected) in [
            (
                "3.6.0",
                r#"wrong target version format, expected "X.Y", got "3.6.0""#,
            ),
            (
                "3.a",
                r#"failed to parse target version: strconv.ParseInt: parsing "a": invalid syntax"#,
            ),
            (
                "3.4",
                r#"target version "3.4" not supported. Minimal "3.5""#,
            ),
        ] {
            assert_eq!(parse_target(text).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn a_migration_needs_known_versions_and_a_log_that_the_target_understands() {
        let v = |minor| Version::new(3, minor, 0);
        let entry = |request: InternalRaftRequest| Entry {
            data: request.encode_to_vec().into(),
            ..Entry::default()
        };
        let put = entry(InternalRaftRequest {
            put: Some(PutRequest::default()),
            ..InternalRaftRequest::default()
        });
        let version_entry = |ver: &str| {
            let ver = ver.into();
            entry(InternalRaftRequest {
                downgrade_version_test: Some(DowngradeVersionTestRequest { ver }),
                ..InternalRaftRequest::default()
            })
        };
        let migration_error = |current, target, entry: &Entry| {
            let result = check_migration(v(current), v(target), v(7), std::slice::from_ref(entry));
            result.err().map(|error| error.to_string())
        };
        for (current, target) in [(5, 6), (6, 5), (5, 7), (7, 6)] {
            assert_eq!(migration_error(current, target, &put), None);
        }
        for (current, target, unknown) in [(7, 8, 8), (5, 9, 8), (8, 9, 9), (8, 7, 8)] {
            let expected = format!(
                "cannot create migration plan: version \"3.{unknown}.0\" is not supported; the limit is 3.7, and \
                 ETCD_ANNOUNCED_SERVER_VERSION overrides it"
            );
            assert_eq!(migration_error(current, target, &put), Some(expected));
        }
        for (target, ver, needed) in [
            (5, "3.6.0", "3.6.0"),
            (5, "3.5.0", "3.6.0"),
            (6, "3.7.0", "3.7.0"),
        ] {
            let error = migration_error(7, target, &version_entry(ver)).unwrap();
            assert!(error.contains(&format!("({needed}) detected")), "{error}");
        }
        assert_eq!(migration_error(6, 7, &version_entry("3.9.0")), None);
        assert_eq!(migration_error(7, 6, &version_entry("3.6.0")), None);
    }
}

//! Classifies server failures by the [`Corruption`] they indicate.
//!
//! Invariants: classification depends only on error types and files, never on error messages. If a late-mounted volume
//! or a wrong flag could explain a failure, the member's own files are not considered proof of corruption. The matches
//! have no wildcard arm, so every new error must be classified.

use std::{fs, path::Path};

use node_member_core::{
    bootstrap::{boot::BootError, history, lost_data},
    data_fault,
    server::RunningMember,
};
use raft_node::Corruption;

use crate::start::StartError;

/// Returns the kind of corruption if a startup failure was caused by the member's data.
pub(super) fn startup_failure(error: &StartError) -> Option<Corruption> {
    use StartError::*;
    match error {
        Boot(error) => boot_failure(error),
        Log(error) => error.corruption(),
        Store(error) => data_fault::classify_open_error(error),
        Node(error) => error.corruption(),
        DatabaseMissing(path) if is_volume_mounted(path) => Some(Corruption::Missing),
        LogLost { wal_dir, .. } if history::had_wal_in(wal_dir) => Some(Corruption::Missing),
        DatabaseMissing(_) | LogLost { .. } | Inconsistent(_) => Some(Corruption::Mismatch),
        Listen(_) | Files(_) | Conversion(_) | Version(_) | Tls(_) | Transport(_) | Threads(_)
        | Tokens(_) | Discovery(..) | Collector(_) | Url(_) | Unconfirmed(_) | QuorumExists
        | Lifecycle(_) => None,
        #[cfg(feature = "backup")]
        Backup(_) => None,
    }
}

/// Returns the kind of corruption if a running member terminated because of its data.
pub(super) fn runtime_failure(member: &RunningMember) -> Option<Corruption> {
    if lost_data::has_marker(&member.config, member.id()) {
        return Some(Corruption::Mismatch);
    }
    let is_corrupt = member.reader.has_found_corruption();
    (member.node.corruption()).or(is_corrupt.then_some(Corruption::Corrupt))
}

/// Whether the member's other files show that the volume holding `database` is mounted.
fn is_volume_mounted(database: &Path) -> bool {
    let has_files = |dir: &Path| fs::read_dir(dir).is_ok_and(|mut names| names.next().is_some());
    (database.parent())
        .is_some_and(|snap| has_files(snap) || history::had_wal_in(&snap.with_file_name("wal")))
}

fn boot_failure(error: &BootError) -> Option<Corruption> {
    use BootError::*;
    match error {
        Log(error) => error.corruption(),
        // The cluster already knows this member, but there is no WAL.
        Bootstrapped(_) => Some(Corruption::Missing),
        Cluster(_)
        | Join(_)
        | Registry(_)
        | Srv(_)
        | Unlisted(_)
        | OtherMember { .. }
        | V2Data(_)
        | LogOfOtherMember { .. }
        | Interrupted(_)
        | Directory { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use node_config::Config;
    use raft_node::DurableLogError;

    use super::*;

    fn config(data_dir: &Path, flags: &[&str]) -> Config {
        let dir = format!("--data-dir={}", data_dir.display());
        let config = Config::from_flags(&[&[&*dir], flags].concat()).unwrap();
        fs::create_dir_all(config.snap_dir()).unwrap();
        config
    }

    #[test]
    fn a_wal_is_classified_as_missing_only_if_it_was_last_in_the_data_dir() {
        let data_dir = tempfile::tempdir().unwrap();
        let default_config = config(data_dir.path(), &[]);
        let separate_wal_config = config(data_dir.path(), &["--wal-dir=/nonexistent/wal"]);
        let classify_lost_wal = |config: &Config| {
            let wal_dir = config.wal_dir();
            startup_failure(&StartError::LogLost { index: 9, wal_dir }).unwrap()
        };
        assert_eq!(
            classify_lost_wal(&default_config),
            Corruption::Mismatch,
            "Go's directory"
        );
        fs::create_dir(default_config.wal_dir()).unwrap();
        history::record_wal_location(&default_config);
        assert_eq!(classify_lost_wal(&default_config), Corruption::Missing);
        assert_eq!(
            classify_lost_wal(&separate_wal_config),
            Corruption::Mismatch,
            "a wrong flag"
        );
        history::record_wal_location(&separate_wal_config);
        assert_eq!(
            classify_lost_wal(&separate_wal_config),
            Corruption::Mismatch,
            "a late volume"
        );
        assert_eq!(
            classify_lost_wal(&default_config),
            Corruption::Mismatch,
            "a forgotten flag"
        );
    }

    #[test]
    fn a_database_is_missing_only_if_its_volume_is_mounted() {
        let data_dir = tempfile::tempdir().unwrap();
        let config = config(data_dir.path(), &[]);
        let error = StartError::DatabaseMissing(config.database_path());
        assert_eq!(startup_failure(&error), Some(Corruption::Mismatch));
        fs::write(config.snap_dir().join("1.snap"), "").unwrap();
        assert_eq!(startup_failure(&error), Some(Corruption::Missing));
    }

    #[test]
    fn a_lost_data_marker_is_always_classified_as_a_mismatch() {
        for marker in ["it started empty", "counts entry 9 as stored here", ""] {
            let error = BootError::Log(DurableLogError::Lost(marker.into()));
            assert_eq!(startup_failure(&error.into()), Some(Corruption::Mismatch));
        }
    }
}

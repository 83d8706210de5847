//! Classifies server failures by the [`Damage`] they indicate.
//!
//! Invariants: classification depends only on error types and files, never on error messages. If a late-mounted volume
//! or a wrong flag could explain a failure, the member's own files are not considered proof of damage. The matches have
//! no wildcard arm, so every new error must be classified.

use std::{fs, path::Path};

use node_member_core::{
    bootstrap::{boot::BootError, history, lost_data},
    damage,
    server::RunningMember,
};
use raft_node::Damage;

use crate::start::StartError;

/// Returns the damage if a startup failure was caused by the member's data.
pub(super) fn at_start(error: &StartError) -> Option<Damage> {
    use StartError::*;
    match error {
        Boot(error) => of_boot(error),
        Log(error) => error.damage(),
        Store(error) => damage::of_store(error),
        Node(error) => error.damage(),
        DatabaseMissing(path) if is_volume_there(path) => Some(Damage::Missing),
        LogLost { wal_dir, .. } if history::had_log_in(wal_dir) => Some(Damage::Missing),
        DatabaseMissing(_) | LogLost { .. } | Inconsistent(_) => Some(Damage::Mismatch),
        Listen(_) | Files(_) | Conversion(_) | Version(_) | Tls(_) | Transport(_) | Threads(_)
        | Tokens(_) | Discovery(..) | Collector(_) | Url(_) => None,
    }
}

/// Returns the damage if a running member terminated because of its data.
pub(super) fn at_end(member: &RunningMember) -> Option<Damage> {
    if lost_data::is_noted(&member.config, member.id()) {
        return Some(Damage::Mismatch);
    }
    let is_corrupt = member.reader.has_found_corruption();
    (member.node.damage()).or(is_corrupt.then_some(Damage::Corrupt))
}

/// Whether the member's other files show that the volume holding `database` is mounted.
fn is_volume_there(database: &Path) -> bool {
    let has_files = |dir: &Path| fs::read_dir(dir).is_ok_and(|mut names| names.next().is_some());
    (database.parent())
        .is_some_and(|snap| has_files(snap) || history::had_log_in(&snap.with_file_name("wal")))
}

fn of_boot(error: &BootError) -> Option<Damage> {
    use BootError::*;
    match error {
        Log(error) => error.damage(),
        // The cluster already knows this member, but there is no WAL.
        Bootstrapped(_) => Some(Damage::Missing),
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

    fn config(data: &Path, flags: &[&str]) -> Config {
        let dir = format!("--data-dir={}", data.display());
        let config = Config::from_flags(&[&[&*dir], flags].concat()).unwrap();
        fs::create_dir_all(config.snap_dir()).unwrap();
        config
    }

    #[test]
    fn a_log_is_missing_only_where_the_last_start_had_it_beside_the_database() {
        let data = tempfile::tempdir().unwrap();
        let usual = config(data.path(), &[]);
        let apart = config(data.path(), &["--wal-dir=/nonexistent/wal"]);
        let without_log = |config: &Config| {
            let wal_dir = config.wal_dir();
            at_start(&StartError::LogLost { index: 9, wal_dir }).unwrap()
        };
        assert_eq!(without_log(&usual), Damage::Mismatch, "Go's directory");
        fs::create_dir(usual.wal_dir()).unwrap();
        history::note_place_of_log(&usual);
        assert_eq!(without_log(&usual), Damage::Missing);
        assert_eq!(without_log(&apart), Damage::Mismatch, "a wrong flag");
        history::note_place_of_log(&apart);
        assert_eq!(without_log(&apart), Damage::Mismatch, "a late volume");
        assert_eq!(without_log(&usual), Damage::Mismatch, "a forgotten flag");
    }

    #[test]
    fn a_database_is_missing_only_if_its_volume_is_there() {
        let data = tempfile::tempdir().unwrap();
        let config = config(data.path(), &[]);
        let error = StartError::DatabaseMissing(config.database_path());
        assert_eq!(at_start(&error), Some(Damage::Mismatch));
        fs::write(config.snap_dir().join("1.snap"), "").unwrap();
        assert_eq!(at_start(&error), Some(Damage::Missing));
    }

    #[test]
    fn no_note_of_lost_data_is_a_local_proof() {
        for note in ["it started empty", "counts entry 9 as stored here", ""] {
            let error = BootError::Log(DurableLogError::Lost(note.into()));
            assert_eq!(at_start(&error.into()), Some(Damage::Mismatch));
        }
    }
}

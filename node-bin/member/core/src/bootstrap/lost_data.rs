//! Self-fencing. Once a member's data is known not to match the cluster, the marker file `member/ID.lost` prevents it
//! from starting.

use std::{fs, path::PathBuf};

use node_config::Config;
use raft_node::{DurableLog, disk::RealDisk};
use raft_node_runtime::marker;
use transport_core::MemberId;

/// Whether the WAL shows that its member bootstrapped the cluster alone and never added another member. Returns false
/// if the WAL starts with a snapshot, as it does after a restore or a long run, because the early entries are gone.
pub fn has_founded_alone(log: &DurableLog) -> bool {
    log.has_founded_alone()
}

/// A member has lost its data.
#[derive(Debug, thiserror::Error)]
#[error(
    "{reason}. Member {id} will not start while {} exists. Next step: {step}. \
     Runbook: node-bin/docs/runbooks/lost-data.md",
    note.display()
)]
pub struct LostData {
    id: MemberId,
    reason: String,
    note: PathBuf,
    step: String,
}

/// Returns the next step for the member's mode. It destroys nothing, because the member knows only that its data
/// differs from the cluster's, not which of the two should be kept.
fn next_step(config: &Config) -> String {
    let mut dirs = config.data_dir.display().to_string();
    if !config.wal_dir().starts_with(&config.data_dir) {
        dirs += &format!(" and {}", config.wal_dir().display());
    }
    let flag = match &config.healing {
        None => return format!("check that the correct volume is mounted at {dirs}"),
        Some(_) if config.has_members_file() => "--members-file",
        Some(_) => "--self-heal",
    };
    format!(
        "confirm that the other members are healthy and have your data, then move the contents of {dirs} to a safe \
         place and restart this member; with {flag}, it rejoins the cluster automatically"
    )
}

fn note_of(config: &Config, id: MemberId) -> PathBuf {
    marker::path(&config.member_dir(), id, marker::LOST)
}

/// Writes the marker file, which prevents the next start. This function blocks.
pub fn record(config: &Config, id: MemberId, reason: String) -> LostData {
    let note = note_of(config, id);
    if let Err(error) = marker::write(&RealDisk, &note, &format!("{reason}\n")) {
        tracing::error!(path = %note.display(), %error, "failed to write the marker file that records this member's data loss; do not restart the member");
    }
    LostData {
        id,
        reason,
        note,
        step: next_step(config),
    }
}

/// Whether the marker file exists.
#[doc(hidden)]
pub fn is_noted(config: &Config, id: MemberId) -> bool {
    note_of(config, id).exists()
}

/// Fails if the marker file exists. With `--force-new-cluster`, the operator has chosen to keep this data, so the
/// marker is removed instead.
pub fn check(config: &Config, id: MemberId) -> Result<(), LostData> {
    let note = note_of(config, id);
    let files = fs::read_dir(config.member_dir()).into_iter().flatten();
    for other in files.flatten().map(|file| file.path()) {
        if other != note && other.extension() == Some(marker::LOST.as_ref()) {
            tracing::warn!(note = %other.display(), local_member_id = %id, "ignoring a data-loss marker file that belongs to another member; you can delete it");
        }
    }
    if !is_noted(config, id) {
        return Ok(());
    }
    // The marker counts even if it is unreadable because another user wrote it.
    let text = marker::read(&RealDisk, &note)
        .ok()
        .flatten()
        .unwrap_or_default();
    if config.force_new_cluster && fs::remove_file(&note).is_ok() {
        return Ok(());
    }
    let reason = match text.trim() {
        "" => "this member has lost data".into(),
        reason => reason.into(),
    };
    Err(LostData {
        id,
        reason,
        note,
        step: next_step(config),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_step_depends_on_the_mode_and_names_both_directories() {
        let step = |flag| next_step(&Config::from_flags(&["--data-dir=/d", flag]).unwrap());
        assert!(step("--wal-dir=/w").ends_with("is mounted at /d and /w"));
        assert!(step("--self-heal").contains("contents of /d to a safe place"));
    }

    #[test]
    fn a_note_stops_only_its_member_and_yields_to_a_forced_start() {
        let data = tempfile::tempdir().unwrap();
        let flag = format!("--data-dir={}", data.path().display());
        let config = Config::from_flags(&[&flag]).unwrap();
        fs::create_dir(config.member_dir()).unwrap();
        let first = record(&config, MemberId(1), "why".into()).to_string();
        assert_eq!(check(&config, MemberId(1)).unwrap_err().to_string(), first);
        assert!(check(&config, MemberId(2)).is_ok());
        let forced = Config::from_flags(&[&flag, "--force-new-cluster"]).unwrap();
        assert!(check(&forced, MemberId(1)).is_ok());
        assert!(check(&config, MemberId(1)).is_ok());
    }
}

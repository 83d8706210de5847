//! `doctor --backup`: performs a trial restore of a snapshot file and compares the result with the cluster.

use std::{
    fs, io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

use kvstore::{
    KeyValueHash,
    offline::{self, OfflineError, RestoreOptions, SnapshotStatus},
    pb::etcdserverpb::StatusRequest,
};
use node_checks::{Hash, text::size};
use node_cli::{
    ToolError,
    cleanup::Cleanup,
    client::{Connection, SHORT_TIMEOUT},
    larger_revision_bump,
    output::pluralize,
    password::Input,
    snapshot_file,
};
use serde_json::json;
use transport_core::raftpb::SnapshotMetadata;

use super::{
    Diagnosis, PROBLEMS, UNKNOWN,
    observe::{Observer, reason},
};

pub(super) async fn check(
    file: &Path,
    connection: &Connection,
    trusts_advertised: bool,
) -> Result<Diagnosis, ToolError> {
    let client = connection.client(SHORT_TIMEOUT, Input::Unused)?;
    let temp_dir_error = |error: &dyn ToString| {
        let error = error.to_string();
        ToolError::Other(format!(
            "cannot perform a trial restore: {error}; set TMPDIR to a writable directory with enough space"
        ))
    };
    let restored = with_temporary_file(|copy| restore(file, copy));
    let (status, hash) = match restored.map_err(|error| temp_dir_error(&error))? {
        Ok(restored) => restored,
        Err(OfflineError::Io { path, source, .. }) if path != file => {
            return Err(temp_dir_error(&source));
        }
        Err(error) => {
            let error = snapshot_file::explain(&error, file);
            return Ok(Diagnosis {
                text: format!(
                    "PROBLEM  {} cannot be restored: {error}\n  Do: Take a new backup now.",
                    file.display()
                ),
                json: json!({ "verdict": "problem", "restores": false, "why": error }),
                status: PROBLEMS,
            });
        }
    };

    let revision = hash.revision;
    let current = client.call(StatusRequest {}).await;
    let age = current.map(|status| status.header.unwrap_or_default().revision - revision);
    let not_compared = |explanation: String| {
        (
            None,
            format!(
                "The snapshot could not be compared with this cluster, so it may be from another one: {explanation}."
            ),
        )
    };
    let (is_equal, explanation) = match &age {
        Err(error) => not_compared(reason(error)),
        Ok(..0) => (
            Some(false),
            "The snapshot is newer than the cluster. Either it is from another cluster, or this cluster has since been restored.".into(),
        ),
        Ok(_) => match Observer::find_members(connection, Vec::new(), trusts_advertised).await {
            Err(error) => not_compared(error.to_string()),
            Ok(observer) => match compare(&hash, &observer.hashes(revision).await) {
                Err(explanation) => not_compared(explanation),
                Ok(true) => (Some(true), "The snapshot's hash matches the cluster's at that revision, so it contains this cluster's data.".into()),
                Ok(false) => (
                    Some(false),
                    "The snapshot's hash differs from the cluster's at that revision. It is from another cluster or a corrupt member.".into(),
                ),
            },
        },
    };
    let age = age.ok().and_then(|age| usize::try_from(age).ok());
    let age_text = age.map_or(String::new(), |age| {
        let mut text = format!(" The cluster is {} ahead.", pluralize(age, "revision"));
        if let Some(bump) = larger_revision_bump(age as u64) && is_equal != Some(false) {
            text += &format!(
                " To restore it without lowering the revision, pass --bump-revision={bump} --mark-compacted."
            );
        }
        text
    });
    let (verdict, label, exit_status) = match is_equal {
        Some(true) => ("fine", "", 0),
        Some(false) => ("problem", "PROBLEM  ", PROBLEMS),
        None => ("unknown", "UNKNOWN  ", UNKNOWN),
    };
    Ok(Diagnosis {
        text: format!(
            "{} has a valid checksum and can be restored: {} in {}, at revision {revision}.{age_text}\n{label}{explanation}",
            file.display(),
            pluralize(status.total_keys, "key"),
            size(status.total_size as f64),
        ),
        json: json!({
            "verdict": verdict,
            "restores": true,
            "keys": status.total_keys,
            "bytes": status.total_size,
            "revision": revision,
            "revisions_since": age,
            "equals_cluster": is_equal,
            "why": explanation,
        }),
        status: exit_status,
    })
}

/// Whether the hash of the snapshot file matches the cluster's data. A single matching member is not enough, because
/// the file may come from a corrupt member. A majority of all members must agree.
fn compare(local: &KeyValueHash, member_hashes: &[Result<Hash, String>]) -> Result<bool, String> {
    let comparable = member_hashes
        .iter()
        .flatten()
        .filter(|hash| hash.compact_revision == local.compact_revision);
    let (equal, different): (Vec<&Hash>, _) = comparable.partition(|hash| hash.value == local.hash);
    match (equal.len(), different.len()) {
        (0, 0) => Err(match member_hashes {
            [Err(explanation), ..] if member_hashes.iter().all(Result::is_err) => {
                explanation.clone()
            }
            _ => "the snapshot and the cluster were compacted at different revisions".into(),
        }),
        (equal, _) if 2 * equal > member_hashes.len() => Ok(true),
        (_, different) if 2 * different > member_hashes.len() => Ok(false),
        (equal, different) => Err(format!(
            "of {} members, {equal} have the same hash and {different} a different one, so there is no majority",
            member_hashes.len()
        )),
    }
}

/// Runs `work` with the path of an empty file in `TMPDIR`, which an interruption does not leave behind.
fn with_temporary_file<T>(work: impl FnOnce(&Path) -> T) -> io::Result<T> {
    let (file, name) = tempfile::NamedTempFile::new()?.into_parts();
    // On Linux, this path still opens the file after it has been unlinked.
    let unnamed = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    if unnamed.exists() {
        name.close()?;
        return Ok(work(&unnamed));
    }
    let path = name.to_path_buf();
    let _cleanup = Cleanup::on_signal(move || drop(fs::remove_file(path)))?;
    Ok(work(&name))
}

/// Verifies the checksum, restores the database, and reads every key in it.
fn restore(
    file: &Path,
    destination: &Path,
) -> Result<(SnapshotStatus, KeyValueHash), OfflineError> {
    let metadata = SnapshotMetadata::default();
    offline::restore(
        file,
        destination,
        Vec::new(),
        metadata,
        RestoreOptions::default(),
    )?;
    Ok((
        offline::status(destination)?,
        offline::hash_kv(destination, 0)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn the_trial_restore_file_is_unlinked() {
        use std::os::unix::fs::MetadataExt;
        let links = with_temporary_file(|path| fs::metadata(path).unwrap().nlink());
        assert_eq!(links.unwrap(), 0);
    }

    #[test]
    fn the_backup_hash_is_compared_with_the_hash_of_a_majority_of_members() {
        let local = KeyValueHash {
            hash: 1,
            revision: 9,
            compact_revision: 0,
        };
        let compare_with = |values: &[u32]| {
            let hash = |value: &u32| {
                Some(*value).filter(|value| *value > 0).map(|value| Hash {
                    value,
                    compact_revision: 0,
                })
            };
            let member_hashes: Vec<_> = values
                .iter()
                .map(|value| hash(value).ok_or("down".to_owned()))
                .collect();
            compare(&local, &member_hashes).ok()
        };
        let actual = [
            [1, 2, 2],
            [2, 1, 1],
            [1, 0, 0],
            [2, 0, 0],
            [1, 2, 0],
            [0, 0, 0],
        ]
        .map(|values| compare_with(&values));
        assert_eq!(actual, [Some(false), Some(true), None, None, None, None]);
    }
}

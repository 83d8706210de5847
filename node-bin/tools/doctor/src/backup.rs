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
    client::{Connection, SHORT},
    output::counted,
    password::Input,
    snapshot_file,
};
use serde_json::json;
use transport_core::raftpb::SnapshotMetadata;

use super::{
    Diagnosis, PROBLEMS, UNKNOWN,
    observe::{Observer, reason},
};

pub(super) async fn check(file: &Path, connection: &Connection) -> Result<Diagnosis, ToolError> {
    let client = connection.client(SHORT, Input::Unused)?;
    let no_place = |error: &dyn ToString| {
        let error = error.to_string();
        ToolError::Other(format!(
            "cannot perform a trial restore: {error}; set TMPDIR to a writable directory with enough space"
        ))
    };
    let restored = with_temporary_file(|copy| restore(file, copy));
    let (status, hash) = match restored.map_err(|error| no_place(&error))? {
        Ok(restored) => restored,
        Err(OfflineError::Io { path, source, .. }) if path != file => {
            return Err(no_place(&source));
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
    let not_compared = |why: String| {
        (
            None,
            format!(
                "The snapshot could not be compared with this cluster, so it may be from another one: {why}."
            ),
        )
    };
    let (is_equal, why) = match &age {
        Err(error) => not_compared(reason(error)),
        Ok(..0) => (
            Some(false),
            "The snapshot is newer than the cluster. Either it is from another cluster, or this cluster has since been restored.".into(),
        ),
        Ok(_) => match Observer::find_members(connection, Vec::new()).await {
            Err(error) => not_compared(error.to_string()),
            Ok(observer) => match compare(&hash, &observer.hashes(revision).await) {
                Err(why) => not_compared(why),
                Ok(true) => (Some(true), "The snapshot's hash matches the cluster's at that revision, so it contains this cluster's data.".into()),
                Ok(false) => (
                    Some(false),
                    "The snapshot's hash differs from the cluster's at that revision. It is from another cluster or a corrupt member.".into(),
                ),
            },
        },
    };
    let age = age.ok().and_then(|age| usize::try_from(age).ok());
    let since = age.map_or(String::new(), |age| {
        format!(" The cluster is {} ahead.", counted(age, "revision"))
    });
    let (verdict, label, exit_status) = match is_equal {
        Some(true) => ("fine", "", 0),
        Some(false) => ("problem", "PROBLEM  ", PROBLEMS),
        None => ("unknown", "UNKNOWN  ", UNKNOWN),
    };
    Ok(Diagnosis {
        text: format!(
            "{} has a valid checksum and can be restored: {} in {}, at revision {revision}.{since}\n{label}{why}",
            file.display(),
            counted(status.total_keys, "key"),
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
            "why": why,
        }),
        status: exit_status,
    })
}

/// Whether the hash of the snapshot file matches the cluster's data. A single matching member is not enough, because
/// the file may come from a corrupt member. A majority of all members must agree.
fn compare(own: &KeyValueHash, theirs: &[Result<Hash, String>]) -> Result<bool, String> {
    let comparable = theirs
        .iter()
        .flatten()
        .filter(|hash| hash.compact_revision == own.compact_revision);
    let (equal, other): (Vec<&Hash>, _) = comparable.partition(|hash| hash.value == own.hash);
    match (equal.len(), other.len()) {
        (0, 0) => Err(match theirs {
            [Err(why), ..] if theirs.iter().all(Result::is_err) => why.clone(),
            _ => "the snapshot and the cluster were compacted at different revisions".into(),
        }),
        (equal, _) if 2 * equal > theirs.len() => Ok(true),
        (_, other) if 2 * other > theirs.len() => Ok(false),
        (equal, other) => Err(format!(
            "of {} members, {equal} have the same hash and {other} a different one, so there is no majority",
            theirs.len()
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
fn restore(file: &Path, to: &Path) -> Result<(SnapshotStatus, KeyValueHash), OfflineError> {
    let begin = SnapshotMetadata::default();
    offline::restore(file, to, Vec::new(), begin, RestoreOptions::default())?;
    Ok((offline::status(to)?, offline::hash_kv(to, 0)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn the_trial_copy_has_no_name() {
        use std::os::unix::fs::MetadataExt;
        let links = with_temporary_file(|path| fs::metadata(path).unwrap().nlink());
        assert_eq!(links.unwrap(), 0);
    }

    #[test]
    fn a_majority_decides_if_the_members_differ() {
        let own = KeyValueHash {
            hash: 1,
            revision: 9,
            compact_revision: 0,
        };
        let beside = |values: &[u32]| {
            let hash = |value: &u32| {
                Some(*value).filter(|value| *value > 0).map(|value| Hash {
                    value,
                    compact_revision: 0,
                })
            };
            let theirs: Vec<_> = values
                .iter()
                .map(|value| hash(value).ok_or("down".to_owned()))
                .collect();
            compare(&own, &theirs).ok()
        };
        let found = [
            [1, 2, 2],
            [2, 1, 1],
            [1, 0, 0],
            [2, 0, 0],
            [1, 2, 0],
            [0, 0, 0],
        ]
        .map(|values| beside(&values));
        assert_eq!(found, [Some(false), Some(true), None, None, None, None]);
    }
}

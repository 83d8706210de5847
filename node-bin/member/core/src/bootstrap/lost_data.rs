//! Self-fencing. Once a member's data is known not to match the cluster, the marker file `member/ID.lost` prevents it
//! from starting. Every rule that fences a member does so through this module, which also chooses the advice.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use node_config::Config;
use raft_node::{DurableLog, disk::RealDisk};
use raft_node_runtime::marker::{Marker, MarkerKind};
use tokio::{task::spawn_blocking, time::timeout};
use transport_core::MemberId;

/// Timeout for writing the marker file, after which the member exits anyway.
const MARKER_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Introduces advice in a marker file. It is stored if a later start could not derive it.
const NEXT_STEP_PREFIX: &str = "\nNext step: ";
/// File name prefix of the snapshot `rescued-SECONDS.db`, which a member saves if its database is deleted while it runs.
pub const RESCUED_PREFIX: &str = "rescued-";

/// Whether the WAL shows that its member bootstrapped the cluster alone and never added another member. Returns false
/// if the WAL starts with a snapshot, as it does after a restore or a long run, because the early entries are gone.
pub fn has_bootstrapped_alone(log: &DurableLog) -> bool {
    log.has_bootstrapped_alone()
}

/// Returns the path of a rescued snapshot in the data directory, or of the file left by a failed attempt to save one.
/// Either proves that a member has lost its files.
pub fn rescued_snapshot(config: &Config) -> Option<PathBuf> {
    let mut entries = fs::read_dir(&config.data_dir).ok()?.flatten();
    let snapshot = entries.find(|entry| {
        entry
            .file_name()
            .to_string_lossy()
            .starts_with(RESCUED_PREFIX)
    });
    snapshot.map(|entry| entry.path())
}

/// A member has lost its data.
#[derive(Debug, thiserror::Error)]
#[error("{reason}. Member {id} will not start while {} exists. Next step: {step}", marker.display())]
pub struct LostData {
    id: MemberId,
    reason: String,
    marker: PathBuf,
    step: String,
}

impl LostData {
    fn new(config: &Config, id: MemberId, reason: String) -> LostData {
        LostData {
            id,
            reason,
            marker: marker(config, id).path().into(),
            step: next_step(config)
                + ". Runbook: node-bin/docs/runbooks/lost-data.md#empty-or-outdated-data-directory",
        }
    }
}

/// Returns the next step for the member's mode. It destroys nothing, because the member knows only that its data
/// differs from the cluster's, not which of the two should be kept.
fn next_step(config: &Config) -> String {
    let dirs = directories(config);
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

fn directories(config: &Config) -> String {
    let mut dirs = config.data_dir.display().to_string();
    if !config.wal_dir().starts_with(&config.data_dir) {
        dirs += &format!(" and {}", config.wal_dir().display());
    }
    dirs
}

fn marker(config: &Config, id: MemberId) -> Marker<'static> {
    Marker::new(&RealDisk, &config.member_dir(), id, MarkerKind::Lost)
}

/// Writes the marker file, which prevents the next start. This function blocks.
pub fn record(config: &Config, id: MemberId, reason: String) -> LostData {
    write(config, id, &reason);
    LostData::new(config, id, reason)
}

/// Like [`record`], but does not block, and gives up on a disk that hangs.
pub async fn fence(config: &Arc<Config>, id: MemberId, reason: String) -> LostData {
    write_with_timeout(config.clone(), id, reason.clone()).await;
    LostData::new(config, id, reason)
}

/// Like [`fence`], for a member that has just been restored from a snapshot. Its volume is the right one.
pub async fn fence_restored(config: &Arc<Config>, id: MemberId, reason: String) -> LostData {
    let step = format!(
        "to return to the snapshot, stop all members, move the contents of {} to a safe place, and restore this member \
         again together with all others, using a new --initial-cluster-token. To keep the running cluster's data \
         instead, replace this member. \
         Runbook: node-bin/docs/runbooks/lost-data.md#restored-member-conflicts-with-old-data",
        directories(config)
    );
    fence_with_step(config, id, reason, step).await
}

/// Like [`fence`], for a member that a recovery or a forced start has removed.
pub async fn fence_dropped(config: &Arc<Config>, id: MemberId, reason: String) -> LostData {
    let rejoin = if config.has_members_file() {
        "restart this member"
    } else {
        "add this member again with `etcdctl member add`"
    };
    let step = format!(
        "move the contents of {} to a safe place, and {rejoin}. Runbook: node-bin/docs/runbooks/quorum-loss.md#recover",
        directories(config)
    );
    fence_with_step(config, id, reason, step).await
}

async fn fence_with_step(
    config: &Arc<Config>,
    id: MemberId,
    reason: String,
    step: String,
) -> LostData {
    write_with_timeout(
        config.clone(),
        id,
        format!("{reason}{NEXT_STEP_PREFIX}{step}"),
    )
    .await;
    LostData {
        step,
        ..LostData::new(config, id, reason)
    }
}

async fn write_with_timeout(config: Arc<Config>, id: MemberId, text: String) {
    let write_task = spawn_blocking(move || write(&config, id, &text));
    if timeout(MARKER_WRITE_TIMEOUT, write_task).await.is_err() {
        tracing::error!(
            "timed out writing the marker file that records this member's data loss; do not restart the member"
        );
    }
}

fn write(config: &Config, id: MemberId, text: &str) {
    let marker = marker(config, id);
    if let Err(error) = marker.write(&format!("{text}\n")) {
        tracing::error!(path = %marker.path().display(), %error, "failed to write the marker file that records this member's data loss; do not restart the member");
    }
}

/// Whether the marker file exists.
pub fn has_marker(config: &Config, id: MemberId) -> bool {
    marker(config, id).exists().unwrap_or(false)
}

/// Fails if the marker file exists. With `--force-new-cluster`, the operator has chosen to keep this data, so the
/// marker is removed instead.
pub fn check(config: &Config, id: MemberId) -> Result<(), LostData> {
    let marker = marker(config, id);
    for other in marker.siblings() {
        tracing::warn!(note = %other.display(), local_member_id = %id, "ignoring a data-loss marker file that belongs to another member; you can delete it");
    }
    if !has_marker(config, id) {
        return Ok(());
    }
    // The marker counts even if it is unreadable because another user wrote it.
    let text = marker.read().ok().flatten().unwrap_or_default();
    if config.force_new_cluster && marker.remove().is_ok() {
        return Ok(());
    }
    let lost_data = |reason: &str| LostData::new(config, id, reason.into());
    let text = text.trim();
    Err(match text.split_once(NEXT_STEP_PREFIX) {
        Some((reason, step)) => LostData {
            step: step.into(),
            ..lost_data(reason)
        },
        None if text.is_empty() => lost_data("this member has lost data"),
        None => lost_data(text),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_data_advice_depends_on_self_heal_and_names_the_data_and_wal_dirs() {
        let step = |flag| next_step(&Config::from_flags(&["--data-dir=/d", flag]).unwrap());
        assert!(step("--wal-dir=/w").ends_with("is mounted at /d and /w"));
        assert!(step("--self-heal").contains("contents of /d to a safe place"));
    }

    #[test]
    fn a_marker_blocks_only_its_member_and_is_removed_by_force_new_cluster() {
        let data = tempfile::tempdir().unwrap();
        let flag = format!("--data-dir={}", data.path().display());
        let config = Config::from_flags(&[&flag]).unwrap();
        fs::create_dir(config.member_dir()).unwrap();
        let first_error = record(&config, MemberId(1), "why".into()).to_string();
        assert_eq!(
            check(&config, MemberId(1)).unwrap_err().to_string(),
            first_error
        );
        assert!(check(&config, MemberId(2)).is_ok());
        let forced_config = Config::from_flags(&[&flag, "--force-new-cluster"]).unwrap();
        assert!(check(&forced_config, MemberId(1)).is_ok());
        assert!(check(&config, MemberId(1)).is_ok());
    }
}

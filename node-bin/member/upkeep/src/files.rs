//! Stops the member if its database file is deleted, moved or replaced, and rescues the data from the open file
//! descriptor. The WAL is monitored separately by the Raft node.
//!
//! The open file may be the last copy of the data, for example in a single-member cluster or if all data directories
//! were deleted. The operating system frees a deleted file as soon as the process exits.
//!
//! Invariants: a rescued copy contains every entry that this member has applied. While the copy is in the data
//! directory, the member neither bootstraps a cluster nor joins one under an ID that has started before.

use std::{error::Error, path::PathBuf, sync::Arc, time::Duration};

use aws_lc_rs::digest::{Context, SHA256};
use kvstore::{Reader, offline::SnapshotFile};
use node_config::Config;
use node_member_core::{bootstrap::lost_data::RESCUED_PREFIX, server::RunningMember};
use raft_node::{
    Corruption,
    disk::{Disk, RealDisk},
    wal::RECOVERY_ADVICE,
};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

/// Interval between two checks.
const INTERVAL: Duration = Duration::from_secs(2);
/// Number of consecutive checks that must find the database missing before the member stops. New writes are safe in the
/// WAL, so no harm is done if the file is quickly moved back.
const MAX_MISSES: u32 = 5;
/// Timeout for writing the rescued copy, per GiB of the database.
const RESCUE_TIMEOUT_PER_GIB: Duration = Duration::from_secs(600);
/// Buffer size for copying.
const COPY_BUFFER_BYTES: usize = 256 << 10;
/// `etcdutl repair`, which the exit message also suggests, has nothing to read once the files are gone.
const RUNBOOK_ADVICE: &str = "Before you move any files, read node-bin/docs/runbooks/lost-data.md#files-deleted-while-running";

/// Stops the Raft node if the database file disappears.
pub(super) async fn watch(member: Arc<RunningMember>) {
    let mut misses = 0;
    while misses < MAX_MISSES {
        sleep(INTERVAL).await;
        let reader = member.reader.clone();
        let is_gone = spawn_blocking(move || reader.file_is_gone()).await;
        misses = if is_gone.unwrap_or(false) {
            misses + 1
        } else {
            0
        };
    }
    let reason = format!(
        "{} was deleted, moved or replaced while the member ran; if it was moved, move it back before the next start; \
         {RECOVERY_ADVICE}",
        member.config.database_path().display()
    );
    member.node.fail(Corruption::Missing, reason);
}

/// Rescues the database of a failed member if its file is gone. Returns `reason` with the outcome appended.
pub async fn rescue(member: &RunningMember, reason: String) -> String {
    if member.node.corruption() != Some(Corruption::Missing) {
        return reason;
    }
    let config = member.config.clone();
    let reader = member.reader.clone();
    let save_task = async {
        // Stopping makes the store commit what it has applied, and prevents further changes.
        member.node.stop().await;
        spawn_blocking(move || reader.file_is_gone().then(|| save(&config, &reader))).await
    };
    let gibibytes = 1 + (member.reader.size() >> 30) as u32;
    let failure = match timeout(RESCUE_TIMEOUT_PER_GIB * gibibytes, save_task).await {
        Ok(Ok(None)) => return reason,
        Ok(Ok(Some(Ok(path)))) => {
            return format!(
                "{reason}. {RUNBOOK_ADVICE}. The member saved its data to the snapshot file {}",
                path.display()
            );
        }
        Ok(Ok(Some(Err(error)))) => error.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    format!("{reason}. {RUNBOOK_ADVICE}. The member could not save its data: {failure}")
}

/// Writes the database as a snapshot file, including its checksum.
fn save(config: &Config, reader: &Reader) -> Result<PathBuf, Box<dyn Error + Send + Sync>> {
    let seconds = node_go::clock::unix_time().as_secs();
    let path = config
        .data_dir
        .join(format!("{RESCUED_PREFIX}{seconds}.db"));
    tracing::warn!(path = %path.display(), "the database file was deleted; saving a snapshot from the open file descriptor");
    RealDisk.create_dir(&config.data_dir)?;
    // If the copy fails, this marker still proves the loss.
    let marker = path.with_extension("failed");
    RealDisk.create(&marker)?;
    RealDisk.sync_dir(&config.data_dir)?;
    let image = reader.image()?;
    let mut file = SnapshotFile::create(&path)?;
    let mut hasher = Context::new(&SHA256);
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    for offset in (0..image.bytes()).step_by(COPY_BUFFER_BYTES) {
        let bytes_read = image.read(offset, &mut buffer)?;
        hasher.update(&buffer[..bytes_read]);
        file.write(&buffer[..bytes_read])?;
    }
    file.write(hasher.finish().as_ref())?;
    file.finish()?;
    RealDisk.remove(&marker)?;
    Ok(path)
}

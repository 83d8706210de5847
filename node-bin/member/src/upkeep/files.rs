//! Ends a member whose database was deleted, moved or replaced, and saves what the open file still has. The raft node
//! watches the WAL.
//!
//! The open file may be the last copy: of a sole member, or of a cluster whose directories were all deleted. It is freed
//! when the process ends. Invariants: a rescued copy has every entry that this member has applied. While it is in the data
//! directory, the member founds no cluster.

use std::{
    error::Error,
    fs,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use kvstore::{Reader, offline::SnapshotFile};
use node_config::Config;
use raft_node::{
    Damage,
    disk::{Disk, RealDisk},
    wal::WAY_OUT,
};
use ring::digest::{Context, SHA256};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::server::RunningMember;

/// Interval between two checks.
const INTERVAL: Duration = Duration::from_secs(2);
/// Checks in a row that must miss the database. The log has the new writes, so a file that is soon moved back does no harm.
const MISSES_MAX: u32 = 5;
/// Longest wait for the copy.
const RESCUE_MAX: Duration = Duration::from_secs(600);
/// Size of one read and write of the copy.
const COPY_BYTES: usize = 256 << 10;
/// A copy is `rescued-SECONDS.db`.
const RESCUED: &str = "rescued-";

/// Ends the raft node when the database is gone.
pub(super) async fn watch(member: Arc<RunningMember>) {
    let mut misses = 0;
    while misses < MISSES_MAX {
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
         {WAY_OUT}",
        member.config.database_path().display()
    );
    member.node.fail(Damage::Missing, reason);
}

/// Saves the database of a member that has failed for this `reason`, if the file is gone. Adds the outcome to the reason.
pub async fn rescue(member: &RunningMember, reason: String) -> String {
    if member.node.damage() != Some(Damage::Missing) {
        return reason;
    }
    let (config, reader) = (member.config.clone(), member.reader.clone());
    let saving = async {
        // The store commits what it has applied, and applies nothing more.
        member.node.stop().await;
        spawn_blocking(move || reader.file_is_gone().then(|| save(&config, &reader))).await
    };
    let failure = match timeout(RESCUE_MAX, saving).await {
        Ok(Ok(None)) => return reason,
        Ok(Ok(Some(Ok(path)))) => {
            return format!(
                "{reason}. The member has saved its data as the backup {}",
                path.display()
            );
        }
        Ok(Ok(Some(Err(error)))) => error.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    format!("{reason}. The member could not save its data: {failure}")
}

/// Writes the database as a backup, with its checksum.
fn save(config: &Config, reader: &Reader) -> Result<PathBuf, Box<dyn Error + Send + Sync>> {
    let seconds = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    let path = config.data_dir.join(format!("{RESCUED}{seconds}.db"));
    tracing::warn!(path = %path.display(), "the database is gone; saving the open file as a backup");
    RealDisk.create_dir(&config.data_dir)?;
    // If the copy fails, this file still forbids a founding.
    let marker = path.with_extension("failed");
    RealDisk.create(&marker)?;
    RealDisk.sync_dir(&config.data_dir)?;
    let image = reader.image()?;
    let (mut file, mut sum) = (SnapshotFile::create(&path)?, Context::new(&SHA256));
    let mut buffer = vec![0; COPY_BYTES];
    for at in (0..image.bytes()).step_by(COPY_BYTES) {
        let read = image.read(at, &mut buffer)?;
        sum.update(&buffer[..read]);
        file.write(&buffer[..read])?;
    }
    file.write(sum.finish().as_ref())?;
    file.finish()?;
    RealDisk.remove(&marker)?;
    Ok(path)
}

/// A rescued copy in the data directory, or what a failed one has left.
pub fn rescued(config: &Config) -> Option<PathBuf> {
    let mut entries = fs::read_dir(&config.data_dir).ok()?.flatten();
    let copy = entries.find(|entry| entry.file_name().to_string_lossy().starts_with(RESCUED));
    copy.map(|entry| entry.path())
}

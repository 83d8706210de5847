//! Restores `--initial-snapshot-file`, which may still be being copied.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use node_config::Config;
use tokio::time::Instant;

use super::{context::Context, data_dir::DataDir};

/// Delay before a failed restore is repeated with an unchanged file.
const RESTORE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Restores a snapshot file into the directories of a configuration, for the members of its `initial_cluster`.
pub type RestoreSnapshot =
    fn(&Path, &Config) -> Result<(), Box<dyn std::error::Error + Send + Sync>>;

pub(super) struct Restorer {
    restore: RestoreSnapshot,
    last_failure: Option<FailedRestore>,
}

struct FailedRestore {
    failed_at: Instant,
    /// The snapshot's size and modification time.
    file: (u64, Option<SystemTime>),
    error: String,
}

impl Restorer {
    pub(super) fn new(restore: RestoreSnapshot) -> Restorer {
        Restorer {
            restore,
            last_failure: None,
        }
    }

    /// Makes one attempt. The error says why the snapshot cannot be restored yet.
    pub(super) async fn restore(
        &mut self,
        cx: &Context,
        snapshot: &Path,
        config: Config,
    ) -> Result<(), String> {
        let file = tokio::fs::metadata(snapshot).await;
        let file = file.map_err(|error| error.to_string())?;
        let file = (file.len(), file.modified().ok());
        if let Some(failure) = &self.last_failure
            && failure.file == file
            && failure.failed_at.elapsed() < RESTORE_RETRY_DELAY
        {
            return Err(failure.error.clone());
        }
        let text = format!("restoring {} ({} bytes)", snapshot.display(), file.0);
        cx.set_status("joining", text);
        let restore = self.restore;
        let path = snapshot.to_owned();
        let result = tokio::task::spawn_blocking(move || restore(&path, &config)).await;
        if let Err(error) = result.unwrap_or_else(|panic| Err(panic.into())) {
            // If this fails, the next start tries again.
            let _ = cx.dir.run_blocking(DataDir::undo_interrupted_restore).await;
            let failed_at = Instant::now();
            let error = error.to_string();
            let failure = FailedRestore {
                failed_at,
                file,
                error,
            };
            return Err(self.last_failure.insert(failure).error.clone());
        }
        tracing::info!(path = %snapshot.display(), "members file: restored the snapshot as a cluster of one");
        Ok(())
    }
}

//! The state that self-healing and the members file share. It outlives the members that run in this process.

use std::{sync::Arc, time::Duration};

use node_config::{Config, healing::HealingConfig};
use node_member_core::bootstrap::{dropped_members, lost_data};
use node_telemetry::metrics::{SharedRecorder, upkeep::HealMetrics};
use parking_lot::Mutex;
use raft_node::wal::Metadata;
use transport_core::MemberId;
use transport_http::net::Connector;

use super::{
    data_dir::{self, DataDir, FileIdentity, Identities},
    error::HealError,
};

/// Delay before querying the other members again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) struct Context {
    pub config: Arc<Config>,
    pub settings: HealingConfig,
    pub dir: DataDir,
    pub network: Arc<dyn Connector>,
    /// The IDs of the member that last ran in this process, whose files may since have disappeared.
    pub last_run_ids: Mutex<Option<Metadata>>,
    pub metrics: Mutex<HealMetrics>,
    /// What the process is waiting for, as shown in the log and by the probes.
    pub status: Mutex<String>,
    /// The files recorded by the last call to `record_files`, and its `detect_writes` argument.
    recorded_files: Mutex<Option<(Vec<FileIdentity>, bool)>>,
}

impl Context {
    pub(super) fn new(
        config: &Config,
        settings: HealingConfig,
        network: Arc<dyn Connector>,
    ) -> Context {
        Context {
            dir: DataDir::from_config(config),
            config: Arc::new(config.clone()),
            settings,
            network,
            last_run_ids: Mutex::default(),
            metrics: Mutex::new(HealMetrics::register(&SharedRecorder::default())),
            status: Mutex::new("asking the other members".into()),
            recorded_files: Mutex::default(),
        }
    }

    /// Returns the name of the feature that status messages are prefixed with.
    pub(super) fn log_prefix(&self) -> &'static str {
        match self.settings.members_file {
            Some(_) => "members file",
            None => "healing",
        }
    }

    /// Publishes the current step, and logs its description if that has changed.
    pub(super) fn set_status(&self, step: &'static str, text: impl AsRef<str>) {
        if self.replace_status(step, text.as_ref()) {
            tracing::info!(step, "{}: {}", self.log_prefix(), text.as_ref());
        }
    }

    /// Like [`set_status`](Self::set_status), for a wait that probably needs an operator.
    pub(super) fn set_warning(&self, step: &'static str, text: &str) {
        if self.replace_status(step, text) {
            tracing::warn!(step, "{}: {text}", self.log_prefix());
        }
    }

    fn replace_status(&self, step: &'static str, text: &str) -> bool {
        self.metrics.lock().enter(Some(step));
        std::mem::replace(&mut *self.status.lock(), text.into()) != text
    }

    /// Makes an exit permanent if `--force-new-cluster` has dropped this member. The dropped members could otherwise
    /// revive the old cluster while the forced one is down.
    pub(super) async fn fence_if_dropped(&self, id: MemberId, error: &HealError) {
        if let HealError::Dropped(dropped_by) = error {
            let reason = dropped_members::reason(*dropped_by);
            lost_data::fence_dropped(&self.config, id, reason).await;
        }
    }

    pub(super) fn record_running(&self, ids: Metadata) {
        *self.last_run_ids.lock() = Some(ids);
        let stored = ids.cluster_id;
        if let Some(configured) = self
            .settings
            .cluster_id
            .filter(|configured| *configured != stored)
        {
            tracing::warn!("{}", HealError::OtherCluster { configured, stored });
        }
    }

    /// Records the identity of the data files before a member starts or stops. This guards against a time-of-check to
    /// time-of-use race: files that appear later must be validated by a new start. With `detect_writes`, any
    /// modification makes a file count as different. Otherwise, only a new inode does.
    pub(super) async fn record_files(&self, detect_writes: bool) -> Result<(), HealError> {
        let (files, _) = self.dir.run_blocking(DataDir::identity).await?;
        *self.recorded_files.lock() = Some((files, detect_writes));
        Ok(())
    }

    /// Returns the files that the last start or run has examined.
    pub(super) async fn examined_files(&self) -> Result<Identities, HealError> {
        let mut examined = self.dir.run_blocking(DataDir::identity).await?;
        match self.recorded_files.lock().take() {
            Some((files, true)) => examined.0 = files,
            Some((files, false)) => examined
                .0
                .retain(|file| !data_dir::is_new_data_file(file, &files)),
            None => {}
        }
        Ok(examined)
    }
}

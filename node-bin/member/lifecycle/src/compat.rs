//! The self-healing API of earlier releases, which passes the plan to startup inside a `Config`. The server does not
//! use it.

use std::{future::pending, sync::Arc, time::Duration};

use kvstore::Reader;
use node_config::{Config, healing::FirstStart};
use node_host::listen::PeerListener;
use node_member_core::{
    bootstrap::plan::BootPlan, peers::peer_client::PeerClient, server::RunningMember,
};
use node_telemetry::metrics::SharedRecorder;
use node_upkeep::corruption::count_mismatches;
use transport_core::MemberId;
use transport_http::net::Connector;

use super::{
    context::Context,
    data::{DataState, Finding},
    error::HealError,
    mode::MembershipMode,
    self_healing::SelfHealing,
};

/// Drives self-healing for one member, across any number of restarts within one process.
pub struct Healer(Arc<SelfHealing>);

impl Healer {
    /// Creates a healer. Returns `None` without `--self-heal`, and also with `--force-new-cluster`, since the operator
    /// has then chosen to keep this data.
    ///
    /// # Errors
    /// Fails if a file named by the self-heal flags is unusable, so that this is noticed before healing is needed.
    pub fn new(
        config: &Config,
        network: impl FnOnce() -> Arc<dyn Connector>,
    ) -> Result<Option<Healer>, HealError> {
        Ok(match MembershipMode::new(config, network)? {
            MembershipMode::Static => None,
            MembershipMode::SelfHealing(mode) => Some(Healer(mode)),
            MembershipMode::MembersFile(mode) => {
                let mut config = config.clone();
                let settings = config.healing.insert(mode.cx.settings.clone());
                settings.members_file = None;
                let settings = settings.clone();
                let cx = Context::new(&config, settings, mode.cx.network.clone());
                Some(Healer(SelfHealing { cx }.into()))
            }
        })
    }

    fn mode(&self) -> MembershipMode {
        MembershipMode::SelfHealing(self.0.clone())
    }

    /// Registers the self-healing metrics with `recorder`. Call this on every start of the member, because each start
    /// creates a new recorder.
    pub fn show_on(&self, recorder: &SharedRecorder) {
        self.mode().register_metrics(recorder);
    }

    /// Returns the current self-healing step as text for probes.
    pub fn step(&self) -> String {
        self.0.cx.status.lock().clone()
    }

    /// Whether the WAL is missing or self-healing is already in progress.
    pub fn has_work(&self) -> bool {
        !self.0.cx.dir.has_wal() || self.is_healing()
    }

    /// Whether self-healing is in progress.
    pub fn is_healing(&self) -> bool {
        self.0.cx.dir.record_path().exists()
    }

    /// Returns the configuration for a first start, waiting indefinitely until that start is proven safe. `finding` is
    /// why the last start or run failed, or `None` if the member is empty.
    pub async fn prepare(
        &self,
        finding: Option<Finding>,
        listeners: Vec<PeerListener>,
    ) -> Result<Config, HealError> {
        let mode = self.mode();
        let data = finding.map_or(DataState::Empty, DataState::Corrupt);
        let plan = mode.plan(data, listeners, |_, _| {
            Err("--self-heal cannot restore a snapshot file".into())
        });
        let plan = plan.await?;
        let gate = mode.prepare().await?;
        let mut config = (*self.0.cx.config).clone();
        let healing = config.healing.insert(self.0.cx.settings.clone());
        healing.promotes = gate.requires_promotion;
        (healing.first_start, healing.joins_as) = match plan {
            BootPlan::FromFlags => (FirstStart::FromFlags, None),
            BootPlan::Join(ids, members) => (
                FirstStart::Join(ids.cluster_id, members),
                Some(ids.node_id.0),
            ),
            _ => (FirstStart::Rejected, None),
        };
        Ok(config)
    }

    /// Runs alongside the member and completes any self-healing in progress. This only ever returns an error. It never
    /// returns a `Finding`, because reports from other members cannot trigger self-healing.
    pub async fn watch(&self, member: &RunningMember) -> Result<Finding, HealError> {
        self.0.cx.record_running(member.ids);
        self.0.complete(member).await?;
        pending().await
    }
}

/// Returns a message if a majority of the members has a different hash than this one. That does not prove which side is
/// correct.
pub async fn outvoted(peers: &PeerClient, reader: &Reader, id: MemberId) -> Option<String> {
    let count = count_mismatches(peers, reader, id, Duration::from_secs(60))
        .await
        .ok()?;
    (count > reader.members().len() / 2)
        .then(|| format!("{count} members have a different data hash"))
}

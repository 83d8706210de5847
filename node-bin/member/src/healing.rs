//! `--self-heal`: a member whose files are missing or damaged replaces itself by a new member.
//!
//! [`Healer::prepare`] runs when a member has no usable log. Its `inquiry` ends in a founding, a first start, or a `plan`: move
//! the files aside, remove the old id, add a learner. [`Healer::watch`] promotes that learner. To raft, the old id has crashed.
//!
//! Invariants, which `cargo xtask simulate --mistakes` checks:
//! - A member joins only a cluster that its own flags or files name.
//! - It founds a cluster only if all founders are empty, and takes no id that it knows to have run.
//! - Only a missing or damaged file puts a directory aside, and nothing that is aside is deleted.
//! - A learner that will be promoted is not ready.

mod callers;
mod error;
mod inquiry;
mod others;
mod plan;
mod rules;
mod watch;

use std::{sync::Arc, time::Duration};

use kvstore::{
    membership::Member,
    pb::etcdserverpb::{MemberAddRequest, MemberRemoveRequest},
};
use node_config::{
    Config,
    healing::{FirstStart, HealingConfig},
};
use node_host::listen::PeerListener;
use node_telemetry::metrics::{SharedRecorder, chores::HealMetrics};
use parking_lot::Mutex;
use raft_node::wal::Metadata;
use tokio::time::sleep;
use transport_core::{ClusterId, MemberId};
use transport_http::net::Connector;

use self::{
    callers::Callers,
    inquiry::{Decision, Inquiry},
    others::Others,
    plan::{Files, Plan},
    rules::{Place, has_started},
};
pub use self::{
    error::HealError,
    watch::{awaits_promotion, outvoted},
};
use crate::peer_port::PeerSecurity;

/// Pause before the others are asked again.
const RETRY: Duration = Duration::from_millis(500);

/// Why a member's data is not usable.
#[derive(Clone, Debug)]
pub struct Finding {
    /// For the metric.
    pub cause: Cause,
    /// For the log.
    pub reason: String,
}

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug)]
pub enum Cause {
    /// There is no log.
    Empty,
    /// A file is missing, or fails its own checks.
    Damaged,
    /// The cluster counts on entries that are not here. The server starts no healing for it.
    Lost,
    /// The hash differs from that of a majority. The server starts no healing for it.
    Differs,
}

/// Heals one member, over any number of starts in one process.
pub struct Healer {
    config: Arc<Config>,
    settings: HealingConfig,
    files: Files,
    network: Arc<dyn Connector>,
    /// The ids of the last member that ran in this process. Its files may be gone.
    ran_as: Mutex<Option<Metadata>>,
    /// What log and probes say, and the metrics.
    shown: Mutex<(String, HealMetrics)>,
}

/// Refuses a start without `--self-heal` in the middle of a healing. It could run under the old id with an empty log.
pub fn check_none_unfinished(config: &Config) -> Result<(), HealError> {
    let files = Files::of(config);
    let unfinished = HealError::Unfinished(files.plan_path());
    match files.unfinished()? {
        Some(_) if !files.has_log() => return Err(unfinished),
        Some(_) => tracing::warn!("{unfinished}"),
        None => {}
    }
    Ok(())
}

impl Healer {
    /// `None` without `--self-heal`, and with `--force-new-cluster`: then the operator has chosen this data.
    ///
    /// # Errors
    /// A file of the flags is unusable. That must not show only when it is needed.
    pub fn new(
        config: &Config,
        network: impl FnOnce() -> Arc<dyn Connector>,
    ) -> Result<Option<Healer>, HealError> {
        let Some(settings) = config.healing.clone().filter(|_| !config.force_new_cluster) else {
            return Ok(None);
        };
        others::check_files(&settings)?;
        let metrics = HealMetrics::register(&SharedRecorder::default());
        Ok(Some(Healer {
            files: Files::of(config),
            config: Arc::new(config.clone()),
            settings,
            network: network(),
            ran_as: Mutex::default(),
            shown: Mutex::new(("asking the other members".into(), metrics)),
        }))
    }

    /// Registers the metrics. Each start has a recorder of its own.
    pub fn show_on(&self, recorder: &SharedRecorder) {
        self.shown.lock().1 = HealMetrics::register(recorder);
    }

    /// The current step of the healing, as text for probes.
    pub fn step(&self) -> String {
        self.shown.lock().0.clone()
    }

    fn show(&self, step: &'static str, text: impl Into<String>) {
        let ((shown, metrics), text) = (&mut *self.shown.lock(), text.into());
        metrics.enter(Some(step));
        if *shown != text {
            tracing::info!(step, "healing: {text}");
            *shown = text;
        }
    }

    /// Whether the directory has no log, or has a plan.
    pub fn has_work(&self) -> bool {
        !self.files.has_log() || self.is_healing()
    }

    /// Whether a healing has begun and not ended.
    pub fn is_healing(&self) -> bool {
        self.files.plan_path().exists()
    }

    /// Returns the settings for a start on the log that is there. Without one, that start fails with `BootError::Unlisted`.
    pub async fn restart(&self) -> Result<Config, HealError> {
        let named = self.settings.cluster_id;
        let plan = self.files.run(move |files| files.fitting(named)).await?;
        let promotes = plan.is_some_and(|plan| !plan.stays_learner);
        Ok(self.starting(FirstStart::Refused, promotes))
    }

    /// Returns the settings for a first start, and waits without end for the proof that it needs. `finding` is why the last
    /// start or run has failed; `None` if the member is empty.
    pub async fn prepare(
        &self,
        mut finding: Option<Finding>,
        listeners: Vec<PeerListener>,
    ) -> Result<Config, HealError> {
        let security = PeerSecurity::load(&self.config, &Default::default(), self.network.clone())?;
        let (others, callers) = (Others::new(self, security.connector()), Callers::default());
        let preparing = async {
            let mut plan = (self.files.unfinished()?).filter(|plan| plan.is_moved);
            loop {
                if let Some(plan) = plan.filter(|_| finding.is_none())
                    && let Some(config) = self.carry_out(plan, &others).await?
                {
                    return Ok(config);
                }
                let mut inquiry = Inquiry::new(self, &others, finding.take()).await?;
                plan = loop {
                    match inquiry.ask(&callers).await? {
                        Decision::Wait(text) => self.show("waiting", text),
                        Decision::Start(config) => return Ok(*config),
                        Decision::Heal(plan) => break Some(plan),
                    }
                    sleep(RETRY).await;
                };
            }
        };
        let prepared = tokio::select! {
            prepared = preparing => prepared,
            never = callers.listen(listeners, &self.config.listen_peer_urls, security.tls) => match never {},
        };
        self.shown.lock().1.enter(None);
        prepared
    }

    /// Goes on from wherever the plan was interrupted. `None` if the new member has run already, and its log is gone too.
    async fn carry_out(
        &self,
        mut plan: Plan,
        others: &Others,
    ) -> Result<Option<Config>, HealError> {
        let (cluster, old) = (ClusterId(plan.cluster_id), MemberId(plan.old_id));
        let file = self.files.plan_path();
        loop {
            let listed = others.members(cluster, plan.others.clone()).await;
            let seen = others.look(cluster, listed).await;
            let (step, done) = match rules::place(&plan, &seen) {
                Place::Unknown(text) => {
                    let text = format!("{text} (cluster {cluster}, by {})", file.display());
                    ("waiting", Err(text))
                }
                Place::Alive => return Err(HealError::Alive(old)),
                Place::Taken => return Err(HealError::Removed),
                Place::Old => {
                    let removed = others.change(&seen, MemberRemoveRequest { id: old.0 });
                    let log = |_| tracing::warn!(old_id = %old, "healing: removed the old member");
                    ("removing", removed.await.map(log))
                }
                Place::Vacant => {
                    let learner = MemberAddRequest {
                        peer_urls: plan.peer_urls.clone(),
                        is_learner: true,
                    };
                    let added = match others.clear_alarms(&seen, old).await {
                        Ok(()) => others.change(&seen, learner).await.map(drop),
                        failure => failure,
                    };
                    ("joining", added)
                }
                Place::New(new) if has_started(new) => return Ok(None),
                Place::New(new) => {
                    let (id, promotes) = (new.id, !plan.stays_learner);
                    plan.new_id = Some(id.0);
                    self.files.run(move |files| files.save(&plan)).await?;
                    tracing::info!(new_id = %id, cluster_id = %cluster, "healing: joining as a learner");
                    return Ok(Some(self.joining((cluster, seen.members), id, promotes)));
                }
            };
            if let Err(text) = done {
                self.show(step, text);
                sleep(RETRY).await;
            }
        }
    }

    fn joining(&self, cluster: (ClusterId, Vec<Member>), id: MemberId, promotes: bool) -> Config {
        let mut config = self.starting(FirstStart::Joins(cluster.0, cluster.1), promotes);
        (config.healing.iter_mut()).for_each(|healing| healing.joins_as = Some(id.0));
        config
    }

    fn starting(&self, first_start: FirstStart, promotes: bool) -> Config {
        let mut config = (*self.config).clone();
        let healing = config.healing.insert(self.settings.clone());
        (healing.first_start, healing.promotes) = (first_start, promotes);
        config
    }
}

//! Self-healing (`--self-heal`): a member whose files are missing or corrupt replaces itself with a new member.
//!
//! [`Healer::prepare`] runs when a member has no usable WAL. It queries the other members (`inquiry`), and then either
//! bootstraps a cluster, joins as a member that has never started, or executes a replacement `plan`: move the files
//! aside, remove the old member ID, and add a learner. [`Healer::watch`] later promotes that learner. From Raft's point
//! of view, the old member has simply crashed. With `--members-file`, the leader makes these changes instead; see
//! `members_file`.
//!
//! Invariants, checked by `cargo xtask simulate --mistakes`:
//! - A member only joins a cluster that its own flags or files identify.
//! - A member only bootstraps a cluster if all initial members are empty. It never starts afresh under a member ID that
//!   it knows has run before.
//! - A directory is only moved aside because of a missing or corrupt file, and nothing that was moved aside is deleted.
//! - A learner that is awaiting promotion does not report itself as ready.

mod callers;
mod error;
mod inquiry;
mod members_file;
mod others;
mod plan;
mod rules;
mod watch;

use std::{sync::Arc, time::Duration};

use kvstore::{membership::Member, pb::etcdserverpb::MemberRemoveRequest};
use node_config::{
    Config,
    healing::{FirstStart, HealingConfig, ReadinessGate},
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
    inquiry::Inquiry,
    others::{ChangeError, Others},
    plan::{FileIdentity, Files, Identities, Plan},
    rules::{Replacement, has_started},
};
pub use self::{
    error::HealError,
    members_file::{MembersFile, RestoreSnapshot, check_forced_start},
    watch::{awaits_admission, awaits_promotion, outvoted},
};
use crate::peer_port::PeerSecurity;

/// Delay before querying the other members again.
const RETRY: Duration = Duration::from_millis(500);
/// How long newly appeared data files must stay unchanged before the member starts on them. If they were still being
/// copied, startup would mistake the incomplete copy for a torn write.
const REST: Duration = Duration::from_secs(10);

/// Why a member's data is not usable.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The category, used as a metric label.
    pub cause: Cause,
    /// The description, used in the log.
    pub reason: String,
}

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug)]
pub enum Cause {
    /// There is no WAL.
    Empty,
    /// A file is missing or fails its integrity checks.
    Damaged,
    /// The cluster relies on entries that this member does not have. This does not trigger self-healing.
    Lost,
    /// The member's hash differs from the majority's. This does not trigger self-healing.
    Differs,
}

/// The action to take after one round of querying the other members.
enum Next {
    /// Wait and retry. Holds the name of the current step, for the metric, and a description of what the member is
    /// waiting for.
    Wait(&'static str, String),
    /// Start the member, after saving the plan if there is one.
    Start(Box<Config>, Option<Plan>),
    /// Start executing a replacement plan. The number is the size in bytes of the database that the new member will
    /// receive.
    Begin(Plan, u64),
    Proceed,
    Inquire,
}

/// Drives self-healing for one member, across any number of restarts within one process.
pub struct Healer {
    config: Arc<Config>,
    settings: HealingConfig,
    files: Files,
    network: Arc<dyn Connector>,
    /// The IDs of the member that last ran in this process, whose files may since have disappeared.
    ran_as: Mutex<Option<Metadata>>,
    /// The files recorded by the last call to `note_files`, and its `writes_count` argument.
    seen: Mutex<Option<(Vec<FileIdentity>, bool)>>,
    /// The status text for logs and probes, and the metrics.
    shown: Mutex<(String, HealMetrics)>,
}

/// Refuses to start without `--self-heal` while self-healing is unfinished, because the member could otherwise run
/// under its old ID with an empty log.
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
    /// Creates a healer. Returns `None` without `--self-heal`, and also with `--force-new-cluster`, since the operator
    /// has then chosen to keep this data.
    ///
    /// # Errors
    /// Fails if a file named by the self-heal flags is unusable, so that this is noticed before healing is needed.
    pub fn new(
        config: &Config,
        network: impl FnOnce() -> Arc<dyn Connector>,
    ) -> Result<Option<Healer>, HealError> {
        let Some(settings) = config.healing.clone().filter(|_| !config.force_new_cluster) else {
            return Ok(None);
        };
        if settings.members_file.is_none() {
            others::check_files(&settings)?;
        }
        let metrics = HealMetrics::register(&SharedRecorder::default());
        Ok(Some(Healer {
            files: Files::of(config),
            config: Arc::new(config.clone()),
            settings,
            network: network(),
            ran_as: Mutex::default(),
            seen: Mutex::default(),
            shown: Mutex::new(("asking the other members".into(), metrics)),
        }))
    }

    /// Registers the self-healing metrics with `recorder`. Call this on every start of the member, because each start
    /// creates a new recorder.
    pub fn show_on(&self, recorder: &SharedRecorder) {
        self.shown.lock().1 = HealMetrics::register(recorder);
    }

    /// Returns the current self-healing step as text for probes.
    pub fn step(&self) -> String {
        self.shown.lock().0.clone()
    }

    /// Returns the name of the feature that status messages are prefixed with.
    #[doc(hidden)]
    pub fn topic(&self) -> &'static str {
        match self.settings.members_file {
            Some(_) => "members file",
            None => "healing",
        }
    }

    fn show(&self, step: &'static str, text: impl Into<String>) {
        let ((shown, metrics), text) = (&mut *self.shown.lock(), text.into());
        metrics.enter(Some(step));
        if *shown != text {
            tracing::info!(step, "{}: {text}", self.topic());
            *shown = text;
        }
    }

    /// Whether the WAL is missing or self-healing is already in progress.
    pub fn has_work(&self) -> bool {
        !self.files.has_log() || self.is_healing()
    }

    /// Whether self-healing is in progress.
    pub fn is_healing(&self) -> bool {
        self.files.plan_path().exists()
    }

    /// Returns the configuration for restarting on the existing WAL. If there is no WAL, starting with this
    /// configuration fails with `BootError::Unlisted`.
    #[doc(hidden)]
    pub async fn restart(&self) -> Result<Config, HealError> {
        let named = self.settings.cluster_id;
        let plan = self.files.run(move |files| files.fitting(named)).await?;
        let promotes = plan.is_some_and(|plan| !plan.stays_learner);
        Ok(self.starting(FirstStart::Refused, None, promotes))
    }

    /// Records the identity of the data files before a member starts or stops. This guards against a time-of-check to
    /// time-of-use race: files that appear later must be validated by a new start. If `writes_count` is set, any
    /// modification makes a file count as different. Otherwise, only a new inode does.
    #[doc(hidden)]
    pub async fn note_files(&self, writes_count: bool) -> Result<(), HealError> {
        *self.seen.lock() = Some((self.files.run(Files::identity).await?.0, writes_count));
        Ok(())
    }

    /// Returns the configuration for a first start, waiting indefinitely until that start is proven safe. `finding` is
    /// why the last start or run failed, or `None` if the member is empty.
    pub async fn prepare(
        &self,
        finding: Option<Finding>,
        listeners: Vec<PeerListener>,
    ) -> Result<Config, HealError> {
        let security = self.peer_security()?;
        let (others, callers) = (Others::new(self, security.connector()), Callers::default());
        let asking = self.ask_until_start(finding, &others, &callers);
        self.listen_during(asking, &callers, listeners, security)
            .await
    }

    fn peer_security(&self) -> Result<PeerSecurity, HealError> {
        let network = self.network.clone();
        Ok(PeerSecurity::load(
            &self.config,
            &Default::default(),
            network,
        )?)
    }

    /// Serves the peer port until `preparing` has finished.
    async fn listen_during<T>(
        &self,
        preparing: impl Future<Output = T>,
        callers: &Callers,
        listeners: Vec<PeerListener>,
        security: PeerSecurity,
    ) -> T {
        let prepared = tokio::select! {
            prepared = preparing => prepared,
            never = callers.listen(listeners, &self.config.listen_peer_urls, security.tls) => match never {},
        };
        self.shown.lock().1.enter(None);
        prepared
    }

    /// Returns the files that the last start or run found unusable.
    async fn judged_files(&self) -> Result<Identities, HealError> {
        let mut judged = self.files.run(Files::identity).await?;
        match self.seen.lock().take() {
            Some((seen, true)) => judged.0 = seen,
            Some((seen, false)) => judged.0.retain(|file| !plan::has_arrived(file, &seen)),
            None => {}
        }
        Ok(judged)
    }

    /// Restarts once the files have stopped changing. A late mount or an operator can replace the data files at any
    /// time, and only a full startup can validate the new ones.
    async fn restart_on_new_files(&self) -> Result<Config, HealError> {
        self.show("waiting", "files are arriving; waiting until they rest");
        let mut last = None;
        while last.replace(self.files.run(Files::identity).await?) != last {
            sleep(REST / self.config.upkeep_speed).await;
        }
        tracing::warn!("{}: the files have changed; starting again", self.topic());
        self.restart().await
    }

    async fn ask_until_start(
        &self,
        mut finding: Option<Finding>,
        others: &Others,
        callers: &Callers,
    ) -> Result<Config, HealError> {
        let mut plan = (self.files.unfinished()?).filter(|plan| plan.is_moved && finding.is_none());
        let (mut judged, mut inquiry) = (self.judged_files().await?, None);
        let mut next = Next::Proceed;
        loop {
            if self.files.run(Files::identity).await? != judged {
                return self.restart_on_new_files().await;
            }
            match next {
                Next::Wait(step, text) => {
                    self.show(step, text);
                    sleep(RETRY).await;
                }
                Next::Start(config, None) => return Ok(*config),
                Next::Start(config, Some(plan)) => {
                    return self
                        .files
                        .run(move |files| files.save(&plan).map(|()| *config))
                        .await;
                }
                Next::Begin(new, bytes) => {
                    let old = std::mem::take(&mut judged.0);
                    let begin = move |files: &Files| files.begin(new, bytes, &old);
                    plan = Some(self.files.run(begin).await?);
                    (judged.1, inquiry) = (self.files.run(Files::identity).await?.1, None);
                }
                Next::Inquire => plan = None,
                Next::Proceed => {}
            }
            next = match (&plan, &mut inquiry) {
                (Some(plan), _) => self.carry_out(plan, others).await?,
                (None, Some(inquiry)) => Inquiry::ask(inquiry, callers).await?,
                (None, None) => {
                    inquiry = Some(Inquiry::new(self, others, finding.take()).await?);
                    Next::Proceed
                }
            };
        }
    }

    /// Executes the next step of a plan, resuming wherever it was interrupted.
    async fn carry_out(&self, plan: &Plan, others: &Others) -> Result<Next, HealError> {
        let (cluster, old) = (ClusterId(plan.cluster_id), MemberId(plan.old_id));
        let listed = others.members(cluster, plan.others.clone()).await;
        let view = others.look(cluster, listed).await;
        let (step, done) = match rules::place(plan, &view) {
            Replacement::Unknown(text) => {
                let file = self.files.plan_path();
                let text = format!("{text} (cluster {cluster}, by {})", file.display());
                return Ok(Next::Wait("waiting", text));
            }
            Replacement::Alive => return Err(HealError::Alive(old)),
            Replacement::Taken => return Err(HealError::Removed),
            Replacement::Old => {
                let removed = others.change(&view, MemberRemoveRequest { id: old.0 });
                let log = |_| tracing::warn!(old_id = %old, "healing: removed the old member");
                ("removing", removed.await.map(log))
            }
            Replacement::Vacant => ("joining", others.add_learner(&view, plan).await),
            // The replacement member has run before, yet there is no usable WAL, so its data has been lost as well.
            Replacement::New(new) if has_started(new) => return Ok(Next::Inquire),
            Replacement::New(&Member { id, .. }) => {
                tracing::info!(new_id = %id, cluster_id = %cluster, "healing: joining as a learner");
                let joins = FirstStart::Joins(cluster, others.answering(view.members).await);
                let (config, new_id) = (
                    self.starting(joins, Some(id), !plan.stays_learner),
                    Some(id.0),
                );
                return Ok(Next::Start(
                    config.into(),
                    Some(Plan {
                        new_id,
                        ..plan.clone()
                    }),
                ));
            }
        };
        let wait = |error: ChangeError| Next::Wait(step, error.to_string());
        Ok(done.map_or_else(wait, |()| Next::Proceed))
    }

    fn starting(&self, first_start: FirstStart, id: Option<MemberId>, promotes: bool) -> Config {
        let mut config = (*self.config).clone();
        let healing = config.healing.insert(self.settings.clone());
        (healing.first_start, healing.promotes) = (first_start, promotes);
        healing.joins_as = id.map(|id| id.0);
        if healing.members_file.is_some() {
            // The list has no permanent learners.
            healing.promotes = true;
            healing.gate = ReadinessGate::default();
            healing.gate.set(Some("checking the listed members".into()));
        }
        config
    }
}

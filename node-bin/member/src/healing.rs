//! `--self-heal`: a member whose data is lost or damaged replaces itself by a new member.
//!
//! [`Healer::prepare`] runs before each start. It learns from the `callers` on the peer port who this member was, asks the
//! `others`, and lets the `rules` decide. Then it follows a `plan`: move the files aside, remove the old id, add a learner.
//! [`Healer::watch`] runs beside the member, promotes it, and compares its data with the others'.
//!
//! Invariants: no raft message leaves under an id whose data is known to be lost. Without a majority of the others, no file and no
//! member changes. To raft, the old id has crashed, and all that follows is an ordinary change of the members.

mod callers;
mod error;
mod others;
mod plan;
mod rules;
mod watch;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use kvstore::{
    membership::Member,
    pb::etcdserverpb::{MemberAddRequest, MemberRemoveRequest},
};
use node_config::{ClusterState, Config, healing::HealingConfig};
use node_host::listen::PeerListener;
use node_telemetry::metrics::{SharedRecorder, chores::HealMetrics};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use transport_core::{ClusterId, MemberId};
use transport_http::net::Connector;

use self::{
    callers::{Call, Callers},
    others::Others,
    plan::{Files, Plan},
    rules::{Own, Place, Verdict, has_started},
};
pub use self::{error::HealError, watch::outvoted};
use crate::peer_port::PeerSecurity;

/// How long a member with an empty directory waits for a sign of its cluster. The others call ten times a second.
const LISTEN: Duration = Duration::from_secs(2);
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
    /// A file is damaged, or does not fit the others.
    Damaged,
    /// The cluster counts on entries that are not here.
    Lost,
    /// The hash differs from that of a majority.
    Differs,
}

impl Cause {
    fn label(self) -> &'static str {
        match self {
            Cause::Empty => "empty",
            Cause::Damaged => "damaged",
            Cause::Lost => "lost",
            Cause::Differs => "differs",
        }
    }
}

impl Finding {
    fn empty() -> Finding {
        Finding {
            cause: Cause::Empty,
            reason: "there is no log, but the cluster knows this member as started".into(),
        }
    }
}

/// Heals one member, over any number of starts in one process.
pub struct Healer {
    config: Arc<Config>,
    settings: HealingConfig,
    files: Files,
    network: Arc<dyn Connector>,
    /// Whether the new member of an unfinished plan was started without asking the others.
    has_resumed: AtomicBool,
    shown: Mutex<Shown>,
}

/// The member that the others ask for.
enum Called {
    /// They do not tell.
    Unlisted,
    /// It has never run.
    New,
    /// It has run. The error says why it cannot be replaced yet.
    Old(Result<rules::Seen, String>),
}

/// What log, probes and metrics say.
struct Shown {
    text: String,
    metrics: HealMetrics,
}

/// Refuses a start without `--self-heal` in the middle of a healing. It could run under the old id with an empty log.
pub fn check_none_unfinished(config: &Config) -> Result<(), HealError> {
    let files = Files::of(config);
    match files.unfinished()? {
        Some(plan) if plan.new_id.is_none() || !files.has_log() => {
            Err(HealError::Unfinished(files.plan_path()))
        }
        _ => Ok(()),
    }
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
        Ok(Some(Healer {
            files: Files::of(config),
            config: Arc::new(config.clone()),
            settings,
            network: network(),
            has_resumed: AtomicBool::new(false),
            shown: Mutex::new(Shown {
                text: "listening for the other members".into(),
                metrics: HealMetrics::register(&SharedRecorder::default()),
            }),
        }))
    }

    /// Registers the metrics. Each start has a recorder of its own.
    pub fn show_on(&self, recorder: &SharedRecorder) {
        self.shown.lock().metrics = HealMetrics::register(recorder);
    }

    /// The current step of the healing, as text for probes.
    pub fn step(&self) -> String {
        self.shown.lock().text.clone()
    }

    fn show(&self, step: &'static str, text: impl Into<String>) {
        let (mut shown, text) = (self.shown.lock(), text.into());
        shown.metrics.enter(Some(step));
        if shown.text != text {
            tracing::info!(step, "healing: {text}");
            shown.text = text;
        }
    }

    /// Whether a start needs [`prepare`](Self::prepare) even without a finding.
    pub fn has_work(&self) -> bool {
        !self.files.has_log() || self.is_healing()
    }

    /// Whether a healing has begun and not ended.
    pub fn is_healing(&self) -> bool {
        self.files.plan_path().exists()
    }

    /// Returns the settings for the next start: those of the flags, or those of a member that joins. Waits without end
    /// while the others have no majority. `finding` is why the last start or run has failed.
    pub async fn prepare(
        &self,
        finding: Option<Finding>,
        listeners: Vec<PeerListener>,
    ) -> Result<Config, HealError> {
        let security = PeerSecurity::load(&self.config, &Default::default(), self.network.clone())?;
        let others = Others::new(self, security.connector());
        let callers = Callers::default();
        tokio::select! {
            prepared = self.replace(finding, &callers, &others) => prepared,
            never = callers.listen(listeners, &self.config.listen_peer_urls, security.tls) => match never {},
        }
    }

    async fn replace(
        &self,
        mut finding: Option<Finding>,
        callers: &Callers,
        others: &Others,
    ) -> Result<Config, HealError> {
        let mut plan = self.files.unfinished()?.filter(|_| finding.is_none());
        // The new member may be a voter that the others need. If its log is empty, it cannot start, and comes back here.
        if let Some(id) = plan.as_ref().and_then(|plan| plan.new_id)
            && !self.has_resumed.swap(true, Relaxed)
            && (self.files.run(Files::owner).await?).is_some_and(|owner| owner.node_id.0 == id)
        {
            return Ok(self.joining_as(MemberId(id)));
        }
        loop {
            if plan.is_none() {
                plan = self.make_plan(finding.take(), callers, others).await?;
            }
            let Some(plan) = plan.take() else {
                self.shown.lock().metrics.enter(None);
                return Ok((*self.config).clone());
            };
            match self.carry_out(plan, others).await? {
                Some(members) => return Ok(self.joining(&members)),
                // The new member has run, and its log is gone too.
                None => finding = Some(Finding::empty()),
            }
        }
    }

    /// Waits until a healing is safe, and writes down its plan. `None` if an empty directory is that of a new member.
    async fn make_plan(
        &self,
        finding: Option<Finding>,
        callers: &Callers,
        others: &Others,
    ) -> Result<Option<Plan>, HealError> {
        let (begun, is_empty) = (Instant::now(), finding.is_none());
        let owner = self.files.run(Files::owner).await?;
        let own = Own::new(&self.config, owner.map(|owner| owner.node_id));
        let (finding, mut is_announced) = (finding.unwrap_or_else(Finding::empty), false);
        // Whether this member has run in the cluster.
        let (mut is_known, mut flagged) = (!is_empty, None);
        loop {
            if flagged.is_none() && !is_known {
                flagged = others.cluster_of_flags().await;
                let mut listed = flagged.iter().flat_map(|all| &all.members);
                is_known = listed.any(|member| own.resembles(member) && has_started(member));
            }
            let cluster =
                (owner.map(|owner| owner.cluster_id)).or(flagged.as_ref().map(|all| all.id));
            let mut calls = callers.recent();
            calls.retain(|call| cluster.is_none_or(|cluster| cluster == call.cluster));
            let mut waiting = format!(
                "waiting until another member asks for this one; a removed member is never healed. If there are no others, {}",
                rules::WITHOUT_OTHERS
            );
            let (mut is_new, mut safe) = (false, None);
            for call in &calls {
                match self.consider(call, is_empty, &own, others).await? {
                    Called::Unlisted => {
                        waiting = format!("waiting for the members from {}", call.urls.join(","));
                    }
                    Called::New => is_new = true,
                    Called::Old(Err(text)) => (is_known, waiting) = (true, text),
                    Called::Old(Ok(seen)) => (is_known, safe) = (true, Some((call, seen))),
                }
            }
            callers.say_empty(!is_known);
            if is_new && safe.is_none() {
                return Ok(None);
            }
            if is_known && !std::mem::replace(&mut is_announced, true) {
                tracing::error!(reason = finding.reason, "this member's data is damaged");
                self.files.check_interval(self.settings.interval)?;
            }
            if let Some((call, seen)) = safe {
                return self.begin(call, &seen, finding).await.map(Some);
            }
            if is_known || !calls.is_empty() {
                self.show("waiting", waiting);
            } else if begun.elapsed() >= LISTEN {
                // Alone it could do nothing, and it would have the old id when the cluster comes back.
                let founds = self.config.initial_cluster_state == ClusterState::New;
                if flagged.is_some() || (founds && others.may_be_new().await) {
                    tracing::info!("healing: nobody has called; starting as a new member");
                    return Ok(None);
                }
                self.show("waiting", "waiting for another member of --initial-cluster");
            }
            sleep(RETRY).await;
        }
    }

    /// Finds out whom the callers ask for, and whether that member may be replaced now.
    async fn consider(
        &self,
        call: &Call,
        is_empty: bool,
        own: &Own,
        others: &Others,
    ) -> Result<Called, HealError> {
        let listed = others.members(call.cluster, &call.urls).await;
        match listed.iter().find(|member| member.id == call.to) {
            None => return Ok(Called::Unlisted),
            Some(called) if is_empty && !has_started(called) => return Ok(Called::New),
            Some(_) => {}
        }
        let seen = others.look(call.cluster, listed).await;
        let verdict = rules::decide(call.to, own, &seen, self.config.max_learners);
        Ok(Called::Old(match verdict {
            Verdict::Wait(text) => Err(text),
            Verdict::Refuse(error) => return Err(error),
            Verdict::Replace => others.may_change_members(&seen).await.map(|()| seen),
        }))
    }

    async fn begin(
        &self,
        call: &Call,
        seen: &rules::Seen,
        finding: Finding,
    ) -> Result<Plan, HealError> {
        let (old, others): (Vec<_>, Vec<_>) = seen.members.iter().partition(|m| m.id == call.to);
        let urls = |members: &[&Member]| members.iter().flat_map(|m| m.peer_urls.clone()).collect();
        // A learner of an earlier attempt still stands for a voter.
        let stays_learner = match self.files.unfinished()? {
            Some(earlier) => earlier.stays_learner,
            None => old.iter().any(|old| old.is_learner),
        };
        let plan = Plan {
            cluster_id: call.cluster.0,
            old_id: call.to.0,
            new_id: None,
            peer_urls: urls(&old),
            others: urls(&others),
            stays_learner,
            cause: finding.cause.label().into(),
            reason: finding.reason,
            began: plan::now(),
            is_moved: false,
        };
        let bytes = seen
            .answers
            .iter()
            .map(|answer| answer.database_bytes)
            .max();
        let checked = move |files: &Files| {
            files.check_room(bytes.unwrap_or(0))?;
            files.begin(&plan).map(|()| plan)
        };
        self.files.run(checked).await
    }

    /// Goes on from wherever the plan was interrupted. Returns the members, with this one as the first; `None` if that
    /// has run already but has no log.
    async fn carry_out(
        &self,
        mut plan: Plan,
        others: &Others,
    ) -> Result<Option<Vec<Member>>, HealError> {
        if !plan.is_moved {
            plan.is_moved = true;
            let moved = plan.clone();
            let move_aside = move |files: &Files| {
                let kept = files.move_aside(&moved)?;
                files.save(&moved).map(|()| kept)
            };
            if let Some(kept) = self.files.run(move_aside).await? {
                tracing::warn!(kept = %kept.display(), "healing: moved the old files aside");
            }
        }
        let (cluster, old) = (ClusterId(plan.cluster_id), MemberId(plan.old_id));
        loop {
            let seen = others
                .look(cluster, others.members(cluster, &plan.others).await)
                .await;
            let (step, failure) = match rules::place(&plan, &seen) {
                Place::Unknown(text) => ("waiting", Err(text)),
                Place::Lost(error) => return Err(error),
                Place::Old => {
                    let removed = others
                        .change(&seen, MemberRemoveRequest { id: old.0 })
                        .await;
                    let removed = removed
                        .map(|_| tracing::warn!(old_id = %old, "healing: removed the old member"));
                    ("removing", removed)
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
                Place::New(new) if has_started(new) && !self.files.has_log() => return Ok(None),
                Place::New(new) => {
                    if plan.new_id.replace(new.id.0).is_none() {
                        self.files.run(move |files| files.save(&plan)).await?;
                    }
                    tracing::info!(new_id = %new.id, "healing: joining as a learner");
                    let rest = seen.members.iter().filter(|member| member.id != new.id);
                    return Ok(Some([new].into_iter().chain(rest).cloned().collect()));
                }
            };
            if let Err(text) = failure {
                self.show(step, text);
                sleep(RETRY).await;
            }
        }
    }

    /// The flags, as `member add` would have printed them for the first of these members.
    fn joining(&self, members: &[Member]) -> Config {
        let mut config = self.joining_as(members[0].id);
        let pairs = members.iter().enumerate().flat_map(|(place, member)| {
            // Only the own name counts. Those of the others may be empty or equal.
            let name = match place {
                0 => config.name.clone(),
                _ => member.id.to_string(),
            };
            member
                .peer_urls
                .iter()
                .map(move |url| format!("{name}={url}"))
        });
        config.initial_cluster = pairs.collect::<Vec<_>>().join(",");
        config
    }

    fn joining_as(&self, id: MemberId) -> Config {
        let mut config = (*self.config).clone();
        (config.initial_cluster_state, config.discovery) = (ClusterState::Existing, None);
        config.healing.insert(self.settings.clone()).joins_as = Some(id.0);
        config
    }
}

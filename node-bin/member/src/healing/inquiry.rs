//! Determines whether a member without a usable WAL may bootstrap a cluster, join one, or replace itself.
//!
//! Invariant: no decision is based on a missing response, and an incoming request is only a hint about whom to query.
//! Until one of the actions is proven safe, the member waits and reports what it is waiting for.

use std::{collections::BTreeSet, time::Duration};

use kvstore::membership::Member;
use node_config::{ClusterState, cluster::InitialCluster, healing::FirstStart};
use raft_node::DurableLogError;
use tokio::time::Instant;
use transport_core::ClusterId;

use super::{
    Cause, Finding, HealError, Healer, Next,
    callers::{Call, Callers},
    others::Others,
    plan::{Files, Plan},
    rules::{self, Decision, LocalMember, has_started},
};
use crate::{bootstrap::boot, upkeep::files::rescued};

/// How long to listen for connections from an existing cluster before bootstrapping. If such a cluster exists, its
/// members try to connect ten times per second.
pub(super) const LISTEN: Duration = Duration::from_secs(2);

fn wait(text: impl Into<String>) -> Next {
    Next::Wait("waiting", text.into())
}

pub(super) struct Inquiry<'h> {
    healer: &'h Healer,
    others: &'h Others,
    own: LocalMember,
    finding: Option<Finding>,
    /// The cluster ID from `--self-heal-cluster-id` or from the data files. It takes precedence over any response.
    named: Option<ClusterId>,
    /// The cluster ID derived from the flags and token. `flagged` holds the other members' peer URLs from the flags.
    derived: ClusterId,
    flagged: Vec<String>,
    may_bootstrap: bool,
    begun: Instant,
}

impl<'h> Inquiry<'h> {
    /// Collects what the local flags and files say about this member. `finding` is `None` if startup found no WAL.
    pub(super) async fn new(
        healer: &'h Healer,
        others: &'h Others,
        finding: Option<Finding>,
    ) -> Result<Self, HealError> {
        let (config, files, given) = (&healer.config, &healer.files, healer.settings.cluster_id);
        let ran_as = *healer.ran_as.lock();
        let owner = files.run(Files::owner).await?.or(ran_as);
        let planned = files.unfinished()?.map(|plan| ClusterId(plan.cluster_id));
        let stored = owner.map(|owner| owner.cluster_id).or(planned);
        if let Some((given, stored)) = given.zip(stored).filter(|(a, b)| a != b) {
            return Err(HealError::OtherCluster { given, stored });
        }
        let named = given.or(stored);
        // An interrupted bootstrap leaves an empty WAL, so the ID in that WAL does not rule out bootstrapping.
        let is_new = config.initial_cluster_state == ClusterState::New;
        let mut may_bootstrap =
            is_new && given.or(planned).is_none() && finding.is_none() && ran_as.is_none();
        if let Some(backup) = rescued(config).filter(|_| may_bootstrap) {
            tracing::warn!("{}", DurableLogError::Rescued(backup));
            may_bootstrap = false;
        }
        let flags = match may_bootstrap || named.is_none() {
            true => boot::founders(config).await?,
            // Avoid the discovery service, which may no longer exist.
            false => InitialCluster::parse(&config.initial_cluster).unwrap_or_default(),
        };
        let founders = flags.members(&config.initial_cluster_token);
        let derived = InitialCluster::cluster_id(&founders.unwrap_or_default());
        let mut inquiry = Inquiry {
            healer,
            others,
            own: LocalMember {
                id: owner.map(|owner| owner.node_id),
                is_empty: finding.is_none(),
                ..LocalMember::default()
            },
            finding: None,
            named,
            derived,
            flagged: flags.remote_urls(&config.name),
            may_bootstrap: may_bootstrap && named.is_none_or(|named| named == derived),
            begun: Instant::now(),
        };
        finding.map_or(Ok(()), |finding| inquiry.announce(finding))?;
        Ok(inquiry)
    }

    fn announce(&mut self, finding: Finding) -> Result<(), HealError> {
        tracing::error!(reason = finding.reason, "this member's data is damaged");
        self.finding = Some(finding);
        (self.healer.files).check_interval(self.healer.settings.interval)
    }

    /// Runs one round of queries to the other members.
    pub(super) async fn ask(&mut self, callers: &Callers) -> Result<Next, HealError> {
        let (has_listened, calls) = (self.begun.elapsed() >= LISTEN, callers.recent());
        let mut proved = BTreeSet::from_iter(self.named);
        if self.named.is_none() {
            proved.extend(self.others.lists(&self.flagged).await.map(|list| list.id));
            proved.insert(self.derived);
        }
        let calling = BTreeSet::from_iter(calls.iter().map(|call| call.cluster));
        let (mut own, mut stranger) = (Vec::new(), None);
        for cluster in &proved | &calling {
            let calls = calls.iter().filter(|call| call.cluster == cluster);
            let urls = calls.flat_map(|call| &call.urls).chain(&self.flagged);
            let members = self.others.members(cluster, urls.cloned().collect()).await;
            match self.others.matching(&members).await?.is_empty() {
                true => {}
                false if proved.contains(&cluster) => own.push((cluster, members)),
                false => stranger = Some(cluster),
            }
        }
        self.may_bootstrap &= own.is_empty() && !calling.contains(&self.derived);
        // A restore changes the cluster ID, so a cluster with an unknown ID that lists this member may still be this
        // member's cluster.
        let may_bootstrap = self.may_bootstrap && stranger.is_none();
        callers.say_empty((may_bootstrap && has_listened).then_some(self.derived));
        Ok(match own.pop() {
            Some((cluster, members)) if own.is_empty() => {
                self.as_member(cluster, members, &calls).await?
            }
            Some((one, _)) => wait(format!(
                "the clusters {one} and {} both list this member; name its own with --self-heal-cluster-id",
                own[0].0
            )),
            None if may_bootstrap => self.try_bootstrap(has_listened).await,
            None => wait(rules::unlisted(self.named, stranger)),
        })
    }

    async fn try_bootstrap(&self, has_listened: bool) -> Next {
        let missing = self.others.not_empty(&self.flagged, self.derived).await;
        if !has_listened {
            return wait("listening for the other members");
        } else if !missing.is_empty() {
            return wait(format!(
                "waiting for {}: a founding needs all founders, empty and with equal --initial-cluster and token",
                missing.join(" and ")
            ));
        }
        tracing::info!(cluster_id = %self.derived, "healing: all founders are empty; founding the cluster");
        Next::Start(
            self.healer
                .starting(FirstStart::ByFlags, None, false)
                .into(),
            None,
        )
    }

    async fn as_member(
        &mut self,
        cluster: ClusterId,
        members: Vec<Member>,
        calls: &[Call],
    ) -> Result<Next, HealError> {
        let view = self.others.look(cluster, members).await;
        let calls = calls.iter().filter(|call| call.cluster == cluster);
        self.own.called = calls.map(|call| call.to).collect();
        self.own.matching = self.others.matching(&view.members).await?;
        if self.finding.is_none() && self.own.matching.iter().any(has_started) {
            let reason = "there is no log, but the cluster knows this member as started";
            let (cause, reason) = (Cause::Empty, reason.into());
            self.announce(Finding { cause, reason })?;
        }
        Ok(
            match rules::decide(&self.own, &view, self.healer.config.max_learners)? {
                Decision::Wait(text) => wait(text),
                Decision::Join(id) => {
                    tracing::info!(%id, cluster_id = %cluster, "healing: joining as a member that has never started");
                    let joins =
                        FirstStart::Joins(cluster, self.others.answering(view.members).await);
                    Next::Start(self.healer.starting(joins, Some(id), false).into(), None)
                }
                Decision::Replace(old) => match self.others.check_root(&view).await {
                    Ok(()) => {
                        let sizes = view.answers.iter().map(|answer| answer.database_bytes);
                        let plan = Plan::new((cluster, old), &view.members, self.finding.as_ref());
                        Next::Begin(plan, sizes.max().unwrap_or(0))
                    }
                    Err(error) => wait(error.to_string()),
                },
            },
        )
    }
}

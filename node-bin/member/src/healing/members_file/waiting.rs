//! A process without usable data: it waits until it may bootstrap a cluster, or until the leader has added it.

mod bootstrap;

use std::collections::BTreeSet;

use kvstore::membership::Member;
use node_config::{ClusterState, Config, healing::FirstStart, url};
use raft_node::{DurableLogError, wal::Metadata};
use tokio::time::{Instant, sleep};
use transport_core::{ClusterId, MemberId};

use self::bootstrap::FailedRestore;
use super::{
    MembersFile,
    list::{ListedMember, MemberList},
    report::{JoinRequest, MemberState, Report, Response, State, Survey},
};
use crate::{
    healing::{
        Finding, HealError, Healer, RETRY,
        callers::Callers,
        others::Others,
        plan::{Files, Identities, Plan},
        rules::has_started,
    },
    upkeep::files::rescued,
};

/// The cause in the plan of a member that joins without having lost any data.
const JOINED: &str = "joined";

/// The outcome of one round of queries.
enum Step {
    /// Publish this state and retry. The text says what the process is waiting for.
    Wait(State, String),
    Bootstrap(MemberList),
    /// Join under the given IDs. The members are those that responded.
    Join(Metadata, Vec<Member>),
}

fn wait(text: impl Into<String>) -> Step {
    Step::Wait(State::Waiting, text.into())
}

pub(super) struct Waiter<'a> {
    parent: &'a MembersFile,
    healer: &'a Healer,
    others: &'a Others,
    callers: &'a Callers,
    finding: Option<Finding>,
    /// Whether there is no data at all, as opposed to corrupt data or that of a removed member.
    is_empty: bool,
    /// The IDs in the WAL, if there is one.
    owner: Option<Metadata>,
    /// The cluster ID from `--self-heal-cluster-id` or from the files. It takes precedence over any response.
    named: Option<ClusterId>,
    /// Why this process must not bootstrap a cluster. Once set, it is never cleared.
    veto: Option<String>,
    /// The ID under which this process asks to be added.
    new_id: MemberId,
    is_healing: bool,
    failed_restore: Option<FailedRestore>,
    /// When the current list was loaded. A running cluster that receives the same list contacts this process.
    listening_since: Instant,
}

impl<'a> Waiter<'a> {
    pub(super) async fn new(
        parent: &'a MembersFile,
        others: &'a Others,
        callers: &'a Callers,
        finding: Option<Finding>,
        is_removed: bool,
    ) -> Result<Self, HealError> {
        let healer = &*parent.healer;
        let (config, given) = (&healer.config, healer.settings.cluster_id);
        let is_empty = finding.is_none() && !is_removed;
        let owner = healer.files.run(Files::owner).await?;
        let plan = healer.files.run(Files::unfinished).await?;
        // An interrupted bootstrap leaves an empty WAL, whose cluster has never existed.
        let stored = owner.filter(|_| !is_empty).or(*healer.ran_as.lock());
        let stored = (stored.map(|ids| ids.cluster_id))
            .or(plan.as_ref().map(|plan| ClusterId(plan.cluster_id)));
        if let Some((given, stored)) = given.zip(stored).filter(|(a, b)| a != b) {
            return Err(HealError::OtherCluster { given, stored });
        }
        if let Some(finding) = &finding {
            tracing::error!(reason = finding.reason, "this member's data is damaged");
        }
        let veto = if !is_empty {
            Some("it has the files of an earlier member".into())
        } else if config.initial_cluster_state == ClusterState::Existing {
            Some("--initial-cluster-state is \"existing\"".into())
        } else {
            rescued(config).map(|backup| DurableLogError::Rescued(backup).to_string())
        };
        Ok(Waiter {
            parent,
            healer,
            others,
            callers,
            finding,
            is_empty,
            owner,
            named: given.or(stored),
            veto,
            new_id: random_id(),
            is_healing: false,
            failed_restore: None,
            listening_since: Instant::now(),
        })
    }

    /// Returns the configuration for the next start, waiting indefinitely until that start is safe.
    pub(super) async fn until_start(mut self) -> Result<Config, HealError> {
        let (healer, config) = (self.healer, &self.healer.config);
        let mut judged = healer.judged_files().await?;
        let mut previous = None;
        loop {
            let list = self.parent.file.loaded().await;
            if previous.replace(list.clone()) != previous {
                self.listening_since = Instant::now();
            }
            let step = match &list {
                Ok(list) => self.ask(list).await?,
                Err(error) => wait(error),
            };
            if healer.files.run(Files::identity).await? != judged {
                self.callers.set_report(None);
                return healer.restart_on_new_files().await;
            }
            let (state, text) = match step {
                Step::Wait(state, text) => (state, text),
                Step::Join(ids, members) => return self.join(ids, members, judged).await,
                Step::Bootstrap(list) => match self.bootstrap(list, &mut judged).await? {
                    Ok(config) => return Ok(config),
                    Err(text) => (State::Waiting, text),
                },
            };
            let report = Report {
                name: config.name.clone(),
                urls: url::strings(&config.advertise_peer_urls),
                list: list.ok().map(|list| list.digest()),
                state,
            };
            self.callers.set_report(Some(report.json()));
            healer.show("waiting", text);
            sleep(RETRY).await;
        }
    }

    async fn ask(&mut self, list: &MemberList) -> Result<Step, HealError> {
        let config = &self.healer.config;
        let (name, path) = (&config.name, self.parent.settings.path.display());
        let Some(own) = list.named(name) else {
            return Ok(wait(format!(
                "waiting, because {path} does not list this member's name, {name:?}"
            )));
        };
        let advertised = url::strings(&config.advertise_peer_urls);
        if !own.has_urls(&advertised) {
            return Ok(wait(format!(
                "waiting, because {path} lists {name} at {}, but --initial-advertise-peer-urls is {}",
                own.urls.join(","),
                advertised.join(",")
            )));
        }
        let mut survey = Survey::default();
        let listed = list.0.iter().flat_map(|listed| listed.urls.clone());
        self.extend(&mut survey, listed.collect(), own).await;
        let found = survey.0.values().find_map(Response::cluster);
        let Some(cluster) = self.named.or(found) else {
            return Ok(self.without_cluster(list, own, &survey).await);
        };
        self.veto_because_of(cluster);
        if let Some(conflict) = survey.other_cluster(list, cluster) {
            return Ok(wait(conflict));
        }
        // The list may omit the leader.
        let members = survey.running_in(cluster).flat_map(|state| &state.members);
        let urls = members.flat_map(|it| it.peer_urls.clone()).collect();
        self.extend(&mut survey, urls, own).await;
        self.with_cluster(cluster, own, &survey).await
    }

    async fn extend(&self, survey: &mut Survey, mut urls: BTreeSet<String>, own: &ListedMember) {
        urls.retain(|url| !own.urls.contains(url));
        let within = self.healer.config.peer_dial_timeout();
        (survey.ask(self.others.peers(), urls, self.new_id, within)).await;
    }

    fn veto_because_of(&mut self, cluster: ClusterId) {
        let reason = || {
            format!(
                "it has seen cluster {cluster} since it was started. List a running member of that cluster or, if it is gone \
             for good, restart this member"
            )
        };
        self.veto.get_or_insert_with(reason);
    }

    async fn with_cluster(
        &mut self,
        cluster: ClusterId,
        own: &ListedMember,
        survey: &Survey,
    ) -> Result<Step, HealError> {
        if survey.confirms_removal(cluster) {
            self.new_id = random_id();
        }
        let states: Vec<_> = survey.running_in(cluster).collect();
        let leader = states.iter().find(|state| state.is_confirmed_leader);
        let is_own = |member: &&Member| own.matches(member) && own.has_urls(&member.peer_urls);
        for state in leader.map_or(&states[..], std::slice::from_ref) {
            let entry = state.members.iter().find(is_own);
            if let Some(entry) = entry.filter(|it| self.may_start_as(it, state, survey)) {
                let ids = Metadata {
                    node_id: entry.id,
                    cluster_id: cluster,
                };
                let mut members = state.members.clone();
                members.retain(|member| survey.at(&member.peer_urls).cluster() == Some(cluster));
                return Ok(Step::Join(ids, members));
            }
        }
        let Some(leader) = leader else {
            return Ok(wait(no_leader(cluster, survey)));
        };
        let is_owner = |member: &&Member| self.owner.is_some_and(|ids| ids.node_id == member.id);
        if let Some(other) = (leader.members.iter().find(is_owner)).filter(|it| !is_own(it)) {
            return Ok(wait(format!(
                "waiting, because the data directory belongs to member {} at {}; mount the right volume, or move the \
                 files aside",
                other.id,
                other.peer_urls.join(",")
            )));
        }
        // The member that has dropped this one may have been down when the removal was confirmed.
        if let Some(owner) = self
            .owner
            .filter(|_| !self.is_empty && self.finding.is_none())
        {
            let (urls, mut as_owner) = (survey.0.keys().cloned().collect(), Survey::default());
            let within = self.healer.config.peer_dial_timeout();
            as_owner
                .ask(self.others.peers(), urls, owner.node_id, within)
                .await;
            as_owner.check_not_dropped(cluster)?;
        }
        let old = leader.members.iter().find(is_own);
        if !self.is_healing && old.is_some_and(|old| has_started(old) || self.finding.is_some()) {
            let interval = self.healer.settings.interval;
            (self.healer.files)
                .run(move |files| files.check_interval(interval))
                .await?;
            tracing::warn!("members file: this member has lost its data, and needs a new ID");
            self.is_healing = true;
        }
        let bytes = leader.database_bytes;
        (self.healer.files)
            .run(move |files| files.check_room(bytes))
            .await?;
        let request = JoinRequest {
            cluster: cluster.0,
            id: self.new_id.0,
            is_healing: self.is_healing,
        };
        let text = format!(
            "waiting for the leader of cluster {cluster} to add this member; if that takes long, `doctor` and the \
             leader's log say why"
        );
        Ok(Step::Wait(State::Joining(request), text))
    }

    /// Whether this process may start with an empty log as `entry`, which `source` lists. That is safe only if the
    /// cluster does not rely on anything that was acknowledged under that ID.
    fn may_start_as(&self, entry: &Member, source: &MemberState, survey: &Survey) -> bool {
        if entry.id == self.new_id {
            return true;
        }
        let states = || survey.running_in(ClusterId(source.cluster));
        let mut known = states().flat_map(|state| &state.members);
        let has_run = known.any(|member| member.id == entry.id && has_started(member))
            || (self.healer.ran_as.lock()).is_some_and(|ids| ids.node_id == entry.id);
        if has_run || !self.is_empty || self.is_healing {
            false
        } else if self.owner.is_some_and(|ids| ids.node_id == entry.id) {
            // The WAL is intact, but the last process stopped before it received any entry.
            true
        } else if entry.is_learner {
            // The ID may have run without publishing its URLs, and replacing a learner costs nothing.
            false
        } else if source.is_confirmed_leader {
            // The leader has committed an entry, and with it all earlier ones, without this member.
            source.unheard.contains(&entry.id.0)
        } else if entry.name.is_empty() {
            // `etcdctl member add` has added a voter, without which the cluster may have no quorum.
            states().all(|state| state.leader.is_none())
        } else {
            // An initial member, in a cluster that has never had a leader.
            let mut others = source.members.iter().filter(|other| other.id != entry.id);
            others.all(|other| {
                !matches!(
                    survey.at(&other.peer_urls).state(),
                    None | Some(State::Forcing)
                )
            }) && states().all(|state| state.is_pristine)
        }
    }

    async fn join(
        &self,
        ids: Metadata,
        members: Vec<Member>,
        judged: Identities,
    ) -> Result<Config, HealError> {
        let (id, cluster) = (ids.node_id, ids.cluster_id);
        if self.owner != Some(ids) {
            let old = self.owner.map(|ids| ids.node_id).unwrap_or_default();
            let mut plan = Plan::new((cluster, old), &members, self.finding.as_ref());
            plan.peer_urls = url::strings(&self.healer.config.advertise_peer_urls);
            plan.new_id = Some(id.0);
            let is_healing = self.is_healing;
            if !is_healing {
                plan.cause = JOINED.into();
            }
            let replace = move |files: &Files| files.replace(plan, is_healing, &judged.0);
            self.healer.files.run(replace).await?;
        }
        tracing::info!(%id, cluster_id = %cluster, "members file: joining the cluster");
        let first_start = FirstStart::Joins(cluster, members);
        Ok(self.healer.starting(first_start, Some(id), true))
    }
}

fn no_leader(cluster: ClusterId, survey: &Survey) -> String {
    let mut responses = survey.0.iter();
    match responses.find(|(_, response)| matches!(response, Response::Unsupported(_))) {
        Some((url, _)) => format!(
            "waiting, because the member at {url} does not follow the list: it runs etcd, an earlier release, \
             without --members-file, or still with --force-new-cluster"
        ),
        None => {
            let running = (survey.0.iter()).filter(|(_, it)| it.cluster() == Some(cluster));
            let urls: Vec<_> = running.map(|(url, _)| &**url).collect();
            format!(
                "waiting for a leader of cluster {cluster}, which needs a majority of its voters (running: [{}]). If \
                 the others are lost for good, see \"Recover from quorum loss\" in the manual's page on --members-file",
                urls.join(" ")
            )
        }
    }
}

fn random_id() -> MemberId {
    MemberId(rand::random_range(1..=u64::MAX))
}

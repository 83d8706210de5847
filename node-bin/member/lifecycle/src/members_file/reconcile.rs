//! The loop in which a running member compares the membership with its list. Only the leader acts on a difference.
//!
//! Invariant: a change is appended only in the term in which it was decided, and is never forwarded to another leader.

use std::{collections::BTreeMap, time::Duration};

use kvstore::{
    Request,
    auth::Identity,
    membership::{Member, json},
    pb::etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
};
use node_member_core::{
    backend::ServerBackend, error::ServerError, membership::rules::check_learner_ready,
    readiness::ReadinessGate, server::RunningMember,
};
use node_telemetry::metrics::upkeep::MembersFileMetrics;
use tokio::time::{Instant, sleep};
use transport_core::{
    MemberId,
    raftpb::{ConfChange, ConfChangeType},
};

use super::{
    admission::has_published,
    rules::{Blocker, Change, View, blocked, is_in_sync},
};
use crate::{
    list::{ListFile, MemberList},
    report::PeerResponses,
};

/// Delay between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a learner may be unavailable before it has to give up its slot. This covers a pod restart followed by 30 s
/// of stale DNS records.
const LEARNER_GRACE: Duration = Duration::from_secs(45);
/// The grace period also allows for opening the database at this rate.
const OPEN_BYTES_PER_SECOND: u64 = 32 << 20;

pub(super) fn view<'a>(
    member: &RunningMember,
    list: &'a MemberList,
    members: &'a [Member],
    peer_responses: &'a PeerResponses,
) -> View<'a> {
    View {
        cluster: member.ids.cluster_id,
        local_id: member.id(),
        leader: member.node.status().leader,
        is_healthy: member.fault().is_none(),
        list,
        members,
        peer_responses,
        max_learners: member.config.max_learners,
    }
}

pub(super) struct Reconciler<'a> {
    member: &'a RunningMember,
    file: &'a ListFile,
    metrics: MembersFileMetrics,
    /// The state that was last logged: whether the cluster differed from the list, and what blocked a change.
    last_reported: (bool, Option<Blocker>),
    /// The learners that are not live or do not hold the list, and since when.
    unavailable_learners: BTreeMap<MemberId, Instant>,
}

impl<'a> Reconciler<'a> {
    pub(super) fn new(
        member: &'a RunningMember,
        file: &'a ListFile,
        metrics: MembersFileMetrics,
    ) -> Self {
        Reconciler {
            member,
            file,
            metrics,
            last_reported: (false, None),
            unavailable_learners: BTreeMap::new(),
        }
    }

    /// Runs until another member reports that this one has been removed. Raft alone cannot tell a member that knows
    /// none of the current members.
    pub(super) async fn run_until_removed(mut self, gate: &ReadinessGate) {
        let member = self.member;
        loop {
            let list = self.file.wait_until_loaded().await;
            let status = member.node.status();
            // The read waits until the changes of earlier leaders have been applied.
            let is_leader = status.leader == Some(member.id())
                && gate.blocked_reason().is_none()
                && has_published(member)
                && member.wait_linearizable().await.is_ok();
            let members = member.reader.members();
            let differs_from_list = !list.as_ref().is_ok_and(|list| is_in_sync(list, &members));
            let mut peer_responses = PeerResponses::default();
            if is_leader || differs_from_list || status.leader.is_none() {
                peer_responses =
                    PeerResponses::query_from_member(member, list.as_deref().ok()).await;
            }
            if peer_responses.confirms_removal(member.ids.cluster_id) {
                return;
            }
            if !is_leader {
                self.unavailable_learners.clear();
            }
            let outcome = match &list {
                Err(error) => blocked("unusable_file", "", error.clone()),
                Ok(list) if is_leader => {
                    let view = view(member, list, &members, &peer_responses);
                    self.reconcile_as_leader(&view, status.term).await
                }
                Ok(_) if !differs_from_list || !has_published(member) => Ok(()),
                Ok(_) if status.leader.is_none() => {
                    let text = "this member has no leader; a majority of the current voters must be running, including \
                                any that the list omits";
                    blocked("no_leader", "", text.into())
                }
                Ok(list) => view(member, list, &members, &peer_responses).check_agreement(),
            };
            self.report_state(differs_from_list, outcome.err());
            sleep(INTERVAL).await;
        }
    }

    async fn reconcile_as_leader(&mut self, view: &View<'_>, term: u64) -> Result<(), Blocker> {
        let stalled_ids = self.stalled_learners(view);
        let change = view.next_change(&stalled_ids)?;
        let apply_change = async {
            self.clear_alarms_of_removed(view).await?;
            match change {
                Some(change) => self.apply(change, view, term).await,
                None => Ok(()),
            }
        };
        apply_change.await.or_else(|error| {
            let text = format!("the last membership change failed and will be retried: {error}");
            blocked("change_failed", "", text)
        })
    }

    fn stalled_learners(&mut self, view: &View<'_>) -> Vec<MemberId> {
        let learners = view
            .learners()
            .filter(|learner| !view.is_live_with_same_list(learner));
        let unavailable_since = |id| {
            (
                id,
                *self
                    .unavailable_learners
                    .get(&id)
                    .unwrap_or(&Instant::now()),
            )
        };
        self.unavailable_learners = learners
            .map(|learner| unavailable_since(learner.id))
            .collect();
        let open_time = Duration::from_secs(self.member.reader.size() / OPEN_BYTES_PER_SECOND);
        let grace = LEARNER_GRACE / self.member.config.upkeep_speed + open_time;
        let stalled_entries =
            (self.unavailable_learners.iter()).filter(|(_, since)| since.elapsed() >= grace);
        stalled_entries.map(|(id, _)| *id).collect()
    }

    async fn apply(&self, change: Change, view: &View<'_>, term: u64) -> Result<(), ServerError> {
        let member = self.member;
        if let Change::Promote(id) = change {
            check_learner_ready(&member.node.current_progress().await, member.id(), id)?;
        }
        // Querying the peers takes time, during which an operator may have changed the membership or the file.
        if member.reader.members() != view.members
            || self.file.current().as_deref() != Ok(view.list)
            || member.node.status().term != term
        {
            return Ok(());
        }
        let name = |id| {
            let found = view.members.iter().find(|member| member.id == id);
            found.map(|member| view.name(member))
        };
        let (kind, id, context) = match change {
            Change::TransferLeadership(id) => {
                tracing::info!(
                    name = name(id),
                    "members file: transferring leadership, because the list omits this member"
                );
                return member.move_leader(id).await;
            }
            Change::AddLearner(id, listed_member) => {
                tracing::info!(name = listed_member.name, %id, "members file: adding a learner");
                let learner = Member {
                    id,
                    peer_urls: listed_member.urls,
                    is_learner: true,
                    ..Member::default()
                };
                (ConfChangeType::AddLearnerNode, id, json::member(&learner))
            }
            Change::Promote(id) => {
                tracing::info!(name = name(id), %id, "members file: promoting a learner");
                (ConfChangeType::AddNode, id, json::promotion(id))
            }
            Change::Remove(id, reason) => {
                tracing::warn!(name = name(id), %id, reason, "members file: removing a member");
                (ConfChangeType::RemoveNode, id, Vec::new())
            }
        };
        let change = ConfChange {
            id: member.request_ids.next(),
            change_type: kind as i32,
            node_id: id.0,
            context: context.into(),
        };
        let propose = || member.node.propose_conf_change_in_term(change, term);
        member.await_proposal(propose).await?;
        if kind == ConfChangeType::AddNode {
            member.metrics.learner_promote_successes.increment(1);
        }
        Ok(())
    }

    /// Clears the alarms of removed members, which would otherwise keep blocking writes.
    async fn clear_alarms_of_removed(&self, view: &View<'_>) -> Result<(), ServerError> {
        let reader = &self.member.reader;
        let alarms = self.member.reader.alarms();
        // As in plain self-healing, alarms stay if both types are active, because etcd 3.5 would stop enforcing both.
        if alarms.iter().any(|alarm| alarm.alarm != alarms[0].alarm)
            || view.check_agreement().is_err()
        {
            return Ok(());
        }
        for alarm in alarms {
            if reader.is_removed(MemberId(alarm.member_id)) {
                let request = Request::Alarm(AlarmRequest {
                    action: AlarmAction::Deactivate as i32,
                    member_id: alarm.member_id,
                    alarm: alarm.alarm,
                });
                (self.member.propose_as(Identity::default(), request)).await?;
            }
        }
        Ok(())
    }

    fn report_state(&mut self, differs_from_list: bool, blocker: Option<Blocker>) {
        let state = (differs_from_list || blocker.is_some(), blocker);
        if state == self.last_reported {
            return;
        }
        let labels = state
            .1
            .as_ref()
            .map(|blocker| (blocker.reason, &*blocker.member));
        self.metrics.update(state.0, labels);
        match &state {
            (_, Some(Blocker { reason, text, .. })) if *reason == "catching_up" => {
                tracing::info!(reason, "members file: {text}");
            }
            (_, Some(Blocker { reason, text, .. })) => {
                tracing::warn!(reason, "members file: cannot follow the list: {text}");
            }
            (false, None) => tracing::info!("members file: the cluster matches the list"),
            (true, None) => {}
        }
        self.last_reported = state;
    }
}

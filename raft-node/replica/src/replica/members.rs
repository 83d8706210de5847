//! Membership changes and leadership transfer.
//!
//! Invariant: a change is applied only to the membership that it was validated against.

use raft_node::{MemberId, TransferError};
use tokio::time::{Instant, timeout_at};

use super::Replica;
use crate::{
    error::{Error, ErrorKind, ShutdownReason},
    membership::{Change, Member, Membership, Rejection, check_url},
    port,
    state::Application,
};

/// Membership changes can be made on any member, and require a quorum. They are idempotent, so it is safe to retry
/// after any error.
///
/// ```
/// use raft_node_replica::{Error, Replica, Replicated};
///
/// /// Replaces member 3, whose machine was lost. Start member 4 with `join` while this runs.
/// async fn replace<S: Replicated>(replica: &Replica<S>) -> Result<(), Error> {
///     replica.remove(3).await?;
///     replica.add_learner(4, "http://10.0.0.4:2380").await?;
///     replica.promote(4).await
/// }
/// ```
impl<S: Application> Replica<S> {
    /// Returns this member's view of the membership, sorted by ID. The list is up to date after a
    /// [`read`](Replica::read).
    pub fn members(&self) -> Vec<Member> {
        self.supervisor.shared.membership().members().collect()
    }

    /// Adds a learner. Start it with [`join`](crate::Builder::join), then [`promote`](Replica::promote) it to a voter.
    pub async fn add_learner(
        &self,
        id: impl Into<MemberId>,
        url: impl Into<String>,
    ) -> Result<(), Error> {
        self.change_membership(
            id.into(),
            Change::AddLearner(self.validate_url(url.into())?),
        )
        .await
    }

    /// Promotes a learner to a voter. Waits for the learner to catch up, for at most the timeout.
    pub async fn promote(&self, id: impl Into<MemberId>) -> Result<(), Error> {
        self.change_membership(id.into(), Change::Promote).await
    }

    /// Permanently removes a member, unless the responsive voters would no longer form a majority. The member [shuts
    /// down](Replica::wait_for_shutdown) when it learns of its removal, which may not happen until it next starts.
    pub async fn remove(&self, id: impl Into<MemberId>) -> Result<(), Error> {
        self.change_membership(id.into(), Change::Remove).await
    }

    /// Changes a member's URL. Stop the member first, and afterwards start it at the new URL with its existing
    /// directory.
    pub async fn set_url(
        &self,
        id: impl Into<MemberId>,
        url: impl Into<String>,
    ) -> Result<(), Error> {
        let id = id.into();
        let url = self.validate_url(url.into())?;
        if self.supervisor.shared.member_url(id, url.clone()) != url {
            let message = format!(
                "`addresses` overrides the URL of member {}; restart the members without that override first",
                id.0
            );
            return Err(ErrorKind::from(Rejection::Url(message)).into());
        }
        self.change_membership(id, Change::UpdateUrl(url)).await
    }

    /// Transfers leadership to another voter. This must be called on the leader. Commands wait during the transfer, for
    /// at most one election timeout.
    pub async fn transfer_leadership(&self, to: impl Into<MemberId>) -> Result<(), Error> {
        let to = to.into();
        let deadline = self.attempt_deadline(self.deadline());
        self.check_running()?;
        if self.status().leader == Some(to) {
            return Ok(());
        }
        let mut leadership = self.leadership();
        if let Err(error) = self.supervisor.node.transfer_leadership(to).await {
            let is_member = self.supervisor.shared.membership().member(to).is_some();
            return Err(Error::from(match error {
                TransferError::NotVoter(_) if is_member => Rejection::NotVoter(to).into(),
                TransferError::NotVoter(_) => Rejection::Unknown(to).into(),
                TransferError::Stopped => self.stop_reason(deadline).await,
                _ => ErrorKind::NotLeader,
            }));
        }
        let election_result = timeout_at(
            deadline,
            leadership.wait_for(|current| current.leader == Some(to)),
        )
        .await;
        let is_elected = matches!(election_result.map(|current| current.is_ok()), Ok(true));
        is_elected.ok_or(Error::new(ErrorKind::Timeout, true))
    }

    /// Transfers leadership if this member is the leader, so that the cluster does not have to wait for an election
    /// timeout. A voter whose state has diverged from the majority is chosen only if no other voter responds.
    pub(super) async fn step_down(&self) {
        let supervisor = &self.supervisor;
        let mut excluded = Vec::from_iter(
            supervisor
                .shared
                .differing_members
                .lock()
                .iter()
                .copied()
                .map(MemberId),
        );
        if supervisor.shared.is_diverged() || supervisor.node.successor(&excluded).await.is_none() {
            excluded.clear();
        }
        // If the transfer fails, the remaining members elect a leader on their own.
        supervisor.transfer_to_successor(excluded, "a stop").await;
    }

    fn validate_url(&self, url: String) -> Result<String, ErrorKind> {
        check_url(&url, self.supervisor.settings.has_tls)?;
        Ok(url)
    }

    async fn change_membership(&self, id: MemberId, change: Change) -> Result<(), Error> {
        let _request = self.track_request()?;
        let deadline = self.deadline();
        let mut may_still_apply = false;
        let mut rejection = None;
        let mut first_index = None;
        loop {
            let Err(mut error) = self
                .try_change(id, &change, &mut first_index, deadline)
                .await
            else {
                return Ok(());
            };
            // This member may learn of its removal from a peer before it applies the entry.
            if (id, &change, &error.kind)
                == (
                    self.id(),
                    &Change::Remove,
                    &ErrorKind::Ended(ShutdownReason::Removed),
                )
            {
                return Ok(());
            }
            match &error.kind {
                ErrorKind::Refused(_) => rejection = Some(error.kind.clone()),
                // The last attempt merely ran into the deadline, so report why the previous attempt was rejected
                // instead.
                ErrorKind::Timeout if !error.may_still_apply => {
                    error.kind = rejection.take().unwrap_or(error.kind)
                }
                _ => {}
            }
            may_still_apply |= error.may_still_apply;
            self.wait_before_retry(
                Error {
                    may_still_apply,
                    ..error
                },
                deadline,
            )
            .await?;
        }
    }

    /// Makes one attempt at a change. `first_index` is the commit index at the first attempt, which gives a learner a
    /// fixed target to catch up to.
    async fn try_change(
        &self,
        id: MemberId,
        change: &Change,
        first_index: &mut Option<u64>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let committed = *first_index.get_or_insert(self.catch_up(deadline).await?);
        let current = self.supervisor.shared.membership();
        if current.reflects(id, change) {
            return Ok(());
        }
        let next = current.with_change(id, change).map_err(ErrorKind::from)?;
        if current.conf_state().voters != next.conf_state().voters {
            let promotion = (*change == Change::Promote).then_some((id, committed));
            let result = timeout_at(deadline, self.check_voters(&next, promotion)).await;
            result
                .map_err(|_| ErrorKind::Timeout)?
                .map_err(ErrorKind::from)?;
        }
        if (id, change) == (self.id(), &Change::Remove) {
            self.step_down().await;
        }
        let change = change.encode(
            self.supervisor.shared.request_id(),
            id,
            Some(current.version),
        );
        let proposal = self.supervisor.node.propose_conf_change(change);
        self.await_outcome(self.attempt_deadline(deadline), proposal)
            .await
            .map(drop)
    }

    /// Checks that a majority of the new voters is healthy, and that a learner being promoted has applied the given
    /// index.
    async fn check_voters(
        &self,
        next: &Membership,
        promotion: Option<(MemberId, u64)>,
    ) -> Result<(), Rejection> {
        let voters: Vec<Member> = next.voters().collect();
        let others = voters.iter().filter(|voter| voter.id != self.id());
        let urls: Vec<String> = others
            .map(|voter| {
                self.supervisor
                    .shared
                    .member_url(voter.id, voter.url.clone())
            })
            .collect();
        let client = self.supervisor.peers.config().client();
        let responses =
            port::fetch_reports(&client, &urls, self.supervisor.settings.report_timeout()).await;
        let mut reports: Vec<_> = responses
            .into_iter()
            .flatten()
            .chain(port::report(&self.supervisor.shared))
            .collect();
        reports.retain(|report| {
            report.is_healthy && report.cluster == self.supervisor.shared.cluster.0
        });
        let mut unavailable = Vec::new();
        for voter in &voters {
            let report = reports.iter().find(|report| report.id == voter.id.0);
            if let Some((learner, index)) = promotion.filter(|(learner, _)| *learner == voter.id)
                && !(voter.has_started && report.is_some_and(|report| report.applied >= index))
            {
                return Err(Rejection::LearnerBehind(learner));
            }
            unavailable.extend(report.is_none().then_some(voter.id));
        }
        (voters.len() - unavailable.len() > voters.len() / 2)
            .ok_or(Rejection::NoMajority(unavailable))
    }
}

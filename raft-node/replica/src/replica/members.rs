//! Membership changes and leadership transfer.
//!
//! Invariant: a change applies only to the members that it was checked against.

use raft_node::{MemberId, TransferError};
use tokio::time::{Instant, timeout_at};

use super::Replica;
use crate::{
    error::{Ended, Error, ErrorKind},
    membership::{Change, Member, Membership, Refusal, check_url},
    port,
    state::Application,
};

/// Each change of the members works at any member, and needs a majority. It succeeds if it was made before, so it can be
/// repeated after any error.
///
/// ```
/// use raft_node_replica::{Error, Replica, Replicated};
///
/// /// Replaces member 3, whose machine is lost. Member 4 is started meanwhile, with `join`.
/// async fn replace<S: Replicated>(replica: &Replica<S>) -> Result<(), Error> {
///     replica.remove(3).await?;
///     replica.add_learner(4, "http://10.0.0.4:2380").await?;
///     replica.promote(4).await
/// }
/// ```
impl<S: Application> Replica<S> {
    /// The members as this one knows them, ascending by id. After a [`read`](Replica::read) the list is up to date.
    pub fn members(&self) -> Vec<Member> {
        self.running.shared.membership().members().collect()
    }

    /// Adds a learner. Start it with [`join`](crate::Builder::join), and [`promote`](Replica::promote) it to a voter.
    pub async fn add_learner(
        &self,
        id: impl Into<MemberId>,
        url: impl Into<String>,
    ) -> Result<(), Error> {
        self.change(id.into(), Change::AddLearner(self.checked(url.into())?))
            .await
    }

    /// Makes a learner a voter. It waits until the learner has caught up, at most for the timeout.
    pub async fn promote(&self, id: impl Into<MemberId>) -> Result<(), Error> {
        self.change(id.into(), Change::Promote).await
    }

    /// Removes a member for good, unless the voters that answer would then be no majority. The member
    /// [ends](Replica::ended) when it learns of it, also if that is at its next start.
    pub async fn remove(&self, id: impl Into<MemberId>) -> Result<(), Error> {
        self.change(id.into(), Change::Remove).await
    }

    /// Gives a member another URL. Stop it first, and then start it there with its directory.
    pub async fn set_url(
        &self,
        id: impl Into<MemberId>,
        url: impl Into<String>,
    ) -> Result<(), Error> {
        let (id, url) = (id.into(), self.checked(url.into())?);
        if self.running.shared.url_of(id, url.clone()) != url {
            let text = format!(
                "`addresses` has another URL for member {}; start the members without it first",
                id.0
            );
            return Err(ErrorKind::from(Refusal::Url(text)).into());
        }
        self.change(id, Change::Move(url)).await
    }

    /// Makes another voter the leader. Only the leader can do this. Commands wait meanwhile, at most for an election
    /// timeout.
    pub async fn hand_over(&self, to: impl Into<MemberId>) -> Result<(), Error> {
        let (to, until) = (to.into(), self.end_of_try(self.deadline()));
        self.check_running()?;
        if self.status().leader == Some(to) {
            return Ok(());
        }
        let mut leadership = self.leadership();
        if let Err(error) = self.running.node.transfer_leadership(to).await {
            let is_member = self.running.shared.membership().member(to).is_some();
            return Err(Error::from(match error {
                TransferError::NotVoter(_) if is_member => Refusal::NotVoter(to).into(),
                TransferError::NotVoter(_) => Refusal::Unknown(to).into(),
                TransferError::Stopped => self.why_stopped(until).await,
                _ => ErrorKind::NotLeader,
            }));
        }
        let elected = timeout_at(until, leadership.wait_for(|now| now.leader == Some(to))).await;
        let is_elected = matches!(elected.map(|now| now.is_ok()), Ok(true));
        is_elected
            .then_some(())
            .ok_or(Error::new(ErrorKind::Timeout, true))
    }

    /// Hands over if this member leads. That saves an election timeout. A voter with another state than most is asked only
    /// if no other one answers.
    pub(super) async fn step_down(&self) {
        let running = &self.running;
        let mut excluded = Vec::from_iter(
            running
                .shared
                .different
                .lock()
                .iter()
                .copied()
                .map(MemberId),
        );
        if running.shared.is_diverged() || running.node.successor(&excluded).await.is_none() {
            excluded.clear();
        }
        // After a failure, the others elect a leader by themselves.
        running.move_to_successor(excluded, "a stop").await;
    }

    fn checked(&self, url: String) -> Result<String, ErrorKind> {
        check_url(&url, self.running.settings.has_tls)?;
        Ok(url)
    }

    async fn change(&self, id: MemberId, change: Change) -> Result<(), Error> {
        let (deadline, mut may_still_apply) = (self.deadline(), false);
        let (mut refusal, mut first_index) = (None, None);
        loop {
            let Err(mut error) = self
                .try_change(id, &change, &mut first_index, deadline)
                .await
            else {
                return Ok(());
            };
            // Another member may tell this one of its removal before the log does.
            if (id, &change, &error.kind)
                == (
                    self.id(),
                    &Change::Remove,
                    &ErrorKind::Ended(Ended::Removed),
                )
            {
                return Ok(());
            }
            match &error.kind {
                ErrorKind::Refused(_) => refusal = Some(error.kind.clone()),
                // The deadline has only cut the last check short.
                ErrorKind::Timeout if !error.may_still_apply => {
                    error.kind = refusal.take().unwrap_or(error.kind)
                }
                _ => {}
            }
            may_still_apply |= error.may_still_apply;
            self.pause_after(
                Error {
                    may_still_apply,
                    ..error
                },
                deadline,
            )
            .await?;
        }
    }

    /// `first_index` is the commit index at the first try. A learner must reach that, not one that moves on.
    async fn try_change(
        &self,
        id: MemberId,
        change: &Change,
        first_index: &mut Option<u64>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let committed = *first_index.get_or_insert(self.catch_up(deadline).await?);
        let now = self.running.shared.membership();
        if now.has(id, change) {
            return Ok(());
        }
        let next = now.after(id, change).map_err(ErrorKind::from)?;
        if now.conf_state().voters != next.conf_state().voters {
            let promoted = (*change == Change::Promote).then_some((id, committed));
            let checked = timeout_at(deadline, self.check_voters(&next, promoted)).await;
            checked
                .map_err(|_| ErrorKind::Timeout)?
                .map_err(ErrorKind::from)?;
        }
        if (id, change) == (self.id(), &Change::Remove) {
            self.step_down().await;
        }
        let change = change.encode(self.running.shared.request_id(), id, Some(now.version));
        let proposal = self.running.node.propose_conf_change(change);
        self.outcome(self.end_of_try(deadline), proposal)
            .await
            .map(drop)
    }

    /// Checks that a majority of the next voters is well, and that a promoted learner has applied an index.
    async fn check_voters(
        &self,
        next: &Membership,
        promoted: Option<(MemberId, u64)>,
    ) -> Result<(), Refusal> {
        let voters: Vec<Member> = next.voters().collect();
        let others = voters.iter().filter(|voter| voter.id != self.id());
        let urls: Vec<String> = others
            .map(|voter| self.running.shared.url_of(voter.id, voter.url.clone()))
            .collect();
        let client = self.running.peers.config().client();
        let answers = port::ask(&client, &urls, self.running.settings.report_timeout()).await;
        let mut reports: Vec<_> = answers
            .into_iter()
            .flatten()
            .chain(port::report(&self.running.shared))
            .collect();
        reports.retain(|report| report.is_well && report.cluster == self.running.shared.cluster.0);
        let mut silent = Vec::new();
        for voter in &voters {
            let report = reports.iter().find(|report| report.id == voter.id.0);
            if let Some((learner, index)) = promoted.filter(|(learner, _)| *learner == voter.id)
                && !(voter.has_started && report.is_some_and(|report| report.applied >= index))
            {
                return Err(Refusal::LearnerBehind(learner));
            }
            silent.extend(report.is_none().then_some(voter.id));
        }
        match voters.len() - silent.len() > voters.len() / 2 {
            true => Ok(()),
            false => Err(Refusal::NoMajority(silent)),
        }
    }
}

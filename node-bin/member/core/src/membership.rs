//! Validates, proposes and awaits membership changes (etcd: server/etcdserver/server.go, `configureMember`).
//!
//! The `rules` module decides whether a change would endanger the quorum.

pub mod rules;

use std::time::{Duration, Instant};

use kvstore::membership::{Member, json};
use node_config::Url;
use raft_node::ProposeError;
use tokio::time::timeout;
use transport_core::{
    MemberId,
    raftpb::{ConfChange, ConfChangeType},
};

use self::rules::Voter;
use super::{
    backend::MembershipBackend,
    error::{Result, ServerError},
    server::RunningMember,
};

/// Delay before retrying a configuration change that was rejected because another one was pending.
const CONF_CHANGE_RETRY_DELAY: Duration = Duration::from_millis(100);

impl RunningMember {
    /// Proposes a configuration change and waits until it is applied locally. Returns all members.
    async fn configure(
        &self,
        kind: ConfChangeType,
        node: MemberId,
        context: Vec<u8>,
    ) -> Result<Vec<Member>> {
        let attempts = async {
            loop {
                let change = ConfChange {
                    id: self.request_ids.next(),
                    change_type: kind as i32,
                    node_id: node.0,
                    context: context.clone().into(),
                };
                match self.node.propose_conf_change(change).await {
                    Err(ProposeError::ConfChangePending) => {
                        tokio::time::sleep(CONF_CHANGE_RETRY_DELAY).await
                    }
                    other => return other,
                }
            }
        };
        self.await_proposal(|| attempts).await?;
        Ok(self.reader.members())
    }

    /// Returns whether `id` is another member that is known to be running. The leader's messages can arrive before its
    /// streams have opened.
    pub fn is_in_contact_with(&self, id: MemberId) -> bool {
        id != self.id()
            && (self.transport.active_since(id).is_some() || self.node.status().leader == Some(id))
    }

    /// Returns the other members, except those that have never started and are not in contact now.
    pub fn started_peers(&self) -> Vec<Member> {
        let mut members = self.reader.members();
        members.retain(|other| {
            let has_published = other.id != self.id() && !other.client_urls.is_empty();
            has_published || self.is_in_contact_with(other.id)
        });
        members
    }

    /// Returns the voters, and how long this member has been connected to each.
    pub fn voters(&self) -> Vec<Voter> {
        let voters = self
            .reader
            .members()
            .into_iter()
            .filter(|member| !member.is_learner);
        voters
            .map(|member| Voter {
                id: member.id,
                started: !member.name.is_empty(),
                connected: if member.id == self.id() {
                    Some(Duration::MAX)
                } else {
                    self.transport
                        .active_since(member.id)
                        .map(|since| since.elapsed())
                },
            })
            .collect()
    }

    fn check_reconfig(&self, check: impl FnOnce(&[Voter]) -> Result<()>) -> Result<()> {
        if !self.config.strict_reconfig_check {
            return Ok(());
        }
        check(&self.voters()).inspect_err(|error| {
            tracing::warn!(local_member_id = %self.id(), %error, "rejecting membership change");
        })
    }

    /// Promotes a learner to a voter. Returns `NotLeader` unless this member is the established leader.
    pub(crate) async fn promote_locally(&self, id: MemberId) -> Result<Vec<Member>> {
        let outcome = self.promote_as_leader(id).await;
        match &outcome {
            Ok(_) => self.metrics.learner_promote_successes.increment(1),
            // Do not count this as a failure here, because the leader records the request in its own metrics.
            Err(ServerError::NotLeader) => {}
            // Using arbitrary messages as label values would create an unbounded number of time series.
            Err(ServerError::Other(_) | ServerError::Fault(_)) => {
                self.metrics.learner_promote_failed("other")
            }
            Err(error) => self.metrics.learner_promote_failed(&error.to_string()),
        }
        outcome
    }

    async fn promote_as_leader(&self, id: MemberId) -> Result<Vec<Member>> {
        if !self.is_leader() {
            return Err(ServerError::NotLeader);
        }
        let member = self
            .reader
            .member(id)
            .ok_or(kvstore::ApplyError::MemberNotFound)?;
        if !member.is_learner {
            return Err(kvstore::ApplyError::MemberNotLearner.into());
        }
        rules::check_learner_ready(&self.node.current_progress().await, self.id(), id)?;
        self.check_reconfig(rules::check_can_promote)?;
        self.configure(ConfChangeType::AddNode, id, json::promotion(id))
            .await
    }
}

impl MembershipBackend for RunningMember {
    async fn member_add(
        &self,
        peer_urls: Vec<Url>,
        is_learner: bool,
    ) -> Result<(Member, Vec<Member>)> {
        self.check_reconfig(|voters| rules::check_can_add(voters, is_learner))?;
        let peer_urls: Vec<String> = peer_urls.iter().map(ToString::to_string).collect();
        let now = node_go::clock::unix_time().as_secs();
        let id = MemberId::derive(&peer_urls, "", Some(now));
        let member = Member {
            id,
            peer_urls,
            is_learner,
            ..Default::default()
        };
        let kind = if is_learner {
            ConfChangeType::AddLearnerNode
        } else {
            ConfChangeType::AddNode
        };
        let members = self.configure(kind, id, json::member(&member)).await?;
        Ok((member, members))
    }

    async fn member_remove(&self, id: MemberId) -> Result<Vec<Member>> {
        let is_learner = self
            .reader
            .member(id)
            .is_some_and(|member| member.is_learner);
        rules::check_voter_remains(&self.voters(), id)?;
        self.check_reconfig(|voters| rules::check_can_remove(voters, self.id(), id, is_learner))?;
        self.configure(ConfChangeType::RemoveNode, id, Vec::new())
            .await
    }

    async fn member_update(&self, id: MemberId, peer_urls: Vec<Url>) -> Result<Vec<Member>> {
        let peer_urls = peer_urls.iter().map(ToString::to_string).collect();
        let member = Member {
            id,
            peer_urls,
            ..Default::default()
        };
        self.configure(ConfChangeType::UpdateNode, id, json::member(&member))
            .await
    }

    async fn member_promote(&self, id: MemberId, token: Option<&[u8]>) -> Result<Vec<Member>> {
        let started = Instant::now();
        let forwarding = async {
            loop {
                match self.promote_locally(id).await {
                    Err(ServerError::NotLeader) => {}
                    outcome => return outcome,
                }
                let leader = self.node.status().leader.filter(|id| *id != self.id());
                let leader = leader.and_then(|leader| self.reader.member(leader));
                let urls = leader.map(|leader| leader.peer_urls).unwrap_or_default();
                for url in self.peers.by_preference(&urls) {
                    if let Some(outcome) = self
                        .peers
                        .promote(url, id, token, self.config.request_timeout())
                        .await
                    {
                        return outcome;
                    }
                }
                tokio::time::sleep(CONF_CHANGE_RETRY_DELAY).await;
            }
        };
        match timeout(self.config.request_timeout(), forwarding).await {
            Ok(outcome) => outcome,
            Err(_) => Err(self.timeout_error(started)),
        }
    }
}

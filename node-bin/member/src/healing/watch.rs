//! The self-healing steps that happen while the member is running.
//!
//! A member with a corrupt database waits until the others form a quorum without it. Its replacement joins as a
//! learner, and is promoted (Raft thesis, §4.2.1) once it has caught up and no member reports a different hash.

use std::{future::pending, time::Duration};

use kvstore::{Reader, pb::etcdserverpb::MemberPromoteRequest};
use node_go::duration;
use raft_node::Trouble;
use tokio::time::{Instant, sleep};
use transport_core::MemberId;

use super::{
    Finding, HealError, Healer, RETRY,
    others::Others,
    plan::{self, Files, Plan},
    rules,
};
use crate::{
    backend::ServerBackend, peers::peer_client::PeerClient, server::RunningMember,
    upkeep::corruption::differing,
};

/// How long a learner must keep up with the leader before it is promoted.
const STABLE: Duration = Duration::from_secs(10);
/// Initial and maximum delay between a learner's checks.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(64));
/// Timeout for fetching another member's hash.
const HASH_TIME: Duration = Duration::from_secs(60);

/// Whether this member is a self-healing learner that has yet to be promoted. Until it is, no other member should be
/// taken down.
#[doc(hidden)]
pub fn awaits_promotion(member: &RunningMember) -> bool {
    let promotes = (member.config.healing.as_ref()).is_some_and(|healing| healing.promotes);
    promotes && (member.reader.member(member.id())).is_none_or(|own| own.is_learner)
}

/// Returns why `--members-file` keeps this member from becoming ready after its start, if it does.
#[doc(hidden)]
pub fn awaits_admission(member: &RunningMember) -> Option<String> {
    member.config.healing.as_ref()?.gate.reason()
}

/// Resolves once a read has hit corruption.
pub(super) async fn until_damaged(member: &RunningMember) {
    let mut health = member.node.health();
    let _ = health
        .wait_for(|now| now.trouble() == Some(Trouble::Damaged))
        .await;
    let text =
        "the database is damaged; waiting until the others are a majority without this member";
    tracing::warn!("healing: {text}");
}

impl Healer {
    pub(super) fn note_running(&self, member: &RunningMember) {
        *self.ran_as.lock() = Some(member.ids);
        let stored = member.ids.cluster_id;
        if let Some(given) = self.settings.cluster_id.filter(|given| *given != stored) {
            tracing::warn!("{}", HealError::OtherCluster { given, stored });
        }
    }

    /// Runs alongside the member and completes any self-healing in progress. This only ever returns an error. It never
    /// returns a `Finding`, because reports from other members cannot trigger self-healing.
    pub async fn watch(&self, member: &RunningMember) -> Result<Finding, HealError> {
        self.note_running(member);
        match self.files.unfinished()? {
            Some(plan) if plan.is_moved => self.promote(member, &plan).await?,
            Some(_) => {
                let plan = self.files.plan_path();
                tracing::warn!(plan = %plan.display(), "healing: the member has started; dropping a plan that had changed nothing");
                self.files.run(Files::finish).await?;
            }
            None => {}
        }
        pending().await
    }

    /// Resolves once a read has hit corruption and the other members form a quorum without this one. Until then, the
    /// member keeps voting.
    #[doc(hidden)]
    pub async fn until_spared(&self, member: &RunningMember) {
        until_damaged(member).await;
        let (others, id) = (Others::new(self, self.network.clone()), member.id());
        loop {
            // A snapshot from the leader may have replaced the corrupt file in the meantime.
            if member.reader.has_found_corruption() {
                let mut members = member.reader.members();
                members.retain(|other| other.id != id);
                let view = others.look(member.ids.cluster_id, members).await;
                if rules::is_spared(id, view, self.config.max_learners) {
                    return;
                }
            }
            sleep(RETRY).await;
        }
    }

    /// Waits until the learner has kept up with the leader for a while, and no member reports a different hash.
    pub(super) async fn catch_up(&self, member: &RunningMember) {
        let speed = self.config.upkeep_speed;
        self.show("learning", "catching up as a learner");
        let (mut since, mut pause) = (Instant::now(), PAUSES.0);
        loop {
            if member.try_linearizable().await.is_err() {
                since = Instant::now();
            } else if since.elapsed() >= STABLE / speed {
                break;
            }
            sleep(pause / speed).await;
        }
        let (peers, reader, id) = (&member.peers, &member.reader, member.id());
        // Do not promote the learner while hashes differ. If the members' data has diverged, another voter on one side
        // would obscure which side is correct.
        while member.is_learner() && !matches!(differing(peers, reader, id, HASH_TIME).await, Ok(0))
        {
            let text = "waiting, because hashes differ; see `etcdctl endpoint hashkv --cluster`";
            self.show("learning", text);
            sleep(pause / speed).await;
            pause = PAUSES.1.min(2 * pause);
        }
    }

    async fn promote(&self, member: &RunningMember, plan: &Plan) -> Result<(), HealError> {
        self.catch_up(member).await;
        let (reader, id) = (&member.reader, member.id());
        // Only client ports are used here, so peer TLS is not needed.
        let others = Others::new(self, self.network.clone());
        while member.is_learner() && !plan.stays_learner {
            let mut members = reader.members();
            members.retain(|other| other.id != id);
            let view = others.look(member.ids.cluster_id, members).await;
            match others
                .change(&view, MemberPromoteRequest { id: id.0 })
                .await
            {
                Ok(_) => break,
                Err(error) => self.show("learning", error.to_string()),
            }
            sleep(RETRY).await;
        }
        self.files.run(Files::finish).await?;
        self.shown.lock().1.healed(&plan.cause);
        let took = duration::format(Duration::from_secs(plan::now().saturating_sub(plan.began)));
        let is_voter = !plan.stays_learner;
        if !is_voter {
            tracing::warn!(
                "healing: this member stays a learner, as the old one was; `etcdctl member promote` makes it a voter"
            );
        }
        tracing::info!(new_id = %id, is_voter, took, "healing: the data equals that of the others; done");
        Ok(())
    }
}

/// Returns a message if a majority of the members has a different hash than this one. That does not prove which side is
/// correct.
pub async fn outvoted(peers: &PeerClient, reader: &Reader, id: MemberId) -> Option<String> {
    let count = differing(peers, reader, id, HASH_TIME).await.ok()?;
    (count > reader.members().len() / 2).then(|| format!("{count} members have another hash"))
}

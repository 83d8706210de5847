//! What healing does beside a running member: it promotes the learner, and compares the data after each compaction.
//!
//! Invariant: only a majority of all voters, who agree, can show that this member's data is wrong. No alarm is raised or
//! believed: a damaged leader would blame a sound follower.

use std::time::Duration;

use futures_util::future::join_all;
use kvstore::{
    Reader, membership::Member, mvcc::KeyValueHash, pb::etcdserverpb::MemberPromoteRequest,
};
use node_go::duration;
use tokio::time::{Instant, sleep};
use transport_core::MemberId;

use super::{
    Cause, Finding, HealError, Healer, RETRY,
    others::Others,
    plan::{self, Files, Plan},
    rules::{Comparison, compare},
};
use crate::{
    backend::ServerBackend,
    bootstrap::{boot::blocking, lost_data},
    peers::peer_client::PeerClient,
    server::RunningMember,
};

/// How long a learner keeps up before it is promoted.
const STABLE: Duration = Duration::from_secs(10);
/// Interval at which a member looks for a new compaction, and its first wait for the hashes of the others.
const LOOK: Duration = Duration::from_secs(1);
/// Bytes of its file that Go's server surely compacts in a second. A request before the end makes it hash all of its data,
/// and its writes wait for that.
const COMPACTION_PACE: u64 = 20_000_000;
/// Multiples of the first wait, before each try to compare a compaction.
const TRIES: [u32; 3] = [1, 4, 16];
/// Longest pause of a learner between two comparisons.
const WAIT_MAX: Duration = Duration::from_secs(64);
/// Time for the hash of another member.
const HASH_TIME: Duration = Duration::from_secs(60);

impl Healer {
    /// Runs beside the member. Returns when its data is known to be wrong. A note then keeps it down after a restart too.
    pub async fn watch(&self, member: &RunningMember) -> Result<Finding, HealError> {
        let mut difference = None;
        if let Some(plan) = self.files.unfinished()? {
            difference = self.promote(member, &plan).await?;
        }
        let (revision, voters) = match difference {
            Some(difference) => difference,
            None => self.compare_compactions(member).await,
        };
        let reason = reason(revision, &voters);
        let (config, id, noted) = (member.config.clone(), member.id(), reason.clone());
        // It logs its failure.
        let _ = blocking(move || drop(lost_data::record(&config, id, noted))).await;
        let cause = Cause::Differs;
        Ok(Finding { cause, reason })
    }

    /// Ends the healing. Returns the revision and the majority instead, if the new data differs too.
    async fn promote(
        &self,
        member: &RunningMember,
        plan: &Plan,
    ) -> Result<Option<(i64, Vec<MemberId>)>, HealError> {
        let speed = self.config.upkeep_speed;
        self.show("learning", "catching up as a learner");
        let mut since = Instant::now();
        loop {
            if member.linearizable().await.is_err() {
                since = Instant::now();
            } else if since.elapsed() >= STABLE / speed {
                break;
            }
            sleep(LOOK / speed).await;
        }
        let mut wait = LOOK;
        // After a crash, it may be a voter already.
        while member.is_learner() {
            match current_comparison(member).await {
                (_, Comparison::Equal) => break,
                (revision, Comparison::Differs(voters)) => return Ok(Some((revision, voters))),
                (_, Comparison::Open) => self.show(
                    "learning",
                    "waiting for equal hashes from a majority of the voters",
                ),
            }
            sleep(wait / speed).await;
            wait = WAIT_MAX.min(2 * wait);
        }
        // Only the client ports are asked.
        let others = Others::new(self, self.network.clone());
        while member.is_learner() && !plan.stays_learner {
            let mut members = member.reader.members();
            members.retain(|other| other.id != member.id());
            let seen = others.look(member.ids.cluster_id, members).await;
            match others
                .change(&seen, MemberPromoteRequest { id: member.id().0 })
                .await
            {
                Ok(_) => break,
                Err(text) => self.show("learning", text),
            }
            sleep(RETRY).await;
        }
        self.files.run(Files::finish).await?;
        self.shown.lock().metrics.healed(&plan.cause);
        let took = duration::format(Duration::from_secs(plan::now().saturating_sub(plan.began)));
        let is_voter = !plan.stays_learner;
        if !is_voter {
            tracing::warn!(
                "healing: this member stays a learner, as the old one was; `etcdctl member promote` makes it a voter"
            );
        }
        tracing::info!(new_id = %member.id(), is_voter, took, "healing: the data equals that of the others; done");
        Ok(None)
    }

    /// Returns the revision of the first compaction at which this member differs, and the majority.
    async fn compare_compactions(&self, member: &RunningMember) -> (i64, Vec<MemberId>) {
        let (speed, mut checked) = (self.config.upkeep_speed, 0);
        loop {
            sleep(LOOK / speed).await;
            let newest = member.reader.compaction_hashes().into_iter().next();
            let Some(own) = newest.filter(|own| own.revision > checked) else {
                continue;
            };
            checked = own.revision;
            // The others have a comparable hash only when their compaction has ended.
            let wait = LOOK + Duration::from_secs(member.reader.size() / COMPACTION_PACE);
            for factor in TRIES {
                sleep(factor * wait / speed).await;
                match Voters::of(member).compare(&own, own.revision).await {
                    Comparison::Equal => break,
                    Comparison::Differs(voters) => return (own.revision, voters),
                    Comparison::Open if factor == TRIES[2] => {
                        tracing::info!(
                            revision = own.revision,
                            "no majority of the voters has a hash of this compaction"
                        );
                    }
                    Comparison::Open => {}
                }
            }
        }
    }
}

fn reason(revision: i64, voters: &[MemberId]) -> String {
    let voters: Vec<String> = voters.iter().map(ToString::to_string).collect();
    format!(
        "this member has lost data: its hash at revision {revision} differs from that of {}",
        voters.join(" and ")
    )
}

/// Call it when `InitialCorruptCheck` has failed, which does not show who is wrong. Returns the reason to heal, if a majority
/// has other data.
pub async fn outvoted(peers: &PeerClient, reader: &Reader, id: MemberId) -> Option<String> {
    let hashing = reader.clone();
    let (own, _) = blocking(move || hashing.hash_kv(0)).await.ok()?.ok()?;
    match (Voters { peers, reader, id }).compare_current(&own).await {
        Comparison::Differs(majority) => Some(reason(own.revision, &majority)),
        Comparison::Equal | Comparison::Open => None,
    }
}

async fn current_comparison(member: &RunningMember) -> (i64, Comparison) {
    let hashed = member
        .offload
        .read(&member.reader, |reader| reader.hash_kv(0));
    match hashed.await {
        Ok((own, _)) => (own.revision, Voters::of(member).compare_current(&own).await),
        Err(_) => (0, Comparison::Open),
    }
}

/// The voters, as the member `id` knows and reaches them.
struct Voters<'m> {
    peers: &'m PeerClient,
    reader: &'m Reader,
    id: MemberId,
}

impl<'m> Voters<'m> {
    fn of(member: &'m RunningMember) -> Self {
        Voters {
            peers: &member.peers,
            reader: &member.reader,
            id: member.id(),
        }
    }

    /// `own` is the hash of this member's current revision.
    async fn compare_current(&self, own: &KeyValueHash) -> Comparison {
        match self.compare(own, own.revision).await {
            // For the revision of a compaction, the others return the hash from before it. Their current one fits.
            Comparison::Open if own.revision == own.compact_revision => self.compare(own, 0).await,
            found => found,
        }
    }

    /// Compares with the hashes that the voters have at `revision`; 0 is their current one.
    async fn compare(&self, own: &KeyValueHash, revision: i64) -> Comparison {
        let mut voters = self.reader.members();
        voters.retain(|voter| !voter.is_learner);
        let asking = voters
            .iter()
            .map(|voter| self.hash_of(voter, *own, revision));
        let hashes = join_all(asking.collect::<Vec<_>>()).await;
        compare(
            own,
            &Vec::from_iter(hashes.into_iter().flatten()),
            voters.len(),
        )
    }

    async fn hash_of(
        &self,
        voter: &Member,
        own: KeyValueHash,
        revision: i64,
    ) -> Option<(MemberId, KeyValueHash)> {
        if voter.id == self.id {
            return Some((voter.id, own));
        }
        for url in &voter.peer_urls {
            if let Ok(found) = self.peers.hash_kv(url, revision, HASH_TIME).await {
                let hash = KeyValueHash {
                    hash: found.hash,
                    compact_revision: found.compact_revision,
                    revision: match revision {
                        0 => found.header.revision,
                        asked => asked,
                    },
                };
                return Some((voter.id, hash));
            }
        }
        None
    }
}

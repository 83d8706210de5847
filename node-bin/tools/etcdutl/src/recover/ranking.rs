//! Chooses among the copies of the data as Raft chooses a leader: by the term of the last entry, and then by its index.
//!
//! That order means something only within one history. A restore starts again at term 1, and a forced start reuses
//! positions, so every other copy must also be an earlier state of the chosen one.

use std::collections::BTreeSet;

use kvstore::{
    membership::Membership,
    offline::Epoch,
    salvage::{KeyAgreement, KeysAt},
};
use transport_core::raftpb::Entry;

use super::{
    RecoverError,
    source::{Kind, Source},
    workspace::Workspace,
};
use crate::repair::{
    choice::{Candidate, CandidateSelector, following_entries},
    evidence::Evidence,
};

const INTERRUPTED: &str = "so a restore or a forced start may lie between them";

/// The term and index of an entry, which is also the order of logs.
pub(super) type Position = (u64, u64);

/// A copy of the data, and what can be recovered from it.
pub(super) struct Copy<'s> {
    pub source: &'s Source,
    /// Why the copy takes no part, if it does not.
    pub exclusion: Option<Exclusion>,
    /// Its state after the committed entries, unless nothing usable can be built.
    pub state: Option<Candidate<'s>>,
    /// The entries that follow that state.
    pub tail: Vec<Entry>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Exclusion {
    OtherCluster,
    BeforeRecovery,
}

/// Returns the last position that any of the files shows, whether or not the data up to there can be recovered.
pub(super) fn last_position(evidence: &Evidence) -> Position {
    let applied = (evidence.base_states.iter()).filter_map(|base| Some(base.stored()?.applied()));
    let snapshots = evidence.log.snapshots.iter();
    let committed_snapshots = snapshots.filter(|snapshot| snapshot.index <= evidence.log.commit);
    let positions = (evidence.entries().map(|entry| (entry.index, entry.term)))
        .chain(committed_snapshots.map(|snapshot| (snapshot.index, snapshot.term)))
        .chain(applied);
    positions
        .map(|(index, term)| (term, index))
        .max()
        .unwrap_or_default()
}

impl Source {
    pub(super) fn epoch(&self) -> Epoch {
        Epoch::of_term(last_position(&self.evidence).0)
    }

    /// Whether this is a copy of the cluster of `own`. Without a cluster ID, one member in common decides.
    fn shares_cluster_with(&self, own: &Source) -> bool {
        let knows = |a: &Membership, b: &Membership| {
            (b.members()).any(|member| a.member(member.id).is_some() || a.is_removed(member.id))
        };
        self.cluster.map_or_else(
            || {
                let [a, b] = [self, own].map(|source| source.evidence.membership());
                let owner = own.evidence.log.owner;
                knows(&a, &b)
                    || knows(&b, &a)
                    || owner.is_some_and(|owner| a.member(owner.node_id).is_some())
            },
            |cluster| own.cluster == Some(cluster),
        )
    }
}

impl<'s> Copy<'s> {
    /// Rebuilds the state of a copy. `own` is the directory of the member that will be recovered.
    pub(super) fn examine(
        source: &'s Source,
        own: &Source,
        salvage: bool,
        workspace: &'s Workspace,
    ) -> Result<Copy<'s>, RecoverError> {
        let evidence = &source.evidence;
        let mut copy = Copy {
            source,
            exclusion: None,
            state: None,
            tail: Vec::new(),
        };
        // A copy that is too damaged to name any member may still be of this cluster.
        let is_known = source.cluster.is_some() || evidence.membership().members().len() > 0;
        if is_known && !source.shares_cluster_with(own) {
            copy.exclusion = Some(Exclusion::OtherCluster);
        } else if is_known && source.epoch() < own.epoch() {
            copy.exclusion = Some(Exclusion::BeforeRecovery);
        } else {
            let selector = CandidateSelector {
                evidence,
                salvage,
                uncommitted: false,
                scratch_path: Some(workspace.scratch_path()),
            };
            copy.state = selector
                .best()?
                .filter(|state| salvage || state.is_verified());
        }
        if let Some(state) = &copy.state {
            copy.tail = following_entries(evidence, state.base, &state.store);
        }
        Ok(copy)
    }

    /// The position up to which the data can be recovered.
    pub(super) fn position(&self) -> Option<Position> {
        let (index, term) = self.state.as_ref()?.store.applied();
        Some(
            self.tail
                .last()
                .map_or((term, index), |entry| (entry.term, entry.index)),
        )
    }

    /// Whether this is all that its member had.
    fn is_complete(&self) -> bool {
        !self.has_unknown_end() && self.position().is_some_and(|own| !self.exceeds(own))
    }

    /// A restore resets the epoch, but keeps the revision that a recovery has raised.
    fn may_be_restored_since(&self, epoch: Epoch) -> bool {
        let mut bases = self.source.evidence.base_states.iter();
        self.exclusion == Some(Exclusion::BeforeRecovery)
            && self.source.epoch() == Epoch::default()
            && bases.any(|base| epoch.may_have_reached(base.revision()))
    }

    /// Whether `chosen` may be from the history that this copy's restore abandoned, and damage prevents a comparison.
    fn may_hide_restore(&self, chosen: &Copy<'_>) -> bool {
        let evidence = &self.source.evidence;
        self.state.is_none()
            && evidence.restored_revision.is_some()
            && compare_logs(evidence, &chosen.source.evidence) == Ok(false)
    }

    /// Whether the files prove that there were entries beyond `position`.
    fn exceeds(&self, position: Position) -> bool {
        let evidence = &self.source.evidence;
        last_position(evidence) > position || evidence.commit_index() > position.1
    }

    /// Whether the files may have lost entries without a trace.
    fn has_unknown_end(&self) -> bool {
        match self.source.kind {
            Kind::Directory => self.source.lacks_log_end,
            Kind::Snapshot | Kind::Backup => self.state.is_none(),
        }
    }
}

/// All copies, starting with the member's own directory.
pub(super) struct Ranking<'s> {
    pub copies: Vec<Copy<'s>>,
    /// The place of the most recent usable copy.
    pub best: Option<usize>,
}

/// The chosen state, with its tail applied.
pub(super) struct Choice<'s> {
    pub source: &'s Source,
    pub state: Candidate<'s>,
    /// The position by which it was ranked.
    pub position: Position,
    /// Its membership before the tail.
    pub membership: Membership,
    /// The number of its voters whose complete directories are among the copies.
    pub complete_voters: usize,
    /// The copies of this cluster, starting with the member's own directory.
    pub sources: Vec<&'s Source>,
}

/// Counts the voters that own one of these directories.
fn count_owners<'c>(membership: &Membership, copies: impl Iterator<Item = &'c Copy<'c>>) -> usize {
    let owners = copies.filter_map(|copy| Some(copy.source.evidence.log.owner?.node_id));
    let voters = owners.filter(|id| {
        membership
            .member(*id)
            .is_some_and(|member| !member.is_learner)
    });
    BTreeSet::from_iter(voters).len()
}

pub(super) fn count_voters(membership: &Membership) -> usize {
    (membership.members())
        .filter(|member| !member.is_learner)
        .count()
}

impl<'s> Ranking<'s> {
    pub(super) fn new(copies: Vec<Copy<'s>>) -> Ranking<'s> {
        let rank = |place: &usize| {
            let copy = &copies[*place];
            (
                copy.position(),
                copy.state.as_ref().map(Candidate::is_verified),
            )
        };
        // Among equal copies, this yields the first.
        let best = (0..copies.len()).rev().max_by_key(rank);
        let best = best.filter(|best| copies[*best].state.is_some());
        Ranking { copies, best }
    }

    /// Returns the most recent state, provided that it contains every other copy.
    pub(super) fn choose(self, salvage: bool) -> Result<Choice<'s>, RecoverError> {
        let Ranking { mut copies, best } = self;
        let own_epoch = copies[0].source.epoch();
        if let Some(copy) = copies
            .iter()
            .find(|copy| copy.may_be_restored_since(own_epoch))
        {
            return Err(RecoverError::Diverged {
                chosen: copies[0].source.name.clone(),
                other: copy.source.name.clone(),
                reason: "the latter may have been restored since the last recovery".into(),
            });
        }
        let position = best.and_then(|best| copies[best].position());
        let position = position.unwrap_or_default();
        let membership = best.and_then(|best| copies[best].state.as_ref());
        let membership = membership.map(|state| (*state.store.reader().membership()).clone());
        let membership = membership.unwrap_or_default();
        let complete_voters =
            count_owners(&membership, copies.iter().filter(|copy| copy.is_complete()));
        let majority = count_voters(&membership) / 2 + 1;
        for copy in copies.iter().filter(|copy| copy.exclusion.is_none()) {
            if copy.source.epoch() > own_epoch {
                return Err(RecoverError::Superseded(copy.source.name.clone()));
            }
            // An intact copy that exceeds the chosen one contradicts it, which is reported below.
            let may_have_more = copy.exceeds(position)
                || best.is_some_and(|best| copy.may_hide_restore(&copies[best]))
                || (copy.has_unknown_end() && complete_voters < majority);
            if !salvage && may_have_more && !copy.is_complete() {
                return Err(RecoverError::NeedsSalvage(copy.source.name.clone()));
            }
        }
        let of_cluster = copies
            .iter()
            .filter(|copy| copy.exclusion != Some(Exclusion::OtherCluster));
        let sources = of_cluster.map(|copy| copy.source).collect();
        let Copy {
            source,
            state,
            tail,
            ..
        } = copies.remove(best.ok_or(RecoverError::NoData)?);
        let mut state = state.ok_or(RecoverError::NoData)?;
        let committed = state.store.applied().0;
        state.store.apply(&tail)?;
        state.tail.extend(tail);
        let diverged = |other: &Copy<'_>, reason| RecoverError::Diverged {
            chosen: source.name.clone(),
            other: other.source.name.clone(),
            reason,
        };
        let mut behind = Vec::new();
        for other in copies.iter().filter(|copy| copy.exclusion.is_none()) {
            let kinship = check_is_earlier(other, &source.evidence, &state);
            let is_behind = other.position().is_some_and(|(_, index)| index < committed);
            if kinship.map_err(|reason| diverged(other, reason))? == Kinship::Possible
                && is_behind
                && other.is_complete()
            {
                behind.push(other);
            }
        }
        // Every majority has each committed entry, unless its directories are old ones.
        if count_owners(&membership, behind.iter().copied()) >= majority {
            let reason = format!(
                "a majority of the voters lacks committed entry {committed}, {INTERRUPTED}"
            );
            return Err(diverged(behind[0], reason));
        }
        Ok(Choice {
            source,
            state,
            position,
            membership,
            complete_voters,
            sources,
        })
    }
}

/// How sure it is that one copy is an earlier state of another.
#[derive(PartialEq)]
enum Kinship {
    Proven,
    /// Nothing contradicts it, but damage or a compaction has removed the proof.
    Possible,
}

/// Checks that `other` is an earlier state of the chosen copy. The error says why it may not be.
fn check_is_earlier(
    other: &Copy<'_>,
    evidence: &Evidence,
    chosen: &Candidate<'_>,
) -> Result<Kinship, String> {
    let shares_entries = compare_logs(&other.source.evidence, evidence)?;
    let (Some(earlier), true) = (
        other.state.as_ref().filter(|state| state.is_verified()),
        chosen.is_verified(),
    ) else {
        return Ok(Kinship::Possible);
    };
    let [(old_index, old), (new_index, new)] =
        [earlier, chosen].map(|state| (state.store.applied().0 as i64, state.store.reader()));
    let [old_revision, new_revision] = [&old, &new].map(|reader| reader.revision());
    // An entry raises the revision by at most 1.
    if !(0..=new_index - old_index).contains(&(new_revision - old_revision)) {
        return Err(format!(
            "revision {old_revision} at entry {old_index} cannot lead to revision {new_revision} at entry {new_index}, \
             {INTERRUPTED}"
        ));
    }
    if let Some(id) = old.membership().removed().find(|id| !new.is_removed(*id)) {
        return Err(format!(
            "only the older one has removed member {id}, {INTERRUPTED}"
        ));
    }
    if shares_entries {
        return Ok(Kinship::Proven);
    }
    let keys = |reader| KeysAt::read(reader, old_revision).map_err(|error| error.to_string());
    let (old_keys, new_keys) = (keys(&old)?, keys(&new)?);
    let agreement = old_keys.compare(&new_keys);
    // Equal hashes also cover the puts that have been overwritten since.
    let common_put = match agreement {
        KeyAgreement::Same => old_keys.newest,
        _ => new_keys.newest,
    };
    // Up to the revision that was restored, the abandoned history agrees with the new one. Only a later put is proof,
    // because the same leases expire in both.
    let restored_revision = other.source.evidence.restored_revision;
    let may_be_abandoned = restored_revision.is_some_and(|restored| common_put <= restored);
    match agreement {
        KeyAgreement::Differ => Err(format!("their keys differ at revision {old_revision}")),
        // Only a restore gives a store more revisions than entries.
        KeyAgreement::SameUnchanged(_) if old_revision > old_index && new_revision <= new_index => {
            Err(format!(
                "only the one with the lower term is known to come from a snapshot, {INTERRUPTED}"
            ))
        }
        _ if may_be_abandoned => Err(format!(
            "the latter was restored from a snapshot, and the former shares no put with it from after that, {INTERRUPTED}"
        )),
        KeyAgreement::SameUnchanged(_) => Ok(Kinship::Possible),
        KeyAgreement::Same => Ok(Kinship::Proven),
    }
}

/// Compares the entries that both logs have. Returns whether they share a request, and hence everything before it.
fn compare_logs(other: &Evidence, chosen: &Evidence) -> Result<bool, String> {
    let uncommitted = &chosen.log.uncommitted;
    let find = |index: u64| {
        let offset = index.checked_sub(uncommitted.front().map_or(u64::MAX, |first| first.index));
        (chosen.log.committed.get(&index)).or_else(|| uncommitted.get(offset? as usize))
    };
    let mut shares_request = false;
    for entry in other.entries() {
        let index = entry.index;
        let Some(counterpart) = find(index) else {
            continue;
        };
        if entry.term != counterpart.term {
            if other.log.committed.contains_key(&index) {
                return Err(format!(
                    "committed entry {index} has term {} in one and term {} in the other",
                    entry.term, counterpart.term
                ));
            }
        // The entries of a bootstrap have term 1. Each member writes its own, and etcd's versions encode them differently.
        } else if entry.term > 1 {
            if entry.data != counterpart.data {
                return Err(format!(
                    "entry {index} differs, so a restore or a forced start lies between them"
                ));
            }
            shares_request |= !entry.data.is_empty();
        }
    }
    Ok(shares_request)
}

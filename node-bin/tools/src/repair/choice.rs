//! Chooses the state that reaches furthest, and checks it against a second way to the same entry.
//!
//! A disk that loses a write leaves an old page, whose checksum is right. Only the second way shows that.

use std::{cmp::Reverse, path::Path};

use kvstore::{OpenError, salvage::Rebuilt};
use transport_core::raftpb::{Entry, EntryType};

use super::evidence::{Base, Evidence};
use crate::progress;

/// Entries per commit.
const STEP_ENTRIES: usize = 10_000;

/// A base with the entries after it.
pub(super) struct Built<'e> {
    pub base: &'e Base,
    pub store: Rebuilt,
    /// Entries that were applied although no hard state covers them.
    pub unmarked: usize,
    /// Another base that leads to the same entry, and whether it gives the same data.
    pub witness: Option<(&'e Base, bool)>,
}

impl Built<'_> {
    pub(super) fn is_proved(&self) -> bool {
        self.base.is_whole() && self.witness.is_none_or(|(_, agrees)| agrees)
    }
}

/// The best whole state. With `salvage`, a damaged one if that is newer. `None` if there is no state with any content.
pub(super) fn best<'e>(
    evidence: &'e Evidence,
    salvage: bool,
    scratch: Option<&Path>,
) -> Result<Option<Built<'e>>, OpenError> {
    let build = |base| build(evidence, base, scratch);
    let mut ranked: Vec<(u64, &Base)> = (evidence.bases.iter())
        .map(|base| (evidence.reach(base), base))
        .filter(|(reach, base)| *reach > 0 || base.may_have_keys())
        .collect();
    // The sort is stable: the newest state of `db` comes before an equal one.
    ranked.sort_by_key(|(reach, base)| Reverse((*reach, base.index())));
    let (whole, damaged): (Vec<_>, Vec<_>) = ranked.into_iter().partition(|(_, b)| b.is_whole());
    let mut best = None;
    if let Some(((reach, base), others)) = whole.split_first() {
        let mut first = build(base)?;
        // The oldest one takes the most from the log, whose records all have checksums.
        let witness = others
            .iter()
            .rfind(|(its, other)| its == reach && other.index() < base.index());
        if let Some((_, witness)) = witness {
            first = compare(first, build(witness)?)?;
        }
        best = Some((*reach, first));
    }
    let (reach, best) = best.unzip();
    // A state whose place in the log is lost has reach 0, and may yet be the newest.
    let may_be_newer = |(its, _): &&(u64, &Base)| *its == 0 || reach < Some(*its);
    let Some((its, base)) = damaged.iter().find(may_be_newer).filter(|_| salvage) else {
        return Ok(best);
    };
    let salvaged = build(base)?;
    let revision = |built: &Built<'_>| built.store.reader().revision();
    let is_newer = *its > 0 || revision(&salvaged) > best.as_ref().map_or(1, revision);
    Ok(if is_newer { Some(salvaged) } else { best })
}

/// Returns the first if both agree. Otherwise the one with more revisions, because old pages lack rows; or the witness.
fn compare<'e>(first: Built<'e>, witness: Built<'e>) -> Result<Built<'e>, OpenError> {
    eprintln!("comparing both results");
    let hash = |built: &Built<'_>| {
        let hash = built.store.reader().hash_kv(0);
        hash.map_err(|error| OpenError::Damaged {
            bucket: "key",
            reason: error.to_string(),
        })
    };
    let ((hash, revision), (its_hash, its_revision)) = (hash(&first)?, hash(&witness)?);
    let agree = hash == its_hash;
    let (kept, other) = match agree || revision > its_revision {
        true => (first, witness),
        false => (witness, first),
    };
    Ok(Built {
        witness: Some((other.base, agree)),
        ..kept
    })
}

fn build<'e>(
    evidence: &'e Evidence,
    base: &'e Base,
    scratch: Option<&Path>,
) -> Result<Built<'e>, OpenError> {
    let entries: Vec<Entry> = evidence.after(base).cloned().collect();
    let bytes = |entries: &[Entry]| entries.iter().map(|e| e.data.len() as u64).sum::<u64>();
    let copied = base
        .survey
        .as_ref()
        .map_or(0, |survey| survey.bytes_to_copy());
    let name = format!("building a state from {}", base.name);
    let mut store = progress::step(&name, copied + bytes(&entries), |done| {
        let mut store = Rebuilt::open(base.survey.as_ref(), scratch, done)?;
        for step in entries.chunks(STEP_ENTRIES) {
            store.apply(step)?;
            done(bytes(step));
        }
        Ok::<_, OpenError>(store)
    })?;
    let unmarked = match base.detached {
        None => committed_alone(evidence, &store),
        Some(_) => Vec::new(),
    };
    store.apply(&unmarked)?;
    Ok(Built {
        base,
        store,
        unmarked: unmarked.len(),
        witness: None,
    })
}

/// The last entries of a member that was the only voter. It acknowledges an entry as soon as that is on its disk, and
/// writes the hard state later. Its next start would commit them.
fn committed_alone(evidence: &Evidence, store: &Rebuilt) -> Vec<Entry> {
    let (reader, (index, term)) = (store.reader(), store.applied());
    let (members, own) = (reader.members(), evidence.log.owner.map(|own| own.node_id));
    let voters = members.iter().filter(|member| !member.is_learner);
    // Some versions of 3.5 store a promoted member as a learner.
    let is_alone = own.is_some()
        && voters.map(|voter| Some(voter.id)).eq([own])
        && (members.len() == 1 || reader.conf_state().voters.len() == 1);
    let later = evidence
        .log
        .uncommitted
        .iter()
        .filter(|entry| entry.index > index);
    let next = later.zip(1..).take_while(|(entry, count)| {
        let is_request = entry.kind() == Some(EntryType::Normal);
        is_alone && is_request && entry.index - index == *count && entry.term >= term
    });
    next.map(|(entry, _)| entry.clone()).collect()
}

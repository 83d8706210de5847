//! Members agree, stay alive, and need no more memory than their data explains.

use prost::Message;

use super::{Checked, broken};
use crate::{
    history::{Applied, History, Leadership, Time, brief},
    model::{Model, request_of},
};

/// Memory of a member without data: buffers, metrics and queues.
const BASE_BYTES: usize = 16 << 20;
/// The store's caches for pages and rows, which may keep data after its compaction.
const CACHES_BYTES: usize = 96 << 20;
/// The queue of a watch that is not read, and the 16 responses that `LocalClient` keeps for it.
const UNREAD_WATCH_BYTES: usize = 20 << 20;

/// Raft's invariants have held during the run.
pub fn raft(history: &History) -> Checked {
    // In these runs, a majority may lose its data, and the cluster may start again under the same ID.
    let may_lose_commits = history.settings.mistakes || history.has_second_cluster();
    let mut violations = history.raft_violations.iter();
    match violations.find(|(_, _, violation)| violation.is_local || !may_lose_commits) {
        Some((at, member, violation)) => {
            let evidence = format!("{}  n{member}: {}", Time(*at), violation.evidence);
            broken(violation.rule, *at, evidence)
        }
        None => Ok(()),
    }
}

/// Each term has one leader, and each index one entry. Returns the log: each entry as it was applied first.
pub fn agreement(history: &History) -> Checked<Vec<&Applied>> {
    terms(history)?;
    let line = |applied: &Applied| {
        let at = Time(applied.at);
        let member = applied.member;
        let index = applied.index;
        let entry = &applied.entry;
        let request = request_of(entry).map_or("no request".into(), |(request, _)| brief(&request));
        format!(
            "{at}  n{member} applies entry {index} of term {}: {request}\n",
            entry.term
        )
    };
    let mut log: Vec<&Applied> = Vec::new();
    // Replicas begin with a snapshot in place of the entries that name the first members.
    let first = 1 + usize::from(history.settings.replica) * history.settings.members;
    for applied in &history.applied {
        match log.get((applied.index as usize).wrapping_sub(first)) {
            Some(first) if first.entry == applied.entry => {}
            Some(first) => {
                return broken(
                    "agreement: an index has two entries",
                    applied.at,
                    line(first) + &line(applied),
                );
            }
            None if applied.index as usize == log.len() + first => log.push(applied),
            None => return broken("agreement: an entry is skipped", applied.at, line(applied)),
        }
    }
    Ok(log)
}

/// An only voter may lead again in a term after a power loss, but only if no other member has heard of that term.
fn terms(history: &History) -> Checked {
    let line = |Leadership { at, member, term }: &Leadership, verb| {
        format!("{}  n{member} {verb} in term {term}\n", Time(*at))
    };
    for leader in &history.leaders {
        let is_before = |other: &&Leadership| other.term == leader.term && other.at < leader.at;
        let mut leaders = history.leaders.iter().filter(is_before);
        let (rule, first) = if let Some(other) = leaders.find(|other| other.member != leader.member)
        {
            ("agreement: a term has two leaders", line(other, "leads"))
        } else if let Some(follower) = history.followers.iter().find(is_before) {
            ("agreement: a term begins twice", line(follower, "follows"))
        } else {
            continue;
        };
        return broken(rule, leader.at, first + &line(leader, "leads"));
    }
    Ok(())
}

/// No member ends without a reason, and each serves clients after the faults.
pub fn liveness(history: &History) -> Checked {
    if let Some((at, rule, text)) = history.troubles.first() {
        return broken(rule, *at, format!("{}  {text}", Time(*at)));
    }
    for survivor in &history.survivors {
        if let Err(error) = &survivor.serves {
            let evidence = format!(
                "{}  n{} answers: {error}",
                Time(history.end),
                survivor.member
            );
            return broken(
                "liveness: a member does not serve after the faults",
                history.end,
                evidence,
            );
        }
    }
    Ok(())
}

/// The memory of a member stays below a constant and three times the data that is not compacted.
pub fn memory(history: &History, model: &Model) -> Checked {
    let after = |revision| {
        let versions = model.keys.events.iter().flat_map(|event| &event.kv);
        versions
            .filter(|kv| kv.mod_revision > revision)
            .map(Message::encoded_len)
            .sum::<usize>()
    };
    let compacted = model.compacted(history.end);
    let older = model.keys.range(b"a", b"z", compacted);
    let data = after(compacted) + older.iter().map(Message::encoded_len).sum::<usize>();
    let buffers = CACHES_BYTES + history.unread_watches * UNREAD_WATCH_BYTES;
    let most = BASE_BYTES + buffers.min(2 * after(0)) + 3 * data;
    match history
        .survivors
        .iter()
        .find(|survivor| survivor.memory_bytes > most)
    {
        None => Ok(()),
        Some(survivor) => {
            let member = survivor.member;
            let used = survivor.memory_bytes;
            let evidence = format!(
                "n{member} uses {used} bytes\nits data has {data} bytes, which explain {most}"
            );
            broken("memory: a member uses too much", history.end, evidence)
        }
    }
}

//! Checks that members agree, stay alive, and use no more memory than their data accounts for.

use prost::Message;

use super::{CheckResult, report_violation};
use crate::{
    history::{Applied, History, Leadership, Time, summarize},
    model::{Model, decode_request},
};

/// Memory used by a member without data: buffers, metrics and queues.
const BASE_BYTES: usize = 16 << 20;
/// The store's page and row caches, which may retain data after it is compacted.
const CACHES_BYTES: usize = 96 << 20;
/// The queue of an unread watch, and the 16 responses that `LocalClient` buffers for it.
const UNREAD_WATCH_BYTES: usize = 20 << 20;

/// Checks that Raft's invariants held throughout the run.
pub fn check_raft_invariants(history: &History) -> CheckResult {
    // In these runs, a majority may lose its data, and the cluster may start again under the same ID.
    let may_lose_commits = history.settings.mistakes || history.has_second_cluster();
    let mut violations = history.raft_violations.iter();
    match violations.find(|(_, _, violation)| violation.is_local || !may_lose_commits) {
        Some((at, member, violation)) => {
            let evidence = format!("{}  n{member}: {}", Time(*at), violation.evidence);
            report_violation(violation.rule, *at, evidence)
        }
        None => Ok(()),
    }
}

/// Checks that each term has one leader, and each index one entry. Returns the log, with each entry as it was first
/// applied.
pub fn check_agreement(history: &History) -> CheckResult<Vec<&Applied>> {
    check_terms(history)?;
    let describe = |applied: &Applied| {
        let at = Time(applied.at);
        let member = applied.member;
        let index = applied.index;
        let entry = &applied.entry;
        let request =
            decode_request(entry).map_or("no request".into(), |(request, _)| summarize(&request));
        format!(
            "{at}  n{member} applies entry {index} of term {}: {request}\n",
            entry.term
        )
    };
    let mut log: Vec<&Applied> = Vec::new();
    // Replicas start from a snapshot instead of the entries that add the initial members.
    let first_index = 1 + usize::from(history.settings.replica) * history.settings.members;
    for applied in &history.applied {
        match log.get((applied.index as usize).wrapping_sub(first_index)) {
            Some(first) if first.entry == applied.entry => {}
            Some(first) => {
                return report_violation(
                    "agreement: an index has two entries",
                    applied.at,
                    describe(first) + &describe(applied),
                );
            }
            None if applied.index as usize == log.len() + first_index => log.push(applied),
            None => {
                return report_violation(
                    "agreement: an entry is skipped",
                    applied.at,
                    describe(applied),
                );
            }
        }
    }
    Ok(log)
}

/// A sole voter may lead the same term again after a power loss, but only if no other member has seen that term.
fn check_terms(history: &History) -> CheckResult {
    let describe = |Leadership { at, member, term }: &Leadership, verb| {
        format!("{}  n{member} {verb} in term {term}\n", Time(*at))
    };
    for leader in &history.leaders {
        let is_earlier_in_term =
            |other: &&Leadership| other.term == leader.term && other.at < leader.at;
        let mut leaders = history.leaders.iter().filter(is_earlier_in_term);
        let (rule, first) = if let Some(other) = leaders.find(|other| other.member != leader.member)
        {
            (
                "agreement: a term has two leaders",
                describe(other, "leads"),
            )
        } else if let Some(follower) = history.followers.iter().find(is_earlier_in_term) {
            (
                "agreement: a term begins twice",
                describe(follower, "follows"),
            )
        } else {
            continue;
        };
        return report_violation(rule, leader.at, first + &describe(leader, "leads"));
    }
    Ok(())
}

/// Checks that no member exits without a reason, and that each serves clients after the faults.
pub fn check_liveness(history: &History) -> CheckResult {
    if let Some((at, rule, text)) = history.violations.first() {
        return report_violation(rule, *at, format!("{}  {text}", Time(*at)));
    }
    for survivor in &history.survivors {
        if let Err(error) = &survivor.health {
            let evidence = format!(
                "{}  n{} answers: {error}",
                Time(history.end),
                survivor.member
            );
            return report_violation(
                "liveness: a member does not serve after the faults",
                history.end,
                evidence,
            );
        }
    }
    Ok(())
}

/// Checks that a member's memory stays below a constant plus three times its uncompacted data.
pub fn check_memory(history: &History, model: &Model) -> CheckResult {
    let bytes_after = |revision| {
        let versions = model.keys.events.iter().flat_map(|event| &event.kv);
        versions
            .filter(|kv| kv.mod_revision > revision)
            .map(Message::encoded_len)
            .sum::<usize>()
    };
    let compact_revision = model.compact_revision_at(history.end);
    let kvs_at_compaction = model.keys.range(b"a", b"z", compact_revision);
    let data_bytes = bytes_after(compact_revision)
        + kvs_at_compaction
            .iter()
            .map(Message::encoded_len)
            .sum::<usize>();
    let buffers = CACHES_BYTES + history.unread_watches * UNREAD_WATCH_BYTES;
    let max_bytes = BASE_BYTES + buffers.min(2 * bytes_after(0)) + 3 * data_bytes;
    match history
        .survivors
        .iter()
        .find(|survivor| survivor.memory_bytes > max_bytes)
    {
        None => Ok(()),
        Some(survivor) => {
            let member = survivor.member;
            let used_bytes = survivor.memory_bytes;
            let evidence = format!(
                "n{member} uses {used_bytes} bytes\nits data has {data_bytes} bytes, which explain {max_bytes}"
            );
            report_violation("memory: a member uses too much", history.end, evidence)
        }
    }
}

//! Log replication with pipelining (Raft thesis, §10.2.2) and flow control in bytes: what each follower is sent, and when.
//!
//! raft-rs counts inflight messages, and repeats a probe with its entries after each heartbeat response. It is
//! therefore used only to find where a follower's log ends. Its own inflight window is kept closed, and all later
//! appends are built here.
//!
//! raft-rs only knows the in-memory log. It could fetch entries asynchronously, but not their terms, so probes at earlier
//! positions are built here too, from what `catch_up` reads from the WAL.
//!
//! Invariants:
//!
//! * A follower's unacknowledged entries exceed the window by at most one append.
//! * An entry is resent only after a rejection, or in another term. The entries of a probe count as lost if the
//!   response to the following empty probe arrives first; etcd members send only the last of several responses.
//! * A follower that is missing entries and responds to heartbeats gets an append in each tick, so a loss results in a
//!   rejection.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    time::Duration,
};

use raft::{GetEntriesContext, Progress, ProgressState, RaftLog, eraftpb};
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::{catch_up::CatchUp, context::Context, wal_reads::FetchResult};
use crate::{
    NodeConfig,
    log::{Log, entry_bytes},
    wal::reader::Start,
};

/// After a probe, the window has capacity for this many full appends.
const INITIAL_WINDOW_APPENDS: u64 = 4;
/// The smoothed acknowledgement latency averages over about this many samples.
const LATENCY_SMOOTHING: u32 = 8;
/// A follower that has missed more heartbeats than this may have just crashed.
const MAX_MISSED_HEARTBEATS: usize = 3;

/// The leader's flow control state for the current term.
#[derive(Default)]
pub(super) struct Flows {
    term: u64,
    by_id: BTreeMap<u64, Flow>,
    /// A reusable buffer for the followers' IDs. It is empty between calls.
    followers: Vec<u64>,
}

/// The flow control state for one follower.
#[derive(Default)]
struct Flow {
    /// Unacknowledged appends, oldest first.
    appends: VecDeque<InflightAppend>,
    bytes: usize,
    /// Bytes acknowledged since the last probe. The window grows by them, so a follower that drops entries wastes little.
    acked_bytes: usize,
    /// The commit index in the last append.
    commit: u64,
    /// The position of the last probe.
    probed_index: Option<u64>,
    /// Index and term of the last probe or the last entry sent. An empty append needs them even after a compaction.
    position: Option<(u64, u64)>,
    /// The index and term hinted by the last rejection. The follower has no higher term up to that index.
    hint: Option<(u64, u64)>,
    /// The transport has lost a message, and no response since then has shown where the follower's log ends. It gets no
    /// entries, because it would reject those after a gap.
    is_unreachable: bool,
    /// Ticks since the follower's last response, or `usize::MAX` after a lost message.
    silent_ticks: usize,
    /// Whether its last heartbeat response reported entries that are waiting for its disk.
    is_syncing: bool,
    /// Whether the follower was sent an append in this tick.
    has_sent_this_tick: bool,
    /// Whether the follower needs an append even if there are no entries for it.
    needs_append: bool,
    /// Smoothed time until an append is acknowledged.
    latency: Option<Duration>,
}

struct InflightAppend {
    last_index: u64,
    bytes: usize,
    sent_at: Duration,
}

impl Flows {
    fn flow_mut(&mut self, term: u64, id: u64) -> &mut Flow {
        if mem::replace(&mut self.term, term) != term {
            self.by_id.clear();
        }
        self.by_id.entry(id).or_default()
    }

    /// Returns the number of ticks since a follower last responded.
    pub(super) fn silent_ticks(&self, id: u64) -> usize {
        self.by_id.get(&id).map_or(0, |flow| flow.silent_ticks)
    }

    /// Returns whether a follower is unreachable or has missed several heartbeats.
    pub(super) fn is_quiet(&self, cx: &Context, id: u64) -> bool {
        self.by_id
            .get(&id)
            .is_some_and(|flow| flow.is_quiet(&cx.config))
    }

    /// Returns whether a follower has received entries that are still waiting for its disk.
    pub(super) fn is_syncing(&self, id: u64) -> bool {
        self.by_id.get(&id).is_some_and(|flow| flow.is_syncing)
    }

    /// Returns how long a follower takes to store entries, including the round trip. Without a measurement, it ranks
    /// last.
    pub(super) fn latency(&self, id: u64) -> Duration {
        let latency = self.by_id.get(&id).and_then(|flow| flow.latency);
        latency.unwrap_or(Duration::MAX)
    }

    /// Updates the sender's flow. Call this before the leader steps a message.
    pub(super) fn observe(&mut self, cx: &mut Context, kind: MessageType, message: &Message) {
        let raft = &mut cx.raw_node.raft;
        let term = raft.term;
        let last_index = raft.raft_log.last_index();
        let progress = raft.mut_prs().get_mut(message.from);
        let Some(progress) = progress.filter(|_| message.term == term) else {
            return;
        };
        let flow = self.flow_mut(term, message.from);
        flow.silent_ticks = 0;
        match kind {
            MessageType::HeartbeatResponse => {
                flow.is_syncing = message.index > progress.matched;
                let may_be_behind = progress.matched < last_index || flow.is_unreachable;
                flow.needs_append |= may_be_behind && !flow.has_sent_this_tick;
            }
            MessageType::AppendResponse => {
                flow.is_unreachable &=
                    !message.reject && message.index < progress.next_idx.saturating_sub(1);
                let has_hint = message.reject && message.log_term > 0;
                flow.hint = has_hint.then_some((message.reject_hint, message.log_term));
                progress.ins.set_cap(0);
                apply_response(progress, message);
            }
            _ => {}
        }
    }

    /// Handles a lost message. Appends that are in flight may still arrive, so the follower is probed with an empty one.
    pub(super) fn on_unreachable(&mut self, cx: &Context, id: u64) {
        let raft = &cx.raw_node.raft;
        if cx.is_leader() && raft.prs().get(id).is_some() {
            let flow = self.flow_mut(raft.term, id);
            flow.silent_ticks = usize::MAX;
            flow.needs_append |=
                !mem::replace(&mut flow.is_unreachable, true) && !flow.has_sent_this_tick;
        }
    }

    pub(super) fn tick(&mut self, cx: &Context) {
        let is_leader = cx.is_leader();
        let progress_tracker = cx.raw_node.raft.prs();
        self.by_id.retain(|id, flow| {
            flow.has_sent_this_tick = false;
            flow.silent_ticks = flow.silent_ticks.saturating_add(1);
            is_leader && progress_tracker.get(*id).is_some()
        });
    }

    /// Adds the appends that are due to raft's messages. Call this once before each Ready. `announced_commit` is the commit
    /// index that every follower must receive.
    pub(super) fn flush_appends(
        &mut self,
        cx: &mut Context,
        now: Duration,
        announced_commit: u64,
        catch_up: &mut CatchUp,
    ) {
        if !cx.is_leader() {
            return;
        }
        let raft = &cx.raw_node.raft;
        let local_id = raft.id;
        let term = raft.term;
        let mut appends = Vec::new();
        let mut followers = mem::take(&mut self.followers);
        followers.extend(raft.prs().iter().map(|(id, _)| *id));
        for to in followers.drain(..).filter(|id| *id != local_id) {
            let flow = self.flow_mut(term, to);
            while let Some(mut append) = flow.next_append(cx, now, to, announced_commit, catch_up) {
                append.from = local_id;
                append.to = to;
                append.term = term;
                appends.push(append);
            }
        }
        self.followers = followers;
        let raft = &mut cx.raw_node.raft;
        let mut messages = mem::take(&mut raft.msgs);
        messages.retain_mut(|message| {
            if message.get_msg_type() != eraftpb::MessageType::MsgAppend || message.term != term {
                return true;
            }
            // A later response in the same batch may have made this probe unnecessary.
            let is_current = raft.prs().get(message.to).is_some_and(|progress| {
                progress.state == ProgressState::Probe && progress.next_idx == message.index + 1
            });
            let flow = self.flow_mut(term, message.to);
            is_current && flow.admit_probe(message, &raft.raft_log, cx.config.append_bytes_max)
        });
        // Send the appends first, so that a successor has the commit index before it is told to campaign.
        messages.splice(..0, appends);
        raft.msgs = messages;
    }
}

impl Flow {
    /// Builds and records the follower's next append, if one is due and its entries are available.
    fn next_append(
        &mut self,
        cx: &mut Context,
        now: Duration,
        to: u64,
        announced_commit: u64,
        catch_up: &mut CatchUp,
    ) -> Option<eraftpb::Message> {
        let progress = cx.raw_node.raft.prs().get(to)?;
        let log = cx.log();
        self.update(now, progress);
        let next_index = progress.next_idx;
        let is_probe = progress.state == ProgressState::Probe;
        let (should_send, has_capacity) = match progress.state {
            ProgressState::Replicate => {
                let has_capacity = self.has_capacity(&cx.config);
                let has_updates = next_index <= log.last_index() || self.commit < announced_commit;
                (
                    self.needs_append || has_capacity && has_updates,
                    has_capacity,
                )
            }
            // These probes follow the same rules as those in `admit_probe`.
            ProgressState::Probe if next_index < log.first_index() && !progress.paused => {
                let is_first = self.probed_index != Some(next_index - 1);
                (is_first || !self.has_sent_this_tick, is_first)
            }
            _ => return None,
        };
        if !should_send {
            return None;
        }
        let append = match self.position {
            Some(position) if !has_capacity && position.0 + 1 == next_index => {
                empty_append(log, position)
            }
            _ if next_index < log.first_index() => {
                self.fetch(cx, now, to, has_capacity, catch_up)?
            }
            _ => append_at(
                log,
                next_index,
                has_capacity.then_some(cx.config.append_bytes_max),
            )?,
        };
        let progress = cx.raw_node.raft.mut_prs().get_mut(to)?;
        if is_probe {
            progress.next_idx = append.index + 1;
            progress.pause();
            self.record_probe(&append);
        } else {
            self.record_append(now, &append, progress);
        }
        Some(append)
    }

    /// Builds an append from the WAL, or lets raft send a snapshot instead.
    fn fetch(
        &mut self,
        cx: &mut Context,
        now: Duration,
        to: u64,
        has_capacity: bool,
        catch_up: &mut CatchUp,
    ) -> Option<eraftpb::Message> {
        let progress = cx.raw_node.raft.prs().get(to)?;
        if !progress.recent_active || self.is_quiet(&cx.config) {
            return None;
        }
        let index = progress.next_idx - 1;
        let is_probe = progress.state == ProgressState::Probe;
        let start = match self.hint {
            // Skip a divergent tail in one step, as raft does in memory.
            Some((hint_index, term_max))
                if is_probe && (progress.matched..=hint_index).contains(&index) =>
            {
                Start {
                    after: progress.matched..=index,
                    term_max,
                }
            }
            _ => Start::after(index),
        };
        match catch_up.fetch(cx, now, MemberId(to), start) {
            FetchResult::Entries(chunk) => {
                let mut append = empty_append(cx.log(), chunk.after);
                if has_capacity {
                    let entries = chunk.entries.into_iter().map(eraftpb::Entry::try_from);
                    let entries: Result<Vec<_>, _> = entries.collect();
                    append.set_entries(entries.map_err(|error| cx.fatal(error)).ok()?.into());
                }
                Some(append)
            }
            FetchResult::Pending => None,
            FetchResult::Snapshot => {
                self.hint = None;
                self.probed_index = None;
                if !is_probe {
                    cx.raw_node.raft.mut_prs().get_mut(to)?.become_probe();
                }
                cx.raw_node.mut_store().snapshot_receiver = Some(to);
                cx.raw_node.raft.send_append(to);
                cx.raw_node.mut_store().snapshot_receiver = None;
                None
            }
        }
    }

    fn is_quiet(&self, config: &NodeConfig) -> bool {
        self.silent_ticks > MAX_MISSED_HEARTBEATS * config.heartbeat_ticks
    }

    /// Removes the appends that are acknowledged, and those that raft considers lost.
    fn update(&mut self, now: Duration, progress: &Progress) {
        let is_stored = |inflight: &mut InflightAppend| inflight.last_index <= progress.matched;
        while let Some(inflight) = self.appends.pop_front_if(is_stored) {
            self.bytes -= inflight.bytes;
            self.acked_bytes = self.acked_bytes.saturating_add(inflight.bytes);
            let elapsed = now.saturating_sub(inflight.sent_at);
            let previous_latency = self.latency.unwrap_or(elapsed);
            self.latency =
                Some((previous_latency * (LATENCY_SMOOTHING - 1) + elapsed) / LATENCY_SMOOTHING);
        }
        let is_lost = |inflight: &mut InflightAppend| inflight.last_index >= progress.next_idx;
        while let Some(inflight) = self.appends.pop_back_if(is_lost) {
            self.bytes -= inflight.bytes;
        }
    }

    fn has_capacity(&self, config: &NodeConfig) -> bool {
        let initial_window = config
            .append_bytes_max
            .saturating_mul(INITIAL_WINDOW_APPENDS);
        let initial_window = usize::try_from(initial_window).unwrap_or(usize::MAX);
        let window = initial_window.saturating_add(self.acked_bytes);
        let fits = self.bytes < window.min(config.inbox_bytes_max / 2)
            && self.appends.len() < config.appends_in_flight_max;
        !self.is_unreachable && (fits || self.appends.is_empty())
    }

    /// Returns whether raft's probe may be sent. The first probe at a position carries a full append. A repeated probe
    /// is sent once per tick, without entries.
    fn admit_probe(
        &mut self,
        probe: &mut eraftpb::Message,
        log: &RaftLog<Log>,
        max_bytes: u64,
    ) -> bool {
        if self.probed_index != Some(probe.index) {
            if let Some(mut full_append) = append_at(log, probe.index + 1, Some(max_bytes)) {
                probe.set_entries(full_append.take_entries());
            }
        } else if self.has_sent_this_tick {
            return false;
        } else {
            probe.clear_entries();
        }
        self.record_probe(probe);
        true
    }

    /// Records an outgoing probe.
    fn record_probe(&mut self, probe: &eraftpb::Message) {
        self.probed_index = Some(probe.index);
        self.position = Some((probe.index, probe.log_term));
        self.acked_bytes = 0;
        self.commit = probe.commit;
        self.has_sent_this_tick = true;
    }

    /// Records an outgoing append.
    fn record_append(&mut self, now: Duration, append: &eraftpb::Message, progress: &mut Progress) {
        self.commit = append.commit;
        self.probed_index = None;
        self.has_sent_this_tick = true;
        self.needs_append = false;
        self.position = Some((append.index, append.log_term));
        if let Some(last) = append.entries.last() {
            self.position = Some((last.index, last.term));
            let last_index = last.index;
            let bytes = append.entries.iter().map(entry_bytes).sum();
            progress.optimistic_update(last_index);
            self.bytes += bytes;
            self.appends.push_back(InflightAppend {
                last_index,
                bytes,
                sent_at: now,
            });
        }
    }
}

/// Applies the information in an append response that raft-rs would ignore.
fn apply_response(progress: &mut Progress, response: &Message) {
    match (progress.state, response.reject) {
        // The response to an empty probe carries no new index.
        (ProgressState::Probe, false)
            if response.index == progress.matched && response.index + 1 == progress.next_idx =>
        {
            progress.become_replicate();
        }
        // The follower has more than it has acknowledged. A probe starts at its hint.
        (ProgressState::Replicate, true)
            if (progress.matched + 1..response.index).contains(&response.reject_hint)
                && response.index < progress.next_idx =>
        {
            progress.become_probe();
            progress.next_idx = response.index + 1;
        }
        _ => {}
    }
}

/// Builds an append with up to `max_bytes` of entries starting at `next_index`, or an empty one. Returns `None` if its position
/// is compacted.
fn append_at(
    log: &RaftLog<Log>,
    next_index: u64,
    max_bytes: Option<u64>,
) -> Option<eraftpb::Message> {
    if next_index < log.first_index() {
        return None;
    }
    let mut append = empty_append(log, (next_index - 1, log.term(next_index - 1).ok()?));
    if let Some(max_bytes) = max_bytes {
        let entries = log.entries(next_index, max_bytes, GetEntriesContext::empty(false));
        append.set_entries(entries.ok()?.into());
    }
    Some(append)
}

/// An append without entries that follows `position` (index and term).
fn empty_append(log: &RaftLog<Log>, position: (u64, u64)) -> eraftpb::Message {
    let mut append = eraftpb::Message::default();
    append.set_msg_type(eraftpb::MessageType::MsgAppend);
    (append.index, append.log_term) = position;
    append.commit = log.committed;
    append
}

#[cfg(test)]
mod tests;

//! The apply loop: passes committed entries to the state machine (etcd: etcdserver/server.go, `applyAll`).
//!
//! Results and the applied index are reported only after a batch is published (made visible to readers), so a client's
//! next read always sees its own write.
//!
//! Invariant: entries are applied in order and exactly once. Only configuration changes may be passed to the state
//! machine again after a restart.
//!
//! Invariant: an entry that was already in the log at startup never completes a proposal, because its request ID may
//! have been reused.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use transport_core::{
    MemberId,
    raftpb::{ConfState, Entry, EntryType, Message, Snapshot},
};

use crate::{
    Corruption, FatalError, SnapshotError, StateMachine, Transport,
    admit::parse_conf_change,
    mailbox::Mailbox,
    messages::{ApplyTask, Event},
    observation::{Step, observe},
    shared::Shared,
};

/// Number of applied bytes after which the snapshot image is measured again. Its size is compared with the entries that
/// a follower is missing, so it must include the recent ones.
const MEASURE_INTERVAL_BYTES: usize = 1 << 20;

/// Interval at which to poll a state machine that has no capacity for catch-up entries.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Drives the state machine and reports progress to the node.
///
/// After a configuration change, the loop pauses until raft has returned the new configuration.
pub(crate) struct ApplyLoop<S: StateMachine, T> {
    shared: Arc<Shared<S::Response>>,
    pub mailbox: Arc<Mailbox<ApplyTask>>,
    /// The last known result of [`StateMachine::image_bytes`], or 0.
    pub image_bytes: Arc<AtomicU64>,
    /// Size of the entries that were applied since `image_bytes` was last measured.
    unmeasured_bytes: usize,
    machine: S,
    transport: Arc<T>,
    /// Index of the last entry that the state machine contained at startup.
    applied_at_start: u64,
    /// Term and index of the last log entry at startup.
    log_end_at_start: (u64, u64),
    /// Index of the last applied entry.
    applied: u64,
    queue: VecDeque<ApplyTask>,
    /// The remaining entries of the current batch.
    entries: VecDeque<Entry>,
    /// Size of the current batch, reported once the entire batch is applied.
    batch_bytes: usize,
    /// Index of the last entry that is applied but not yet published.
    last_unpublished: Option<u64>,
    /// Results of entries that are not yet published, with their request IDs.
    responses: Vec<(u64, S::Response)>,
    pending_conf_change: Option<PendingConfChange<S::Response>>,
    /// Index and recipient of the last snapshot that was too old to send. Used to avoid repeating the warning.
    last_stale_snapshot: Option<(u64, MemberId)>,
}

/// A configuration change that is waiting for raft to return the new configuration.
struct PendingConfChange<R> {
    entry: Entry,
    /// The request ID and the result for the proposer.
    response: Option<(u64, R)>,
}

/// A failure to apply an entry or a snapshot. It is fatal to the node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error("committed entry {index} has the unsupported type {kind}")]
    UnsupportedType { index: u64, kind: i32 },
    #[error("committed entry {index} is not a valid configuration change")]
    ConfChange { index: u64 },
    #[error("committed entries are not consecutive: entry {index} follows {last}")]
    OutOfOrder { index: u64, last: u64 },
    #[error("installing the snapshot at index {index}: {source}")]
    Install {
        index: u64,
        source: SnapshotError,
        damage: Option<Corruption>,
    },
}

impl From<ApplyError> for FatalError {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Install {
                index,
                source,
                damage: corruption,
            } => FatalError::Install {
                index,
                source: Arc::new(source),
                damage: corruption,
            },
            other => FatalError::Invalid(format!("raft-apply thread: {other}")),
        }
    }
}

impl<S: StateMachine, T: Transport<S::Image>> ApplyLoop<S, T> {
    pub(crate) fn new(
        shared: Arc<Shared<S::Response>>,
        machine: S,
        transport: Arc<T>,
        log_end_at_start: (u64, u64),
    ) -> Self {
        let applied_at_start = machine.applied().0;
        let applied_gauge = &shared.metrics.proposals_applied;
        applied_gauge.set(applied_at_start as f64);
        ApplyLoop {
            shared,
            mailbox: Arc::new(Mailbox::new()),
            image_bytes: Arc::new(machine.image_bytes().unwrap_or(0).into()),
            unmeasured_bytes: 0,
            machine,
            transport,
            applied_at_start,
            log_end_at_start,
            applied: applied_at_start,
            queue: VecDeque::new(),
            entries: VecDeque::new(),
            batch_bytes: 0,
            last_unpublished: None,
            responses: Vec::new(),
            pending_conf_change: None,
            last_stale_snapshot: None,
        }
    }

    /// Runs tasks until the queue is empty or a configuration change has to wait for raft.
    pub(crate) fn run_once(&mut self) -> Result<(), ApplyError> {
        self.mailbox.take(&mut self.queue);
        if self.pending_conf_change.is_some() {
            // Handle raft's reply to the configuration change first, because the tasks queued ahead of the reply cannot
            // run until it is handled.
            let is_response = |task: &ApplyTask| matches!(task, ApplyTask::ConfState(_));
            let position = self.queue.iter().position(is_response);
            if let Some(response) = position.and_then(|position| self.queue.remove(position)) {
                self.run_task(response)?;
            }
        }
        while self.pending_conf_change.is_none() {
            if let Some(entry) = self.entries.pop_front() {
                self.apply_entry(entry)?;
                continue;
            }
            let bytes = mem::take(&mut self.batch_bytes);
            self.publish(bytes);
            self.unmeasured_bytes += bytes;
            if self.unmeasured_bytes >= MEASURE_INTERVAL_BYTES {
                self.measure_image();
            }
            match self.queue.pop_front() {
                Some(task) => self.run_task(task)?,
                None => break,
            }
        }
        Ok(())
    }

    fn run_task(&mut self, task: ApplyTask) -> Result<(), ApplyError> {
        match task {
            ApplyTask::Entries {
                entries,
                bytes,
                is_catching_up: are_late,
            } => {
                if are_late {
                    self.pace_catch_up(bytes);
                }
                self.entries = entries.into();
                self.batch_bytes = bytes;
            }
            ApplyTask::Install(snapshot) => {
                let index = snapshot.index();
                // The state machine may already be past this snapshot.
                if index > self.applied {
                    let result = self.machine.install(&snapshot);
                    result.map_err(|source| ApplyError::Install {
                        index,
                        source,
                        damage: self.machine.install_damage(),
                    })?;
                    self.machine.publish();
                    self.applied = index.max(self.machine.applied().0);
                }
                self.measure_image();
                self.report_applied(index, 0);
            }
            ApplyTask::Send(message) => {
                let to = MemberId(message.to);
                if !self.send_snapshot(*message) {
                    let report = Event::SnapshotReport { to, ok: false };
                    self.shared.inbox.push_event(report);
                }
            }
            ApplyTask::TakeSnapshot => {
                let snapshot = self.take_snapshot().map(Box::new);
                self.measure_image();
                self.shared.inbox.push_event(Event::SnapshotTaken(snapshot));
            }
            ApplyTask::ConfState(state) => self.finish_conf_change(state),
            ApplyTask::Leadership { is_leader, term } => self.machine.leadership(is_leader, term),
            ApplyTask::ElectedEarly { term } => self.machine.elected_early(term),
        }
        Ok(())
    }

    /// Waits until the state machine has capacity for `bytes` of catch-up entries, which arrive faster than they were
    /// proposed. A new leader must serve its cluster, and a member that is stopping must not be held up, so neither
    /// waits.
    fn pace_catch_up(&mut self, bytes: usize) {
        while !self.machine.admit_late_entries(bytes)
            && !self.shared.leadership.borrow().is_self
            && self.mailbox.sleep(CATCH_UP_POLL_INTERVAL)
        {}
    }

    /// Applies one entry.
    fn apply_entry(&mut self, entry: Entry) -> Result<(), ApplyError> {
        let index = entry.index;
        let is_already_applied = index <= self.applied_at_start;
        if !is_already_applied && index != self.applied + 1 {
            let last = self.applied;
            return Err(ApplyError::OutOfOrder { index, last });
        }
        self.applied = self.applied.max(index);
        // The simulator uses these events to check that all members apply the same entries.
        #[cfg(debug_assertions)]
        tracing::trace!(target: "applied", index, entry.term, entry.entry_type, data = &entry.data[..]);
        observe(self.shared.id, || Step::Applying(&entry));
        // Compare terms first, because a later leader may replace the tail of the log with new proposals.
        let is_new = !is_already_applied && (entry.term, index) > self.log_end_at_start;
        match entry.kind() {
            Some(EntryType::Normal) => {
                if !is_already_applied {
                    let response = self.machine.apply(entry);
                    self.responses.extend(response.filter(|_| is_new));
                }
                self.last_unpublished = Some(index);
                Ok(())
            }
            Some(EntryType::ConfChange) => self.apply_conf_change(entry, is_new),
            _ => Err(ApplyError::UnsupportedType {
                index,
                kind: entry.entry_type,
            }),
        }
    }

    fn apply_conf_change(&mut self, entry: Entry, is_new: bool) -> Result<(), ApplyError> {
        let index = entry.index;
        let mut change = parse_conf_change(&entry.data).ok_or(ApplyError::ConfChange { index })?;
        // Publish the earlier entries now, because the state machine must not make anything durable between applying
        // the change and receiving raft's new configuration.
        self.publish(0);
        let verdict = self.machine.conf_change(&entry, &change);
        self.pending_conf_change = Some(PendingConfChange {
            entry,
            response: is_new.then_some((change.id, verdict.response)),
        });
        if !verdict.accepted {
            change.node_id = 0;
            if is_new {
                self.shared.rejections.mark_rejected(change.id);
            }
        }
        self.shared.inbox.push_event(Event::ConfChange(change));
        Ok(())
    }

    /// Completes a configuration change with raft's new configuration.
    fn finish_conf_change(&mut self, state: ConfState) {
        if let Some(PendingConfChange { entry, response }) = self.pending_conf_change.take() {
            observe(self.shared.id, || Step::Configured {
                entry: &entry,
                voters: &state.voters,
            });
            if entry.index > self.applied_at_start {
                self.machine.set_conf_state(entry.index, entry.term, state);
            }
            self.responses.extend(response);
            self.last_unpublished = Some(entry.index);
        }
    }

    /// Makes the applied entries visible to readers, then reports them along with their size, `bytes`.
    fn publish(&mut self, bytes: usize) {
        if let Some(index) = self.last_unpublished.take() {
            self.machine.publish();
            self.report_applied(index, bytes);
        }
    }

    fn report_applied(&mut self, index: u64, bytes: usize) {
        let shared = &self.shared;
        shared.advance_applied(index);
        shared.metrics.proposals_applied.set(self.applied as f64);
        for (id, response) in self.responses.drain(..) {
            shared.waiters.respond(id, Ok(response));
        }
        // Send this event after the results. It makes the raft loop fail any proposals that were forwarded to a former
        // leader and are still waiting.
        shared.inbox.push_event(Event::Applied { index, bytes });
    }

    fn measure_image(&mut self) {
        self.unmeasured_bytes = 0;
        if let Some(bytes) = self.machine.image_bytes() {
            self.image_bytes.store(bytes, Ordering::Relaxed);
        }
    }

    /// Takes the snapshot for the `.snap` file.
    fn take_snapshot(&mut self) -> Option<Snapshot> {
        self.machine.durable_snapshot().unwrap_or_else(|error| {
            tracing::error!(%error, "failed to take a snapshot; trying again later");
            None
        })
    }

    /// Sends the current snapshot, which may be newer than the one raft asked for. Returns false if it cannot be sent.
    fn send_snapshot(&mut self, mut message: Message) -> bool {
        let to = MemberId(message.to);
        let requested_index = message.snapshot.as_ref().map_or(0, |s| s.index());
        let (snapshot, image) = match self.machine.image() {
            Ok(snapshot_and_image) => snapshot_and_image,
            Err(error) => {
                tracing::warn!(remote_peer_id = %to, %error, "failed to create a snapshot to send to a follower");
                return false;
            }
        };
        let index = snapshot.index();
        let metadata = snapshot.metadata.as_ref();
        let conf_state = metadata.and_then(|m| m.conf_state.as_ref());
        let includes_recipient =
            conf_state.is_some_and(|s| s.voters.contains(&to.0) || s.learners.contains(&to.0));
        // A new member rejects a snapshot whose configuration does not include it.
        if index < requested_index || !includes_recipient {
            // Warn only once, because raft retries several times per second.
            if self.last_stale_snapshot.replace((index, to)) != Some((index, to)) {
                tracing::warn!(remote_peer_id = %to, index, wanted = requested_index, knows = includes_recipient, "the state machine's snapshot is too old to send to a follower");
            }
            return false;
        }
        self.measure_image();
        message.snapshot = Some(Box::new(snapshot));
        self.shared
            .inbox
            .push_event(Event::SnapshotImage { to, index });
        self.transport.send_snapshot(message, image);
        true
    }

    #[cfg(test)]
    pub(crate) fn machine(&self) -> &S {
        &self.machine
    }

    /// Returns whether a snapshot is waiting to be installed.
    #[cfg(test)]
    pub(crate) fn has_pending_install(&self) -> bool {
        let is_install = |task: &ApplyTask| matches!(task, ApplyTask::Install(_));
        let is_in_mailbox = self.mailbox.sum(|task| usize::from(is_install(task))) > 0;
        is_in_mailbox || self.queue.iter().any(is_install)
    }
}

#[cfg(test)]
#[path = "apply_tests.rs"]
mod tests;

//! Handles raft-rs' asynchronous Ready: which messages leave when, what is written, and when raft learns of it.

use std::{mem, time::Duration};

use raft::{Ready, StateRole, eraftpb};
use transport_core::raftpb::{
    ConfChange, Entry, EntryType, Message, MessageType, Snapshot, UnsupportedField,
};

use super::{Driver, logger, read_index::Origin};
use crate::{
    Leadership, ProposeError, conf_change,
    exchange::{ApplyTask, FileTask, Job, WalTask},
    log::entry_bytes,
};

impl Driver {
    /// Handles one Ready: send, persist, apply, advance. Does not step raft.
    pub(super) fn ready(&mut self, now: Duration) {
        let mut ready = self.raw.ready();
        self.number = ready.number();
        self.notice_leadership();
        if let Some(state) = ready.hs() {
            self.ballot.written(self.number, (state.term, state.vote));
        }
        for state in ready.take_read_states() {
            self.read_confirmed(&state.request_ctx, state.index);
        }
        let committed = ready.take_committed_entries();
        // The commit of a configuration change is synced, too.
        let sync = self.changes.committed(self.number, &committed) || ready.must_sync();
        let promises = self.send(now, &mut ready);
        self.persist(now, &mut ready, promises, sync);
        self.apply(committed);
        self.advance(ready);
    }

    /// Converts messages or entries to etcd's types. An unsupported field ends the node, because a member without
    /// that field would differ from the others. This crate never sets such a field.
    pub(super) fn convert<T, U: TryFrom<T, Error = UnsupportedField>>(
        &mut self,
        from: Vec<T>,
    ) -> Vec<U> {
        let converted: Result<_, _> = from.into_iter().map(U::try_from).collect();
        converted.unwrap_or_else(|error| {
            self.fatal(error);
            Vec::new()
        })
    }

    /// Adds snapshot and entries to the log in memory, and passes them to the WAL loop. It sends `promises` once
    /// everything is durable.
    fn persist(&mut self, now: Duration, ready: &mut Ready, promises: Vec<Message>, sync: bool) {
        let snapshot = (!ready.snapshot().is_empty()).then(|| ready.snapshot().clone());
        let entries = ready.take_entries();
        let store = self.raw.mut_store();
        if let Some(snapshot) = &snapshot {
            let metadata = snapshot.get_metadata();
            store.restore((metadata.index, metadata.term));
            store.set_conf_state(metadata.get_conf_state().clone());
            let conf_state = metadata.get_conf_state().clone().into();
            self.installing.push_back((metadata.index, conf_state));
        }
        if let Err(error) = store.append(&entries) {
            self.fatal(error);
        }
        if let Some(state) = ready.hs() {
            self.lazy_state = Some(state.clone().into());
        }
        if !sync && self.jobs.is_empty() {
            self.dispatch(now, promises);
            return;
        }
        let messages = self.without_removed(promises);
        if !sync && messages.is_empty() {
            // The write before it reports this Ready, too.
            return;
        }
        let job = Job {
            number: self.number,
            snapshot: snapshot.map(Snapshot::from),
            entries: self.convert(entries),
            // A commit index alone is not worth a write. It waits for the next write or tick. If it is lost, the
            // leader or the state machine has it.
            hard_state: self.lazy_state.take_if(|_| sync),
            sync,
            messages,
        };
        self.write(job);
    }

    fn write(&mut self, job: Job) {
        self.jobs.add(&job);
        self.effects.wal.push(WalTask::Ready(job));
    }

    /// Writes the commit index if no other write took it along for a tick.
    pub(super) fn flush_lazy_state(&mut self) {
        if self.jobs.is_empty() {
            self.write_lazy_state();
        }
    }

    pub(super) fn write_lazy_state(&mut self) {
        if let Some(hard_state) = self.lazy_state.take() {
            let job = Job {
                number: self.number,
                hard_state: Some(hard_state),
                ..Job::default()
            };
            self.write(job);
        }
    }

    /// Passes committed entries to the apply loop.
    fn apply(&mut self, committed: Vec<eraftpb::Entry>) {
        let Some(last) = committed.last() else {
            return;
        };
        let is_own_term = last.term == self.leadership.term;
        let superseded = self.appended.committed(&committed);
        self.fail(superseded, &ProposeError::Superseded);
        let bytes = committed.iter().map(entry_bytes).sum();
        self.unapplied_bytes += bytes;
        let entries = self.convert(committed);
        let task = ApplyTask::Entries { entries, bytes };
        self.effects.apply.push(task);
        if self.unannounced && is_own_term {
            self.unannounced = false;
            self.announce_leadership(true);
        }
    }

    /// Returns the Ready to raft. Without a write in progress, everything in it is durable already.
    fn advance(&mut self, ready: Ready) {
        self.raw.advance_append_async(ready);
        if self.jobs.is_empty() {
            self.raw.on_persist_ready(self.number);
        }
    }

    /// The WAL thread has finished all Readys up to `number`.
    pub(super) fn persisted(&mut self, now: Duration, number: u64) {
        let snapshots = self.jobs.finish(number);
        let durable = self.durable();
        self.raw.on_persist_ready(durable);
        for snapshot in snapshots {
            self.snapshots.received(&snapshot);
            // raft treats the snapshot as applied now, so that elections need not wait for the installation.
            let index = snapshot.index();
            if index > self.raw.raft.raft_log.applied {
                self.raw.advance_apply_to(index);
            }
            self.metrics.snapshot_applying.set(1.0);
            let task = ApplyTask::Install(Box::new(snapshot));
            self.effects.apply.push(task);
        }
        if self.ballot.durable(durable) {
            let unsent = mem::take(&mut self.unsent);
            self.dispatch(now, unsent);
        }
    }

    /// The last durable Ready.
    pub(super) fn durable(&self) -> u64 {
        // A Ready without a write of its own is durable with the one before it.
        self.jobs.oldest().map_or(self.number, |oldest| oldest - 1)
    }

    /// The state machine has published all entries up to `index`.
    pub(super) fn applied(&mut self, index: u64, bytes: usize) {
        self.unapplied_bytes = self.unapplied_bytes.saturating_sub(bytes);
        self.snapshots.applied(bytes);
        let log = &self.raw.raft.raft_log;
        if index > log.committed.min(log.persisted) {
            self.fatal(format!(
                "the state machine reports index {index} as applied, but only {} is committed and {} durable",
                log.committed, log.persisted
            ));
            return;
        }
        if index > log.applied {
            self.raw.advance_apply_to(index);
        }
        if index > self.published {
            self.published = index;
            // Proposals to an earlier leader that have no answer yet are most likely lost. Their proposers need not wait
            // for a timeout.
            let term = self.raw.store().term_at(index).unwrap_or_default();
            let lost = self.forwarded.lost_before(term);
            self.fail(lost, &ProposeError::LeaderLost);
            self.maybe_snapshot();
        }
        while let Some((at, state)) = self.installing.pop_front_if(|(at, _)| *at <= index) {
            self.configuration = conf_change::next_conf_state(&state, &ConfChange::default());
            self.metrics.snapshot_applying.set(0.0);
            // Not earlier: until now, the installation needed its database.
            self.effects.files.push(FileTask::Release(at));
        }
    }

    fn read_confirmed(&mut self, context: &[u8], index: u64) {
        for origin in self.reads.answered(context) {
            match origin {
                Origin::Local(ticket) => self.effects.confirmed_reads.push((ticket, index)),
                Origin::Remote { from, context } => self.effects.send.push(Message {
                    msg_type: MessageType::ReadIndexResponse as i32,
                    to: from.0,
                    from: self.id.0,
                    term: self.raw.raft.term,
                    index,
                    entries: vec![Entry {
                        entry_type: EntryType::Normal as i32,
                        data: context,
                        ..Entry::default()
                    }],
                    ..Message::default()
                }),
            }
        }
    }

    /// Reports each change of leader, term or role once.
    fn notice_leadership(&mut self) {
        let raft = &self.raw.raft;
        let is_self = raft.state == StateRole::Leader;
        let now = Leadership {
            leader: self.leader(),
            term: raft.term,
            is_self,
        };
        let before = mem::replace(&mut self.leadership, now);
        if before == now {
            return;
        }
        if now.leader.is_some() && now.leader != before.leader {
            self.metrics.leader_changes.increment(1);
        }
        let flag = |is_set| if is_set { 1.0 } else { 0.0 };
        self.metrics.has_leader.set(flag(now.leader.is_some()));
        self.metrics.is_leader.set(flag(is_self));
        logger::leadership(self.id, raft.state, before, now);
        if !is_self {
            self.unsent.clear();
        }
        self.heartbeats.reset();
        self.reads.leader_changed();
        self.effects.leadership = Some(now);
        // The state machine of a new leader is told after the first entry of its term. All entries of earlier terms
        // are applied by then.
        let announced = before.is_self && !self.unannounced;
        self.unannounced = is_self;
        if announced {
            self.announce_leadership(false);
        }
    }

    fn announce_leadership(&mut self, is_leader: bool) {
        let term = self.leadership.term;
        let task = ApplyTask::Leadership { is_leader, term };
        self.effects.apply.push(task);
    }
}

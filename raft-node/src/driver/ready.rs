//! Handles raft-rs' asynchronous `Ready`, and the reports that its writes are durable and its entries applied.

use std::time::Duration;

use super::Driver;
use crate::messages::ApplyTask;

impl Driver {
    /// Handles one Ready: send, persist, apply, advance. Does not step raft.
    pub(super) fn handle_ready(&mut self, now: Duration) {
        self.observe_leadership();
        let cx = &mut self.cx;
        let snapshots = &mut self.snapshot_sender;
        self.failover.mark_requests(cx);
        let mut ready = cx.raw_node.ready();
        // Read this first, because a Ready that has no pending write counts as durable.
        let durable = self.persistence.durable_ready_number();
        self.persistence.begin(&ready);
        for state in ready.take_read_states() {
            self.reads.on_confirmed(cx, &state.request_ctx, state.index);
        }
        let committed = ready.take_committed_entries();
        let sync = self.membership.on_committed(ready.number(), &committed) || ready.must_sync();
        self.membership.observe_snapshot(ready.snapshot());

        let removed = self.membership.unsynced_removal(durable);
        let (immediate, promises) = self
            .outbox
            .split(cx, &mut ready, &self.persistence, removed);
        self.outbox.send(cx, now, immediate, snapshots);

        let fulfilled = self.persistence.write(cx, &mut ready, promises, sync);
        self.outbox.send(cx, now, fulfilled, snapshots);

        self.proposer.on_committed(cx, &committed);
        self.apply.submit(cx, committed, &self.leader_commit);

        self.persistence.advance(cx, ready);
        self.observe();
    }

    /// Publishes a change of leader, term or role, and tells the components about it.
    pub(super) fn observe_leadership(&mut self) {
        self.end_suspicion();
        let cx = &mut self.cx;
        if self
            .apply
            .observe_leadership(cx, self.failover.reported_leader(cx))
        {
            self.outbox.on_leader_change(cx);
            self.reads.on_leader_change();
            if cx.is_leader() && self.failover.may_overlap() {
                let term = cx.term();
                cx.effects.apply.push(ApplyTask::ElectedEarly { term });
                self.transfer.postpone(self.failover.saved_ticks(cx));
            }
        }
    }

    /// Stops suspecting the leader if raft knows a leader again.
    pub(super) fn end_suspicion(&mut self) {
        if self.failover.observe_leader(&self.cx) {
            // raft drops ReadIndex responses during a pre-vote.
            self.reads.on_leader_change();
        }
    }

    /// Handles the report that the WAL thread has written all Readys up to `number`.
    pub(super) fn on_persisted(&mut self, now: Duration, number: u64) {
        let cx = &mut self.cx;
        for snapshot in self.persistence.finish(cx, number) {
            self.snapshots.on_received(&snapshot);
            let metadata = snapshot.metadata.as_ref();
            self.proposer
                .on_snapshot(metadata.map_or(u64::MAX, |metadata| metadata.term));
            // Tell raft that the snapshot is applied, so that elections need not wait for its installation.
            if snapshot.index() > cx.log().applied {
                cx.raw_node.advance_apply_to(snapshot.index());
            }
            cx.metrics.snapshot_applying.set(1.0);
            cx.effects
                .apply
                .push(ApplyTask::Install(Box::new(snapshot)));
        }
        if self.persistence.is_vote_durable() {
            self.outbox.release(cx, now, &mut self.snapshot_sender);
        }
    }

    /// Handles the report that the state machine has published all entries up to `index`.
    pub(super) fn on_applied(&mut self, index: u64, bytes: usize) {
        let cx = &mut self.cx;
        self.snapshots.on_applied(bytes);
        if self.apply.advance(cx, index, bytes) {
            self.proposer.fail_lost(cx, index);
            self.snapshots.maybe_take(cx, index, &self.membership);
        }
        self.membership.on_applied(cx, self.apply.index());
    }
}

//! The raft loop: feeds inputs to the driver, and dispatches the resulting effects to the other loops and the
//! transport.
//!
//! Invariant: an iteration never waits for the disk or the state machine.

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use transport_core::failpoint;

use crate::{
    FatalError, Leadership, ProposeError,
    driver::Driver,
    inbox::Batch,
    mailbox::Mailbox,
    messages::{ApplyTask, Event, FileTask, WalTask},
    observation::{Step, observe},
    shared::{Shared, ShutdownGuard},
    transport::SendMessages,
    waiters::ReadWaiter,
};

/// Where the raft loop sends its effects.
pub(crate) struct Outputs {
    pub send: SendMessages,
    pub leadership: Box<dyn Fn(Leadership) + Send>,
    pub wal: Arc<Mailbox<WalTask>>,
    pub apply: Arc<Mailbox<ApplyTask>>,
    pub files: Arc<Mailbox<FileTask>>,
}

/// Describes when the raft loop must run its next iteration if no input arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wakeup {
    /// The deadline for the next iteration.
    pub deadline: Duration,
    /// Whether the iteration should also run as soon as the pending WAL write completes.
    pub awaits_disk: bool,
}

/// The raft loop, which has no clock or thread of its own. [`crate::threads`] runs it as a task, and the simulation
/// runs it in virtual time.
pub(crate) struct RaftLoop<R> {
    shutdown: Arc<ShutdownGuard<R>>,
    driver: Driver,
    outputs: Outputs,
    batch: Batch,
    /// Reads waiting for a read index, keyed by the ticket that identifies them to the driver.
    tickets: HashMap<u64, Vec<ReadWaiter>>,
    next_ticket: u64,
    tick: Duration,
    next_tick: Duration,
}

impl<R> RaftLoop<R> {
    /// The first tick is due one tick after `now`.
    pub(crate) fn new(
        shutdown: Arc<ShutdownGuard<R>>,
        driver: Driver,
        outputs: Outputs,
        tick: Duration,
        now: Duration,
    ) -> Self {
        let raft = RaftLoop {
            shutdown,
            driver,
            outputs,
            batch: Batch::default(),
            tickets: HashMap::new(),
            next_ticket: 0,
            tick,
            next_tick: now + tick,
        };
        raft.publish();
        raft
    }

    pub(crate) fn shared(&self) -> &Arc<Shared<R>> {
        self.shutdown.shared()
    }

    pub(crate) fn next_wakeup(&self) -> Wakeup {
        let deadline = self.driver.next_deadline();
        Wakeup {
            deadline: deadline.map_or(self.next_tick, |deadline| deadline.min(self.next_tick)),
            awaits_disk: self.driver.awaits_disk(),
        }
    }

    /// Handles everything that arrived, and a tick if one is due.
    pub(crate) fn run_once(&mut self, now: Duration) -> Wakeup {
        self.shutdown.shared().inbox.take(&mut self.batch);
        self.take_batch(now);
        self.process_effects(now);
        if let Some(delay) = now.checked_sub(self.next_tick) {
            self.shared().metrics.tick_delay.record(delay.as_secs_f64());
            // Skip missed ticks, because replaying them could trigger an immediate election.
            self.next_tick = (self.next_tick + self.tick).max(now);
            self.tick(now);
        }
        self.next_wakeup()
    }

    /// Passes the remaining writes to the WAL loop.
    pub(crate) fn stop(&mut self) {
        let mut effects = self.driver.stop();
        self.outputs.wal.push_all(&mut effects.wal);
    }

    fn take_batch(&mut self, now: Duration) {
        let batch = &mut self.batch;
        for event in batch
            .events
            .extract_if(.., |event| !matches!(event, Event::ConnectionRefused(_)))
        {
            self.driver.handle_event(now, event);
        }
        for message in batch.messages.drain(..) {
            self.driver.handle_message(now, message);
        }
        // Refused connections come last, because a crashed leader's final messages would otherwise show that it is
        // alive.
        for event in batch.events.drain(..) {
            self.driver.handle_event(now, event);
        }
        // Withdraw canceled proposals. The driver checks only proposals that it is holding back, so this costs nothing
        // while there is a leader.
        let waiters = &self.shutdown.shared().waiters;
        self.driver.withdraw(|id| waiters.contains(id));
        self.driver.propose(now, batch.proposals.drain(..));
        let mut readers = mem::take(&mut batch.reads);
        readers.retain(ReadWaiter::is_waiting);
        if !readers.is_empty() {
            self.next_ticket += 1;
            self.tickets.insert(self.next_ticket, readers);
            self.driver.read(now, self.next_ticket);
        }
    }

    fn tick(&mut self, now: Duration) {
        let shared = self.shutdown.shared();
        self.driver.tick(now, shared.reported_fault());
        *shared.progress.lock() = self.driver.progress();
        shared.remove_canceled_readers();
        for readers in self.tickets.values_mut() {
            readers.retain(ReadWaiter::is_waiting);
        }
        self.process_effects(now);
        // Repeat this on every tick, because a request may have been admitted just before the health changed.
        if let Some(fault) = self.shared().behind() {
            self.shared().reject_pending_requests(fault);
        }
    }

    /// Advances raft and carries out the resulting effects.
    fn process_effects(&mut self, now: Duration) {
        let mut effects = self.driver.run_until_idle(now);
        self.publish();
        if let Some(leadership) = effects.leadership {
            (self.outputs.leadership)(leadership);
        }
        // Send entries before writing them locally. Followers have to receive the entries before they can write them,
        // so they would otherwise finish even later than the leader.
        failpoint!("raftBeforeLeaderSend", if self.driver.is_leader());
        if !effects.send.is_empty() {
            (self.outputs.send)(effects.send);
        }
        self.outputs.wal.push_all(&mut effects.wal);
        self.outputs.apply.push_all(&mut effects.apply);
        self.outputs.files.push_all(&mut effects.files);
        let shared = self.shutdown.shared();
        for (requester, error) in effects.failed_proposals {
            let is_lost = error == ProposeError::LeaderLost;
            if shared.waiters.fail(requester, error) && is_lost {
                observe(shared.id, || Step::LeaderLost { id: requester.id });
            }
        }
        for (ticket, index) in effects.confirmed_reads {
            if let Some(readers) = self.tickets.remove(&ticket) {
                shared.when_applied(index, readers);
            }
        }
        for (ticket, error) in effects.failed_reads {
            for reader in self.tickets.remove(&ticket).unwrap_or_default() {
                reader.respond(Err(error.clone()));
            }
        }
        if let Some(leadership) = effects.leadership {
            *shared.progress.lock() = self.driver.progress();
            shared.leadership.send_replace(leadership);
        }
        if let Some(health) = effects.health {
            shared.set_health(health);
        }
        if let Some(reason) = effects.fatal {
            shared.fail(if self.driver.status().log_lost {
                FatalError::LogLost(reason)
            } else {
                FatalError::Invalid(reason)
            });
        }
    }

    fn publish(&self) {
        let status = self.driver.status();
        let shared = self.shutdown.shared();
        let published = &shared.published;
        let leader = status.leader.map_or(0, u64::from);
        published
            .expects_leader
            .store(self.driver.expects_leader(), Ordering::Relaxed);
        published.term.store(status.term, Ordering::Relaxed);
        published.leader.store(leader, Ordering::Relaxed);
        published.role.store(status.role as u8, Ordering::Relaxed);
        published
            .last_index
            .store(status.last_index, Ordering::Relaxed);
        published
            .last_term
            .store(self.driver.last_term(), Ordering::Relaxed);
        published
            .snapshot_index
            .store(status.snapshot_index, Ordering::Relaxed);
        published.log_lost.store(status.log_lost, Ordering::Relaxed);
        published
            .backlogged
            .store(self.driver.is_backlogged(), Ordering::Relaxed);
        published
            .holds_proposals
            .store(self.driver.holds_proposals(), Ordering::Relaxed);
        published
            .unpersisted
            .store(self.driver.unpersisted_count(), Ordering::Relaxed);
        published
            .committed
            .store(status.committed, Ordering::Relaxed);
        let committed = &shared.metrics.proposals_committed;
        committed.set(status.committed as f64);
    }

    #[cfg(test)]
    pub(crate) fn driver(&self) -> &Driver {
        &self.driver
    }
}

/// Also runs if the tokio runtime shuts down before the node is stopped.
impl<R> Drop for RaftLoop<R> {
    fn drop(&mut self) {
        self.shutdown.shared().close();
        self.outputs.wal.close();
        self.outputs.apply.close();
        self.outputs.files.close();
    }
}

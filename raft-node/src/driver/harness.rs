//! A driver harness for testing individual behaviours: the test controls each input and collects all effects.

use bytes::Bytes;
use transport_core::{
    ClusterId,
    raftpb::{ConfChange, ConfState, Entry, HardState, Message, MessageType},
};

use super::*;
use crate::{
    ProposeError,
    messages::{ApplyTask, FileTask, Job, Requester, WalTask},
};

/// Runs the driver of member 1, with the initial configuration already applied, and records its output.
pub(super) struct Harness {
    pub driver: Driver,
    pub now: Duration,
    pub sent: Vec<Message>,
    pub jobs: Vec<Job>,
    pub tasks: Vec<ApplyTask>,
    pub failed_proposals: Vec<(u64, ProposeError)>,
    pub reads: Vec<(u64, u64)>,
    pub conf_states: Vec<ConfState>,
    pub files: Vec<FileTask>,
    pub durable: Arc<AtomicU64>,
    pub fault: Option<Fault>,
    /// Whether the other members immediately respond to the announcement of a transfer.
    pub echoes_announcements: bool,
}

impl Harness {
    pub(super) fn new(members: u64) -> Self {
        Harness::with_config(members, |_| {})
    }

    pub(super) fn with_config(members: u64, adjust: impl FnOnce(&mut NodeConfig)) -> Self {
        let conf_state = ConfState {
            voters: (1..=members).collect(),
            ..ConfState::default()
        };
        Harness::with_conf_state(conf_state, adjust)
    }

    pub(super) fn with_conf_state(
        conf_state: ConfState,
        adjust: impl FnOnce(&mut NodeConfig),
    ) -> Self {
        let mut config = NodeConfig {
            seed: Some(1),
            ..NodeConfig::new(MemberId(1), ClusterId(1))
        };
        adjust(&mut config);
        let entry = raft::eraftpb::Entry {
            index: 1,
            term: 1,
            ..Default::default()
        };
        let state = HardState {
            term: 1,
            vote: 0,
            commit: 1,
        };
        let log = Log::new((0, 0), vec![entry], state.into(), conf_state.into());
        let metrics = Arc::new(Metrics::register(&Default::default()));
        let durable = Arc::new(AtomicU64::new(0));
        let driver = Driver::new(
            config,
            log,
            1,
            durable.clone(),
            Arc::new(|_| false),
            metrics,
        );
        Harness {
            driver: driver.expect("a valid configuration"),
            now: Duration::ZERO,
            sent: Vec::new(),
            jobs: Vec::new(),
            tasks: Vec::new(),
            failed_proposals: Vec::new(),
            reads: Vec::new(),
            conf_states: Vec::new(),
            files: Vec::new(),
            durable,
            fault: None,
            echoes_announcements: true,
        }
    }

    pub(super) fn run_until_idle(&mut self) {
        let effects = self.driver.run_until_idle(self.now);
        assert_eq!(effects.fatal, None);
        self.sent.extend(effects.send);
        for task in effects.wal {
            if let WalTask::Ready(job) = task {
                self.jobs.push(job);
            }
        }
        self.files.extend(effects.files);
        for task in effects.apply {
            match task {
                ApplyTask::ConfState(state) => self.conf_states.push(state),
                task => self.tasks.push(task),
            }
        }
        let failed = effects.failed_proposals.into_iter();
        self.failed_proposals
            .extend(failed.map(|(requester, error)| (requester.id, error)));
        self.reads.extend(effects.confirmed_reads);
        let is_announcement = |m: &Message| {
            m.kind() == Some(MessageType::Heartbeat) && m.context == transfer::ANNOUNCEMENT
        };
        if self.echoes_announcements
            && let Some(position) = self.sent.iter().position(is_announcement)
        {
            let Message {
                to, term, context, ..
            } = self.sent.remove(position);
            self.receive(Message {
                context,
                ..message_from(to, MessageType::HeartbeatResponse, term)
            });
        }
    }

    pub(super) fn tick(&mut self) {
        self.now += self.driver.cx.config.tick;
        self.driver.tick(self.now, self.fault);
        self.run_until_idle();
    }

    pub(super) fn receive(&mut self, message: Message) {
        self.driver
            .handle_message(self.now, Message { to: 1, ..message });
        self.run_until_idle();
    }

    pub(super) fn event(&mut self, event: Event) {
        self.driver.handle_event(self.now, event);
        self.run_until_idle();
    }

    /// Makes all jobs durable, and sends the messages that waited for them.
    pub(super) fn persist(&mut self) {
        while let Some(last_number) = self.jobs.last().map(|job| job.number) {
            let deferred = self.jobs.drain(..).flat_map(|job| job.messages);
            self.sent.extend(deferred.collect::<Vec<_>>());
            self.event(Event::Persisted {
                number: last_number,
            });
        }
    }

    /// Applies all committed entries.
    pub(super) fn apply(&mut self) {
        for task in std::mem::take(&mut self.tasks) {
            if let ApplyTask::Entries { entries, bytes, .. } = task
                && let Some(last) = entries.last()
            {
                self.event(Event::Applied {
                    index: last.index,
                    bytes,
                });
            }
        }
    }

    pub(super) fn take_sent(&mut self, kind: MessageType) -> Vec<Message> {
        let (matching, others) = std::mem::take(&mut self.sent)
            .into_iter()
            .partition(|m| m.msg_type == kind as i32);
        self.sent = others;
        matching
    }

    /// Wins an election. The entry of the new term is neither durable nor committed.
    pub(super) fn elect(mut self) -> Self {
        let deadline = self.now + 3 * self.driver.cx.config.election_timeout();
        while self.take_sent(MessageType::RequestPreVote).is_empty() && !self.driver.is_leader() {
            assert!(self.now < deadline, "it does not ask for votes");
            self.tick();
            self.persist();
        }
        let term = self.driver.status().term;
        let supporters =
            2..=(self.driver.membership.configuration.voters.len() as u64 / 2 + 1).max(2);
        for peer in supporters.clone() {
            self.receive(message_from(
                peer,
                MessageType::RequestPreVoteResponse,
                term + 1,
            ));
        }
        self.persist();
        for peer in supporters {
            self.receive(message_from(
                peer,
                MessageType::RequestVoteResponse,
                term + 1,
            ));
        }
        assert!(self.driver.is_leader());
        self.sent.clear();
        self
    }

    /// Becomes the leader, with the first entry of its term committed and applied.
    pub(super) fn become_leader(self) -> Self {
        let mut harness = self.elect();
        harness.persist();
        let last_index = harness.driver.status().last_index;
        let members = harness.driver.progress().len() as u64;
        for peer in 2..=members {
            harness.acknowledge(peer, last_index);
        }
        harness.apply();
        harness.persist();
        harness.sent.clear();
        harness
    }

    pub(super) fn acknowledge(&mut self, peer: u64, index: u64) {
        let term = self.driver.status().term;
        self.receive(Message {
            index,
            ..message_from(peer, MessageType::AppendResponse, term)
        });
    }

    pub(super) fn propose(&mut self, id: u64) {
        self.driver.propose(self.now, vec![proposal(id)]);
        self.run_until_idle();
    }
}

pub(super) fn message_from(peer: u64, kind: MessageType, term: u64) -> Message {
    Message {
        msg_type: kind as i32,
        from: peer,
        to: 1,
        term,
        ..Message::default()
    }
}

pub(super) fn proposal(id: u64) -> Proposal {
    Proposal {
        requester: Requester { id, serial: 0 },
        kind: transport_core::raftpb::EntryType::Normal,
        data: Bytes::from_static(b"data"),
        term: None,
        _reservation: None,
    }
}

pub(super) fn append(term: u64, index: u64, log_term: u64, count: u64) -> Message {
    let entry = |i| Entry {
        index: index + i,
        term,
        data: Bytes::from_static(b"data"),
        ..Entry::default()
    };
    Message {
        index,
        log_term,
        entries: (1..=count).map(entry).collect(),
        ..message_from(2, MessageType::Append, term)
    }
}

pub(super) fn conf_change(change_type: i32, node_id: u64) -> ConfChange {
    ConfChange {
        id: 9,
        change_type,
        node_id,
        context: Bytes::new(),
    }
}

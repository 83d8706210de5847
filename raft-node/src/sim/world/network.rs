//! The simulated network.

use std::mem;

use rand::RngExt;
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::{MS, World};
use crate::sim::received_snapshots::State;

pub(super) struct Delivery {
    due_at: std::time::Duration,
    pub message: Message,
    /// The body of a snapshot.
    body: Option<State>,
}

impl World {
    /// Delivers the messages that are due.
    pub(super) fn deliver(&mut self) {
        let now = self.now;
        let (due, later) = mem::take(&mut self.deliveries)
            .into_iter()
            .partition(|delivery| delivery.due_at <= now);
        self.deliveries = later;
        let due: Vec<Delivery> = due;
        for delivery in due {
            let Delivery { message, body, .. } = delivery;
            let from = message.from;
            let to = message.to;
            let is_cut = self.cut_links.contains(&(from.min(to), from.max(to)));
            let target = self.members.get(&to).filter(|_| !is_cut);
            let node = target.and_then(|m| Some((m, m.process.as_ref()?.node.clone())));
            let is_delivered = node.is_some();
            let is_snapshot = body.is_some();
            if let Some((member, node)) = node {
                if let Some(body) = body {
                    member.machine.received.add(body);
                }
                // Fails for a message from a removed member.
                let _ = node.try_step(message);
            }
            if let Some(sender) = self.process(from) {
                if is_snapshot {
                    sender.node.report_snapshot(MemberId(to), is_delivered);
                } else if !is_delivered {
                    sender.node.report_unreachable(MemberId(to));
                }
            }
        }
    }

    /// Takes the messages that a process has sent.
    pub(super) fn collect_messages(&mut self, from: u64) {
        let Some(process) = self.process(from) else {
            return;
        };
        let sent = mem::take(&mut *process.outbox.sent.lock());
        let snapshots = mem::take(&mut *process.outbox.snapshots.lock());
        for (message, body) in snapshots {
            self.snapshots_sent += 1;
            let due_at = self.now + self.rng.random_range(1..100) * MS;
            self.deliveries.push(Delivery {
                due_at,
                message,
                body: Some(body),
            });
        }
        for message in sent {
            self.check_entries(&message);
            if self.chance(self.scenario.loss) {
                continue;
            }
            // A forwarded proposal must not be duplicated: raft would append it twice.
            let is_proposal = message.kind() == Some(MessageType::Propose);
            let copies = 1 + u32::from(!is_proposal && self.chance(self.scenario.duplication));
            for _ in 0..copies {
                let delay = if is_proposal && self.chance(self.scenario.late_proposal) {
                    self.rng.random_range(100..800)
                } else {
                    self.rng.random_range(1..=self.scenario.delay_ms_max)
                };
                self.deliveries.push(Delivery {
                    due_at: self.now + u32::try_from(delay).unwrap_or(1) * MS,
                    message: message.clone(),
                    body: None,
                });
            }
        }
    }

    /// Index and term must identify one entry, even if it is never committed.
    fn check_entries(&mut self, message: &Message) {
        if message.kind() != Some(MessageType::Append) {
            return;
        }
        for entry in &message.entries {
            let position = (entry.index, entry.term);
            let first_seen = self
                .entries
                .entry(position)
                .or_insert_with(|| entry.data.clone());
            assert_eq!(
                *first_seen, entry.data,
                "member {} sends another entry at {position:?}",
                message.from
            );
        }
    }
}

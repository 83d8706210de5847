//! Clients and faults of the simulation.

use rand::{
    Rng,
    seq::{IndexedRandom, IteratorRandom},
};
use transport_core::{MemberId, raftpb::ConfChange};

use super::{MS, World};

impl World {
    /// Ends the process of a removed member once all remaining members have applied the removal. If it ended earlier,
    /// two members might remain of which one never learns of the removal. That happens in Go etcd, too.
    pub(super) fn leave(&mut self, id: u64) {
        let now = self.now;
        let Some(process) = self.members.get(&id).and_then(|m| m.process.as_ref()) else {
            return;
        };
        let mut remaining = process.state().voters.clone().into_iter();
        let ready = process.removed_at.is_some_and(|at| now > at + 200 * MS)
            && remaining.all(|voter| {
                let remaining = self.members.get(&voter).and_then(|m| m.process.as_ref());
                remaining.is_some_and(|process| process.has_left(id))
            });
        if ready && let Some(member) = self.members.get_mut(&id) {
            member.process = None;
            member.gone = true;
        }
    }

    /// Makes random requests and injects random faults.
    pub(super) fn disturb(&mut self) {
        let scenario = self.scenario.clone();
        let alive = self.alive();
        if let Some(&id) = alive.choose(&mut self.rng) {
            if self.chance(scenario.propose) {
                self.propose(id);
            }
            if self.chance(scenario.read) {
                self.next_id += 1;
                let acknowledged = self.acknowledged.values().max();
                let floor = acknowledged.copied().unwrap_or_default();
                if let Some(process) = self.process(id) {
                    process.read(floor);
                }
            }
            if self.chance(scenario.crash) {
                self.crash(id);
            }
            if self.chance(scenario.stop) {
                self.stop(id);
            }
            if self.chance(scenario.change) && self.now > self.last_change + 100 * MS {
                self.change(id);
            }
            if self.chance(scenario.transfer) {
                self.transfer_to(id);
            }
        }
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            let down = self
                .members
                .get(&id)
                .is_some_and(|m| m.process.is_none() && !m.gone);
            if down && self.chance(5) {
                self.boot(id);
            }
        }
        if self.chance(scenario.cut) {
            self.cut();
        }
        if scenario.full > 0 && self.chance(scenario.full) {
            let is_full = self.rng.random();
            if let Some(member) = self.members.values_mut().choose(&mut self.rng) {
                member.disk.fill(is_full);
            }
        }
    }

    fn cut(&mut self) {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        match self.rng.random_range(0..3) {
            0 => self.cuts.clear(),
            1 => {
                // Isolate one member.
                let lonely = ids.choose(&mut self.rng).copied().unwrap_or_default();
                let others = ids.iter().filter(|id| **id != lonely);
                self.cuts
                    .extend(others.map(|id| (lonely.min(*id), lonely.max(*id))));
            }
            _ => {
                let pair: Vec<u64> = ids.choose_multiple(&mut self.rng, 2).copied().collect();
                if let [a, b] = pair[..] {
                    self.cuts.insert((a.min(b), a.max(b)));
                }
            }
        }
    }

    fn transfer_to(&mut self, to: u64) {
        if let Some(leader) = self.leader().and_then(|id| self.process(id)) {
            leader.transfer_leadership(MemberId(to));
        }
    }

    /// Proposes a small entry, and returns its request ID.
    pub(super) fn propose(&mut self, id: u64) -> u64 {
        self.propose_sized(id, size_of::<u64>())
    }

    pub(super) fn propose_sized(&mut self, id: u64, bytes: usize) -> u64 {
        self.next_id += 1;
        let request = self.next_id;
        if let Some(process) = self.process(id) {
            let node = process.node.clone();
            let mut data = request.to_be_bytes().to_vec();
            data.resize(bytes, 0);
            process.propose(
                request,
                Box::pin(async move { node.propose(request, data.into()).await }),
            );
        }
        request
    }

    /// Proposes a random configuration change. The state machines refuse invalid ones.
    fn change(&mut self, at: u64) {
        self.last_change = self.now;
        self.next_id += 1;
        let request = self.next_id;
        self.changes.insert(request);
        let newest = self.members.keys().max().copied().unwrap_or_default();
        let ids: Vec<u64> = self.members.keys().copied().collect();
        let node_id = ids.choose(&mut self.rng).copied().unwrap_or_default();
        let (change_type, node_id, context) = match self.rng.random_range(0..5) {
            0 if newest < 7 => (3, newest + 1, "{}"),
            1 if newest < 7 => (0, newest + 1, "{}"),
            2 => (2, node_id, "{}"),
            3 => (0, newest, "promote"),
            _ => (1, node_id, ""),
        };
        self.propose_change(at, request, change_type, node_id, context);
    }

    pub(super) fn propose_change(
        &mut self,
        at: u64,
        request: u64,
        change_type: i32,
        node_id: u64,
        context: &'static str,
    ) {
        let change = ConfChange {
            id: request,
            change_type,
            node_id,
            context: context.into(),
        };
        if let Some(process) = self.process(at) {
            let node = process.node.clone();
            process.propose(
                request,
                Box::pin(async move { node.propose_conf_change(change).await }),
            );
        }
        if !self.members.contains_key(&node_id) {
            // Start the new member's process at once, even if the change may fail.
            self.add(node_id, &[]);
            self.boot(node_id);
        }
    }
}

//! Generates the simulation's client requests and faults.

use rand::{
    RngExt,
    seq::{IndexedRandom, IteratorRandom},
};
use transport_core::{MemberId, raftpb::ConfChange};

use super::{MS, World};

impl World {
    /// Stops the process of a removed member once all remaining members have applied the removal. If it stopped
    /// earlier, two members might remain, one of which never learns of the removal. That happens in etcd, too.
    pub(super) fn stop_if_removed(&mut self, id: u64) {
        let now = self.now;
        let Some(process) = self.members.get(&id).and_then(|m| m.process.as_ref()) else {
            return;
        };
        let mut remaining = process.state().voters.clone().into_iter();
        let can_stop = process
            .removed_at
            .is_some_and(|removed_at| now > removed_at + 200 * MS)
            && remaining.all(|voter| {
                let remaining = self.members.get(&voter).and_then(|m| m.process.as_ref());
                remaining.is_some_and(|process| process.has_applied_removal(id))
            });
        if can_stop && let Some(member) = self.members.get_mut(&id) {
            member.process = None;
            member.has_left = true;
        }
    }

    /// Makes random requests and injects random faults.
    pub(super) fn inject_requests_and_faults(&mut self) {
        let scenario = self.scenario.clone();
        let alive = self.running_members();
        if let Some(&id) = alive.choose(&mut self.rng) {
            if self.chance(scenario.propose) {
                self.propose(id);
            }
            if self.chance(scenario.read) {
                self.next_id += 1;
                let acknowledged = self.acknowledged.values().max();
                let min_index = acknowledged.copied().unwrap_or_default();
                if let Some(process) = self.process(id) {
                    process.read(min_index);
                }
            }
            if self.chance(scenario.crash) {
                self.crash(id);
            }
            if self.chance(scenario.stop) {
                self.stop(id);
            }
            if self.chance(scenario.conf_change) && self.now > self.last_change_at + 100 * MS {
                self.propose_random_change(id);
            }
            if self.chance(scenario.transfer) {
                self.transfer_to(id);
            }
        }
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            let is_down = self
                .members
                .get(&id)
                .is_some_and(|m| m.process.is_none() && !m.has_left);
            if is_down && self.chance(5) {
                self.boot(id);
            }
        }
        if self.chance(scenario.partition) {
            self.change_partitions();
        }
        if scenario.disk_full > 0 && self.chance(scenario.disk_full) {
            let is_full = self.rng.random();
            if let Some(member) = self.members.values_mut().choose(&mut self.rng) {
                member.disk.set_full(is_full);
            }
        }
    }

    fn change_partitions(&mut self) {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        match self.rng.random_range(0..3) {
            0 => self.cut_links.clear(),
            1 => {
                // Isolate one member.
                let isolated = ids.choose(&mut self.rng).copied().unwrap_or_default();
                let others = ids.iter().filter(|id| **id != isolated);
                self.cut_links
                    .extend(others.map(|id| (isolated.min(*id), isolated.max(*id))));
            }
            _ => {
                let pair: Vec<u64> = ids.sample(&mut self.rng, 2).copied().collect();
                if let [a, b] = pair[..] {
                    self.cut_links.insert((a.min(b), a.max(b)));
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
        let request_id = self.next_id;
        if let Some(process) = self.process(id) {
            let node = process.node.clone();
            let mut data = request_id.to_be_bytes().to_vec();
            data.resize(bytes, 0);
            process.propose(
                request_id,
                Box::pin(async move { node.propose(request_id, data.into()).await }),
            );
        }
        request_id
    }

    /// Proposes a random configuration change. The state machines reject invalid ones.
    fn propose_random_change(&mut self, proposer: u64) {
        self.last_change_at = self.now;
        self.next_id += 1;
        let request_id = self.next_id;
        self.conf_change_ids.insert(request_id);
        let highest_id = self.members.keys().max().copied().unwrap_or_default();
        let ids: Vec<u64> = self.members.keys().copied().collect();
        let node_id = ids.choose(&mut self.rng).copied().unwrap_or_default();
        let (change_type, node_id, context) = match self.rng.random_range(0..5) {
            0 if highest_id < 7 => (3, highest_id + 1, "{}"),
            1 if highest_id < 7 => (0, highest_id + 1, "{}"),
            2 => (2, node_id, "{}"),
            3 => (0, highest_id, "promote"),
            _ => (1, node_id, ""),
        };
        self.propose_change(proposer, request_id, change_type, node_id, context);
    }

    pub(super) fn propose_change(
        &mut self,
        proposer: u64,
        request_id: u64,
        change_type: i32,
        node_id: u64,
        context: &'static str,
    ) {
        let change = ConfChange {
            id: request_id,
            change_type,
            node_id,
            context: context.into(),
        };
        if let Some(process) = self.process(proposer) {
            let node = process.node.clone();
            process.propose(
                request_id,
                Box::pin(async move { node.propose_conf_change(change).await }),
            );
        }
        if !self.members.contains_key(&node_id) {
            // Start the new member's process immediately, even if the change may fail.
            self.add(node_id, &[]);
            self.boot(node_id);
        }
    }
}

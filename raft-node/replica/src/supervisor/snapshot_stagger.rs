//! Snapshot staggering: members write blocking snapshots one at a time. The leader goes last, after transferring
//! leadership.
//!
//! The right to write a snapshot is called the snapshot slot. A member publishes its claim on the slot before it checks
//! the other members' claims, so two members that can reach each other never write at the same time. This only affects
//! latency, not correctness: a member that does not get the slot in time writes its snapshot anyway.

use std::time::Duration;

use go_fmt::duration;
use raft_node::{Fault, MemberId, Role};
use tokio::time::{Instant, sleep, timeout};

use super::Supervisor;
use crate::{
    port::StatusReport,
    snapshot_slot::{SLOW_SNAPSHOT_MS, SlotStage},
    state::Application,
};

const SLOT_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

impl<S: Application> Supervisor<S> {
    pub(super) async fn grant_snapshot_slots(&self) {
        let slot = &self.shared.snapshot_slot;
        let mut stage = slot.stage.subscribe();
        while stage
            .wait_for(|current| *current == SlotStage::Wanted)
            .await
            .is_ok()
        {
            let _ = timeout(SLOT_WAIT_TIMEOUT, self.claim_slot()).await;
            slot.advance(SlotStage::Wanted, SlotStage::Claimed);
            slot.advance(SlotStage::Claimed, SlotStage::Granted);
        }
    }

    /// Waits until this member gets the snapshot slot or no longer needs it.
    async fn claim_slot(&self) {
        let slot = &self.shared.snapshot_slot;
        let tick = self.settings.election_timeout / 10;
        let is_leader = || self.node.status().leader == Some(self.shared.id);
        if is_leader() && self.shared.membership().members().count() > 1 {
            // Let the followers claim first, because they learn slightly later that their snapshots are due.
            sleep(tick * 2).await;
        }
        while slot.advance(SlotStage::Wanted, SlotStage::Claimed) {
            let reports = self
                .fetch_member_reports(|id| self.peers.active_since(id).is_some())
                .await;
            let blocking_stage = if is_leader() {
                SlotStage::Wanted
            } else {
                SlotStage::Claimed
            };
            if reports.iter().all(|report| report.stage() < blocking_stage) {
                let durations_ms = reports.iter().map(|report| report.snapshot_ms);
                if is_leader()
                    && durations_ms
                        .chain([slot.last_duration_ms()])
                        .any(|ms| ms >= SLOW_SNAPSHOT_MS)
                {
                    self.transfer_to_healthy_voter(&reports, "a slow snapshot")
                        .await;
                }
                return;
            }
            slot.advance(SlotStage::Claimed, SlotStage::Wanted);
            sleep(tick.mul_f64(rand::random_range(0.5..1.5))).await;
        }
    }

    /// Transfers leadership to a voter that reports no fault. If that fails, this member remains the leader.
    pub(super) async fn transfer_to_healthy_voter(&self, reports: &[StatusReport], cause: &str) {
        // If the cluster is not committing anything, every member reports a fault, so do not exclude members for being
        // unhealthy.
        let is_blocked = self.node.health().borrow().fault() == Some(Fault::NoCommits);
        let eligible = reports
            .iter()
            .filter(|report| (report.is_healthy || is_blocked) && !report.is_diverged);
        let is_eligible = |id: &MemberId| eligible.clone().any(|report| report.id == id.0);
        let voters = self.shared.membership().conf_state().voters;
        let excluded = voters
            .into_iter()
            .map(MemberId)
            .filter(|id| !is_eligible(id));
        self.transfer_to_successor(excluded.collect(), cause).await;
    }

    /// If this member is the leader, tries to transfer leadership to each voter not in `excluded`, best candidate
    /// first.
    pub(crate) async fn transfer_to_successor(&self, mut excluded: Vec<MemberId>, cause: &str) {
        while let Some(successor) = self.node.successor(&excluded).await
            && self.node.transfer_leadership(successor).await.is_ok()
        {
            let mut leadership = self.node.leadership();
            let started = Instant::now();
            let mut wait_for_new_leader = async || {
                let leader_elected =
                    leadership.wait_for(|current| current.leader.is_some() && !current.is_self);
                timeout(self.settings.election_timeout * 3 / 2, leader_elected)
                    .await
                    .is_ok()
            };
            // Raft aborts a transfer after one election timeout, unless the election has already started. The
            // announcement before it can take half as long again.
            let is_done = wait_for_new_leader().await
                || (self.node.status().role != Role::Leader && wait_for_new_leader().await);
            tracing::info!(
                local_member_id = %self.shared.id, successor = %successor, is_done,
                took = %duration::format(started.elapsed()),
                cause, "attempted a leadership transfer"
            );
            excluded.push(successor);
        }
    }
}

//! Snapshot staggering: members write blocking snapshots one at a time. The leader goes last, after transferring
//! leadership.
//!
//! The right to write a snapshot is called the snapshot slot. A member publishes its claim on the slot before it checks
//! the other members' claims, so two members that can reach each other never write at the same time. This only affects
//! latency, not correctness: a member that does not get the slot in time writes its snapshot anyway.

use std::time::Duration;

use raft_node::{MemberId, Role, Trouble};
use tokio::time::{Instant, sleep, timeout};

use super::Running;
use crate::{
    port::Report,
    state::Application,
    turn::{SLOW_MS, Stage},
};

const WAIT_MAX: Duration = Duration::from_secs(60);

impl<S: Application> Running<S> {
    pub(super) async fn take_turns(&self) {
        let turn = &self.shared.turn;
        let mut stage = turn.stage.subscribe();
        while stage.wait_for(|now| *now == Stage::Wanted).await.is_ok() {
            let _ = timeout(WAIT_MAX, self.claim()).await;
            turn.advance(Stage::Wanted, Stage::Claimed);
            turn.advance(Stage::Claimed, Stage::Granted);
        }
    }

    /// Waits until this member gets the snapshot slot or no longer needs it.
    async fn claim(&self) {
        let turn = &self.shared.turn;
        let tick = self.settings.election_timeout / 10;
        let leads = || self.node.status().leader == Some(self.shared.id);
        if leads() && self.shared.membership().members().count() > 1 {
            // Let the followers claim first, because they learn slightly later that their snapshots are due.
            sleep(tick * 2).await;
        }
        while turn.advance(Stage::Wanted, Stage::Claimed) {
            let reports = self
                .ask_members(|id| self.peers.active_since(id).is_some())
                .await;
            let ahead = if leads() {
                Stage::Wanted
            } else {
                Stage::Claimed
            };
            if reports.iter().all(|report| report.stage() < ahead) {
                let times = reports.iter().map(|report| report.snapshot_ms);
                if leads() && times.chain([turn.last_ms()]).any(|ms| ms >= SLOW_MS) {
                    self.hand_over(&reports, "a slow snapshot").await;
                }
                return;
            }
            turn.advance(Stage::Claimed, Stage::Wanted);
            sleep(tick.mul_f64(rand::random_range(0.5..1.5))).await;
        }
    }

    /// Transfers leadership to a voter that reports no fault. If that fails, this member remains the leader.
    pub(super) async fn hand_over(&self, reports: &[Report], cause: &str) {
        // If the cluster is not committing anything, every member reports a fault, so do not exclude members for being
        // unhealthy.
        let is_blocked = self.node.health().borrow().trouble() == Some(Trouble::NoCommits);
        let able = reports
            .iter()
            .filter(|report| (report.is_well || is_blocked) && !report.is_diverged);
        let is_sound = |id: &MemberId| able.clone().any(|report| report.id == id.0);
        let voters = self.shared.membership().conf_state().voters;
        let excluded = voters.into_iter().map(MemberId).filter(|id| !is_sound(id));
        self.move_to_successor(excluded.collect(), cause).await;
    }

    /// If this member is the leader, tries to transfer leadership to each voter not in `excluded`, best candidate
    /// first.
    pub(crate) async fn move_to_successor(&self, mut excluded: Vec<MemberId>, cause: &str) {
        while let Some(to) = self.node.successor(&excluded).await
            && self.node.transfer_leadership(to).await.is_ok()
        {
            let mut leadership = self.node.leadership();
            let begun = Instant::now();
            let mut elected = async || {
                let elected = leadership.wait_for(|now| now.leader.is_some() && !now.is_self);
                timeout(self.settings.election_timeout * 3 / 2, elected)
                    .await
                    .is_ok()
            };
            // Raft aborts a transfer after one election timeout, unless the election has already started. The
            // announcement before it can take half as long again.
            let is_done =
                elected().await || (self.node.status().role != Role::Leader && elected().await);
            tracing::info!(
                local_member_id = %self.shared.id, successor = %to, is_done, took = ?begun.elapsed(),
                cause, "attempted a leadership transfer"
            );
            excluded.push(to);
        }
    }
}

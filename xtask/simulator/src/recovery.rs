//! `--recovery`: a tired operator recovers, forces and restores a cluster, while clients write to and read from every
//! member that answers.
//!
//! | invariant | rule |
//! |---|---|
//! | 1 | An acknowledged write survives a recovery if it is in the log that was used. With the directories of a majority, every one does. |
//! | 2 | Members that can reach each other do not serve different data. |
//! | 3 | One lost disk loses no acknowledged write, in any order of starts. |
//! | 4 | No recovery, restore or forced start harms a cluster that has a quorum. |
//! | 5 | A recovery deletes no file. |
//!
//! The operator avoids what no protocol can detect: a wiped majority, an old majority that cannot reach the survivor, a
//! forced start while the quorum does not answer, and an etcd member with other data.

mod files;
mod machines;
mod writes;

use std::{sync::Arc, time::Duration};

use rand::{random, random_range, seq::SliceRandom};
use tokio::time::sleep;

use self::{
    machines::{Flags, Machines},
    writes::Writes,
};
use crate::{
    disk::{Disks, empty_disks},
    journal::Journal,
    plan::Settings,
};

const KEEPS_WRITES: &str = "recovery 1: a recovery loses an acknowledged write";
const ONE_CLUSTER: &str = "recovery 2: members serve different data";
const ONE_DISK: &str = "recovery 3: one lost disk loses an acknowledged write";
const NO_HARM: &str = "recovery 4: a mistake harms a cluster that has a quorum";
const NO_DELETION: &str = "recovery 5: a recovery deletes a file";
const STUCK: &str = "liveness: the operator cannot bring the cluster back";

/// Number of incidents in a run. Each one starts with the cluster that the previous one has left.
const INCIDENTS: usize = 2;
/// Enough time for a start, including the check of the peers, and for an election.
const SETTLE_TIME: Duration = Duration::from_secs(12);

/// A broken rule and the evidence, which end the run.
type Outcome<T = ()> = Result<T, (&'static str, String)>;

struct Operator {
    machines: Arc<Machines>,
    writes: Arc<Writes>,
    journal: Journal,
    /// Copies of machines from earlier in the run.
    old_copies: Vec<Disks>,
}

/// Runs the incidents that the seed chooses.
pub async fn run(settings: Settings, journal: Journal) {
    journal.lock().history.settings = settings.clone();
    let machines = Arc::new(Machines::new(settings, journal.clone()));
    let mut operator = Operator {
        writes: Writes::start(&machines, &journal, ONE_CLUSTER),
        machines,
        journal: journal.clone(),
        old_copies: Vec::new(),
    };
    if let Err((rule, evidence)) = operator.run().await {
        journal.record_violation(rule, evidence);
    }
}

async fn pause(most_ms: u64) {
    sleep(Duration::from_millis(random_range(0..=most_ms))).await;
}

impl Operator {
    async fn run(&mut self) -> Outcome {
        self.start_in_any_order(&self.all(), 2000).await;
        self.expect_service(&self.all(), STUCK).await?;
        for _ in 0..INCIDENTS {
            pause(2000).await;
            self.old_copies.push(self.machines.copy(self.all()[0]));
            sleep(Duration::from_secs(1)).await;
            match random_range(0..8) {
                0..=2 => self.recover_after_quorum_loss().await?,
                3 => self.take_over_everywhere().await?,
                4 | 5 => self.take_over_by_mistake().await?,
                6 => self.lose_one_disk().await?,
                _ => self.restore_from_two_files().await?,
            }
            self.replace_stopped_members().await?;
        }
        Ok(())
    }

    /// All machines, in a random order.
    fn all(&self) -> Vec<usize> {
        let mut all = Vec::from_iter(0..self.machines.count());
        all.shuffle(&mut rand::rng());
        all
    }

    fn begin(&self, incident: &str, rule: &'static str) {
        self.journal.lock().count(incident);
        self.journal.record_event(format!("next: {incident}"));
        self.writes.blame(rule);
    }

    /// The cluster fails, and one member is recovered or forced. Then the others return with their old data.
    async fn recover_after_quorum_loss(&mut self) -> Outcome {
        self.begin("quorum losses", KEEPS_WRITES);
        let all = self.all();
        let (survivor, others) = (all[0], &all[1..]);
        self.crash(&all).await;
        let mut originals = Vec::new();
        if random_range(0..4) == 0 {
            self.writes.retain_logged(&[self.machines.copy(survivor)]);
            self.machines.start(survivor, Flags::Forced);
        } else {
            let readable = &others[..random_range(0..=others.len())];
            self.stage_recovery(survivor, readable).await?;
            originals = files::replaceable(&self.machines.copy(survivor));
            self.machines.start_with_interruptions(survivor).await;
        }
        self.expect_service(&[survivor], STUCK).await?;
        let kept = files::contents(&self.machines.copy(survivor));
        if let Some((path, _)) = originals.iter().find(|(_, bytes)| !kept.contains(bytes)) {
            return Err((NO_DELETION, format!("n{survivor} {}", path.display())));
        }
        self.writes.blame(ONE_CLUSTER);
        self.start_in_any_order(others, 1000).await;
        sleep(SETTLE_TIME).await;
        if let Some(old) = others.iter().find(|old| self.machines.is_running(**old)) {
            return Err((ONE_CLUSTER, format!("n{old} still runs with its old data")));
        }
        self.expect_service(&[survivor], NO_HARM).await
    }

    /// Runs `recover` on a stopped member, with the directories of `others`. It may get an old copy too, be killed, find
    /// the disk full, or run twice.
    async fn stage_recovery(&self, member: usize, others: &[usize]) -> Outcome {
        let current = [member].into_iter().chain(others.iter().copied());
        let current = Vec::from_iter(current.map(|machine| self.machines.copy(machine)));
        if 2 * current.len() <= self.machines.count() {
            self.writes.retain_logged(&current);
        }
        let old = self.old_copies.iter().filter(|_| random());
        let with_old = Vec::from_iter(current[1..].iter().chain(old).cloned());
        if random() {
            self.machines.recover_in_vain(member, &with_old).await;
        }
        // The command refuses an old copy if a restore may lie in between.
        let is_staged = self.machines.recover(member, &with_old).await;
        // A second run may fail, because it does not replace a result that was staged from a more recent copy.
        let is_staged_again =
            (!is_staged || random()) && self.machines.recover(member, &current[1..]).await;
        if is_staged || is_staged_again {
            return Ok(());
        }
        Err((STUCK, format!("`etcdutl recover` fails on n{member}")))
    }

    /// The cluster fails, and every member is recovered or forced on its own.
    async fn take_over_everywhere(&mut self) -> Outcome {
        self.begin("takeovers on all members", ONE_CLUSTER);
        let all = self.all();
        self.crash(&all).await;
        let mut starts = Vec::new();
        for member in &all {
            self.writes.retain_logged(&[self.machines.copy(*member)]);
            starts.push((*member, self.prepare_takeover(*member).await?));
        }
        let most_delay_ms = if random() { 500 } else { 4000 };
        for (member, flags) in starts {
            self.machines.start(member, flags);
            pause(most_delay_ms).await;
        }
        sleep(SETTLE_TIME).await;
        match Vec::from_iter(all.iter().filter(|id| self.machines.is_running(**id)))[..] {
            [] => {
                self.stage_recovery(all[0], &all[1..]).await?;
                self.machines.start(all[0], Flags::Usual);
                self.expect_service(&all[..1], STUCK).await
            }
            [winner] => self.expect_service(&[*winner], STUCK).await,
            ref several => Err((ONE_CLUSTER, format!("{several:?} have all taken over"))),
        }
    }

    async fn prepare_takeover(&self, member: usize) -> Outcome<Flags> {
        if random() {
            return Ok(Flags::Forced);
        }
        if self.machines.recover(member, &[]).await {
            Ok(Flags::Usual)
        } else {
            Err((STUCK, format!("`etcdutl recover` fails on n{member}")))
        }
    }

    /// One member of a healthy cluster is recovered, forced or restored.
    async fn take_over_by_mistake(&mut self) -> Outcome {
        self.begin("mistakes in a healthy cluster", NO_HARM);
        let all = self.all();
        let (member, others) = (all[0], &all[1..]);
        let snapshot = self.save_snapshot(member).await?;
        pause(1000).await;
        self.machines.kill(member);
        let is_restored = random_range(0..3) == 0;
        let flags = if is_restored {
            self.restore(member, &snapshot).await?;
            Flags::Initial
        } else {
            self.prepare_takeover(member).await?
        };
        let reboots = random();
        if reboots {
            others.iter().for_each(|other| self.machines.kill(*other));
        }
        self.machines.start(member, flags);
        if reboots {
            self.start_in_any_order(others, 200).await;
        }
        sleep(SETTLE_TIME).await;
        let serving = if is_restored { others } else { &all };
        self.expect_service(serving, NO_HARM).await
    }

    /// A bare majority has the last writes. Everything fails, and one member of that majority loses its disks.
    async fn lose_one_disk(&mut self) -> Outcome {
        self.begin("lost disks", ONE_DISK);
        let all = self.all();
        let (majority, lagging) = all.split_at(all.len() / 2 + 1);
        for member in lagging {
            self.machines.kill(*member);
        }
        self.expect_service(majority, STUCK).await?;
        sleep(Duration::from_secs(1)).await;
        for member in majority {
            self.machines.kill(*member);
        }
        self.machines.replace_disks(all[0], empty_disks());
        self.start_in_any_order(&self.all(), 8000).await;
        self.expect_service(&all[1..], ONE_DISK).await
    }

    /// All members are restored, but a minority from another snapshot.
    async fn restore_from_two_files(&mut self) -> Outcome {
        self.begin("restores from two files", ONE_CLUSTER);
        let all = self.all();
        let oldest_kept = self.writes.last_revision();
        let first = self.save_snapshot(all[0]).await?;
        sleep(Duration::from_secs(1)).await;
        let mut files = [first, self.save_snapshot(all[0]).await?];
        files.shuffle(&mut rand::rng());
        self.crash(&all).await;
        self.writes.retain_up_to(oldest_kept);
        let majority = &all[..all.len() / 2 + 1];
        for member in &all {
            let file = &files[usize::from(majority.contains(member))];
            self.restore(*member, file).await?;
        }
        for member in self.all() {
            self.machines.start(member, Flags::Initial);
            pause(3000).await;
        }
        self.expect_service(majority, STUCK).await
    }

    async fn save_snapshot(&self, member: usize) -> Outcome<Vec<u8>> {
        // The read makes sure that the file has every write that was acknowledged earlier.
        self.expect_service(&[member], STUCK).await?;
        let file = self.machines.snapshot(member).await;
        file.ok_or((STUCK, format!("n{member} sends no snapshot")))
    }

    async fn restore(&self, member: usize, file: &[u8]) -> Outcome {
        let result = self.machines.restore(member, file).await;
        result.map_err(|error| (STUCK, error))
    }

    /// Kills the members one after another under load, so that their logs end at different entries.
    async fn crash(&self, members: &[usize]) {
        self.writes.set_busy(true);
        let mut members = members.to_vec();
        members.shuffle(&mut rand::rng());
        let most_delay_ms = [0, 30, 300, 3000][random_range(0..4)];
        pause(200).await;
        for member in members {
            self.machines.kill(member);
            pause(most_delay_ms).await;
            self.writes.set_busy(most_delay_ms < 1000);
        }
        self.writes.set_busy(false);
        // Responses may still be on their way.
        sleep(Duration::from_millis(100)).await;
    }

    async fn start_in_any_order(&self, members: &[usize], most_delay_ms: u64) {
        for member in members {
            self.machines.start(*member, Flags::Usual);
            pause(most_delay_ms).await;
        }
    }

    /// Waits until each of these members serves a read.
    async fn expect_service(&self, members: &[usize], rule: &'static str) -> Outcome {
        for member in members {
            if !self.writes.wait_for_read(*member, 2 * SETTLE_TIME).await {
                return Err((rule, format!("n{member} does not serve")));
            }
        }
        Ok(())
    }

    /// Brings back each member that does not serve, with empty disks and a new ID.
    async fn replace_stopped_members(&self) -> Outcome {
        let (mut serving, mut stopped) = (Vec::new(), Vec::new());
        for member in self.all() {
            let is_serving = self.machines.is_running(member)
                && self.writes.wait_for_read(member, SETTLE_TIME).await;
            if is_serving {
                serving.push(member);
            } else {
                self.machines.kill(member);
                stopped.push(member);
            }
        }
        let helper = *serving.first().ok_or((STUCK, "no member serves".into()))?;
        let failure = |member| (STUCK, format!("n{helper} cannot replace n{member}"));
        for member in &stopped {
            let removed = self.machines.remove_member(helper, *member).await;
            removed.ok_or_else(|| failure(*member))?;
        }
        for member in stopped {
            let added = self.machines.add_member(helper, member).await;
            added.ok_or_else(|| failure(member))?;
            self.machines.start(member, Flags::Usual);
            self.expect_service(&[member], STUCK).await?;
        }
        self.expect_service(&self.all(), STUCK).await
    }
}

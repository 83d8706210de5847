//! Intact volumes in the wrong place: clones, leftovers from an earlier cluster, and outdated copies.
//!
//! The operator checks three invariants while these volumes are attached:
//! 1. A clone at another address sends nothing to the original cluster, and serves no client.
//! 2. A member of an earlier cluster that has seen the live one serves no client, whichever members restart or fall
//!    silent afterwards. It does not keep the live members from restarting.
//! 3. A member that was rolled back across a membership change serves no client until it has caught up with that change.
//!    If it elects itself as the sole voter, the agreement check fails.
//!
//! A member can only recognize a leftover or outdated volume if it reaches a peer when it starts. The operator therefore
//! attaches those while no other fault is active, and their plans contain no other edits or data losses.

use std::time::Duration;

use kvstore::pb::etcdserverpb::StatusRequest;
use tokio::time::{sleep, timeout};

use super::{Operator, RETRY_DELAY, loss::wait_for_catch_up};
use crate::{
    client::{Client, query_readiness},
    cluster::Cluster,
    disk::{Disks, empty_disks},
    history::{InjectedFault, MembersFileEvent, RECOVERY_TIMEOUT},
    journal::Journal,
    plan::{Fault, Listing, MAX_MEMBERS, Settings, machine_set},
    system,
};

/// The time that a member gets to start, query its peers and record the result.
pub(super) const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);
/// Members that start together wait this long for each other's hashes, which delays their first query of their peers.
const CORRUPT_CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// The interval between checks of a client port.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Operator {
    /// Runs copies of some machines for `duration`, on the same network but with their own addresses and members file.
    pub(super) async fn run_clones(&self, injected: &InjectedFault, duration: Duration) {
        let cluster = &self.cluster;
        let mut volumes = Vec::new();
        for &machine in &injected.members {
            volumes.push((machine, self.copy_volume(machine).await));
        }
        self.log_fault(injected, &format!(" for {duration:?}"));
        let clones = cluster.start_clones(volumes);
        let monitor_clones = async {
            loop {
                sleep(POLL_INTERVAL).await;
                let mut links = cluster.network.traffic().into_keys();
                if let Some((from, _)) =
                    links.find(|link| link.0 >= MAX_MEMBERS && link.1 < MAX_MEMBERS)
                {
                    return self.report_violation(
                        from,
                        "volumes 1: a clone contacts the original cluster",
                    );
                } else if let Some((machine, _)) = clones.iter().find(|clone| clone.1.is_ready()) {
                    return self.report_violation(*machine, "volumes 1: a clone serves clients");
                }
            }
        };
        let _ = timeout(duration, monitor_clones).await;
        for (machine, clone) in clones {
            clone.process.kill();
            cluster.network.leave(machine);
        }
    }

    /// See [`Fault::Reattach`].
    pub(super) async fn reattach(
        &self,
        client: &mut Client,
        size: usize,
        replaced: usize,
        duration: Duration,
    ) {
        let exclusive_guard = self.fault_lock.write().await;
        let (volumes, members) = tokio::join!(self.earlier_volumes(size), self.converge());
        let minority = members.len().saturating_sub(1) / 2;
        let live_machines = &members[replaced.min(minority).min(size)..];
        let old_machines: Vec<_> = (0..volumes.len())
            .filter(|machine| !live_machines.contains(machine))
            .collect();
        if live_machines.is_empty() || old_machines.is_empty() {
            return;
        }
        let attach_volumes = async {
            for &machine in &old_machines {
                self.replace_volume(machine, volumes[machine].clone(), true)
                    .await;
            }
            let all = Listing::Members(machine_set(live_machines) | machine_set(&old_machines));
            self.edit_members_file(all, Duration::ZERO).await;
        };
        self.inject(Fault::Kill, &old_machines, attach_volumes)
            .await;
        let injected = InjectedFault::new(Fault::Reattach { size, replaced }, old_machines.clone());
        self.log_fault(&injected, "");
        let run_both_clusters = async {
            let flags = &self.cluster.settings.flags;
            if flags
                .iter()
                .any(|flag| flag.contains("InitialCorruptCheck"))
            {
                sleep(CORRUPT_CHECK_TIMEOUT).await;
            }
            sleep(SURVEY_TIMEOUT).await;
            drop(exclusive_guard);
            sleep(duration).await;
            let _exclusive_guard = self.fault_lock.write().await;
            self.inject(Fault::Kill, live_machines, sleep(RETRY_DELAY))
                .await;
            for &machine in live_machines {
                if timeout(RECOVERY_TIMEOUT, wait_until_ready(client, machine))
                    .await
                    .is_err()
                {
                    self.report_violation(machine, "volumes 2: old volumes lock a live member out");
                }
            }
        };
        tokio::select! {
            () = self.record_fault(&injected, run_both_clusters) => {}
            machine = self.first_to_serve(&old_machines) => self.report_violation(machine, "volumes 2: an earlier cluster serves clients"),
        }
        for machine in old_machines {
            self.replace_volume(machine, empty_disks(), false).await;
        }
    }

    /// Bootstraps a cluster with the same names and URLs on a separate network, and returns its members' volumes.
    async fn earlier_volumes(&self, size: usize) -> Vec<Disks> {
        let members = size.clamp(1, MAX_MEMBERS);
        let settings = Settings {
            members,
            ..self.cluster.settings.clone()
        };
        let earlier_cluster = Cluster::start(settings, Journal::default());
        let client = &mut Client::new(earlier_cluster.clone(), 0);
        for machine in 0..members {
            wait_until_ready(client, machine).await;
        }
        let volumes = (0..members)
            .map(|machine| earlier_cluster.copy_disks(machine))
            .collect();
        for machine in earlier_cluster.machine_ids() {
            earlier_cluster.remove(machine);
        }
        volumes
    }

    /// Copies a member's volume, resizes the cluster, and restarts the member from the copy. For `duration`, the others
    /// cannot connect to it, as if DNS still had its old address.
    pub(super) async fn roll_back(&self, client: &mut Client, first: usize, duration: Duration) {
        let cluster = &self.cluster;
        let _exclusive_guard = self.fault_lock.write().await;
        let before = self.converge().await;
        let Some(&machine) = before.iter().take(3).cycle().nth(first) else {
            return;
        };
        let copy = self.copy_volume(machine).await;
        let resized_set = if before.len() == 3 { 0b11111 } else { 0b111 };
        self.edit_members_file(Listing::Members(resized_set), Duration::ZERO)
            .await;
        let after = self.converge().await;
        let membership_index = cluster.journal.lock().history.membership_index();
        let injected = InjectedFault::new(Fault::Rollback, vec![machine]);
        let restore_copy = async {
            // Raft is only safe if no committed entry depends on the acknowledgements that the member forgets.
            for &other in after.iter().filter(|other| **other != machine) {
                wait_for_catch_up(client, other).await;
            }
            copy
        };
        self.restart_with_disks(&injected, restore_copy).await;
        let recovery = async {
            let isolation = async {
                sleep(duration.min(SURVEY_TIMEOUT)).await;
                // The member must remember what its peers have reported when they fall silent.
                if let Some(rest) = duration.checked_sub(SURVEY_TIMEOUT) {
                    self.inject(Fault::Cut, &[machine], sleep(rest)).await;
                }
            };
            self.inject(Fault::Unreachable, &[machine], isolation).await;
            sleep(RECOVERY_TIMEOUT).await;
        };
        tokio::select! {
            () = self.record_fault(&injected, recovery) => {}
            never = self.watch_outdated(client, machine, membership_index) => match never {},
        }
        if cluster.has_rejected_disks(machine) {
            cluster.journal.lock().count("rejected rollbacks");
            self.replace_volume(machine, empty_disks(), false).await;
        }
    }

    /// Reports a member that responds to clients before it has applied the entry at `membership_index`.
    async fn watch_outdated(
        &self,
        client: &mut Client,
        machine: usize,
        membership_index: u64,
    ) -> ! {
        loop {
            client.member = self.first_to_serve(&[machine]).await;
            let status = client.call(StatusRequest {}).await;
            if status.is_ok_and(|status| status.raft_applied_index < membership_index) {
                self.report_violation(machine, "volumes 3: an outdated member serves clients");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until one of these machines opens its client port.
    async fn first_to_serve(&self, machines: &[usize]) -> usize {
        let is_serving = |it: &&usize| self.cluster.member(**it).is_some_and(|it| it.is_ready());
        loop {
            match machines.iter().find(is_serving) {
                Some(machine) => return *machine,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Restarts the member, because a simulated disk cannot be copied while it is in use.
    async fn copy_volume(&self, machine: usize) -> Disks {
        let copy_disks = async { self.cluster.copy_disks(machine) };
        self.inject(Fault::Kill, &[machine], copy_disks).await
    }

    pub(super) async fn replace_volume(&self, machine: usize, disks: Disks, is_foreign: bool) {
        let cluster = &self.cluster;
        let swap_disks = async {
            let loss = (system::now(), machine, MembersFileEvent::LosesData);
            cluster
                .journal
                .lock()
                .history
                .members_file_events
                .push(loss);
            cluster
                .journal
                .record_event(format!("n{machine} gets another volume"));
            cluster.swap_disks(machine, disks, false);
            cluster.set_foreign(machine, is_foreign);
        };
        self.inject(Fault::Kill, &[machine], swap_disks).await;
    }

    pub(super) async fn inject<T>(
        &self,
        fault: Fault,
        machines: &[usize],
        during: impl Future<Output = T>,
    ) -> T {
        let injected = InjectedFault::new(fault, machines.into());
        self.log_fault(&injected, "");
        self.record_fault(&injected, self.cluster.inject_fault(&injected, during))
            .await
    }

    fn report_violation(&self, machine: usize, rule: &'static str) {
        let history = &mut self.cluster.journal.lock().history;
        history
            .volume_violation
            .get_or_insert((system::now(), machine, rule));
    }
}

async fn wait_until_ready(client: &mut Client, machine: usize) {
    client.member = machine;
    while query_readiness(client).await != Ok(true) {
        sleep(RETRY_DELAY).await;
    }
}

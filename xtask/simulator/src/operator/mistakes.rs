//! Operator mistakes with the disks and addresses of self-healing members. Any number of them can overlap, even on one
//! machine.

use std::time::Duration;

use kvstore::pb::etcdserverpb::StatusRequest;
use node_api::grpc::error::ServerError::NotSupportedForLearner;
use tokio::time::{sleep, timeout};

use super::{Operator, RETRY_DELAY, loss::corrupt_files};
use crate::{
    client::{Client, query_readiness, save_backup},
    disk::{Disks, empty_disks},
    history::{InjectedFault, Observation},
    plan::{Fault, Part, Strike},
    restore::restore,
};

/// How long a rollout waits for one member before it gives up.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(18);

/// The disks of a machine, and whether a file on them is missing or corrupt.
type Files = (Disks, bool);

impl Operator {
    pub(super) async fn make_mistake(
        &self,
        client: &mut Client,
        planned_fault: &Strike,
        duration: Duration,
    ) {
        // Wait until the cluster has reached its full size.
        drop(self.next_machine.lock().await);
        let triggering_member = self.wait_for_trigger(planned_fault).await;
        let injected = self.choose_targets(planned_fault, triggering_member);
        let backup = match injected.fault {
            Fault::Rollout => return self.roll_out(client, &injected).await,
            Fault::Restore => match save_backup(client).await {
                Ok(file) if !self.cluster.is_foreign(client.member) => file,
                _ => return,
            },
            _ => Default::default(),
        };
        self.log_fault(&injected, "");
        let per_machine = (injected.members.iter())
            .map(|machine| self.make_mistake_on_machine(*machine, &injected, duration, &backup));
        self.record_fault(&injected, futures_util::future::join_all(per_machine))
            .await;
    }

    async fn make_mistake_on_machine(
        &self,
        machine: usize,
        injected: &InjectedFault,
        duration: Duration,
        backup: &[u8],
    ) {
        let cluster = &self.cluster;
        let empty = || (empty_disks(), false);
        let files_replaced = |are_old| Observation::Files {
            are_old,
            by_rollout: false,
        };
        match injected.fault {
            Fault::Damage(part) => {
                self.swap_disks(
                    machine,
                    files_replaced(part == Part::EndOfLog),
                    |(disks, _)| {
                        // An earlier mistake may have removed the file.
                        let _ = corrupt_files(&disks, part, cluster.settings.log_disk);
                        (disks, true)
                    },
                )
                .await;
            }
            Fault::Rollback => {
                let old_files = self.swap_disks(machine, None, |current| current).await;
                sleep(duration).await;
                self.swap_disks(machine, files_replaced(true), |_| old_files)
                    .await;
            }
            Fault::LateVolume => {
                // With two disks, possibly only one of them is late.
                let merge_disks =
                    |(late_disks, is_corrupt): Files, (mut rest, was_corrupt): Files| match injected
                        .disk
                    {
                        Some(late_volume) => {
                            rest[late_volume as usize] = late_disks[late_volume as usize].clone();
                            (rest, is_corrupt || was_corrupt)
                        }
                        None => (late_disks, is_corrupt),
                    };
                let old_files = self
                    .swap_disks(machine, files_replaced(false), |current| {
                        merge_disks(empty(), current)
                    })
                    .await;
                sleep(duration).await;
                let _machine_guard = self.machine_locks[machine].lock().await;
                if injected.disk.is_none() && rand::random() && cluster.mount(machine, &old_files.0)
                {
                    self.record_disk_swap(machine, old_files.1, Some(files_replaced(false)));
                } else {
                    self.swap_disks_locked(machine, Some(files_replaced(false)), |current| {
                        merge_disks(old_files, current)
                    })
                    .await;
                }
            }
            Fault::Restore => {
                sleep(duration).await;
                match restore(backup, &cluster.restore_flags(machine)).await {
                    Ok(disks) => drop(
                        self.swap_disks(machine, files_replaced(true), |_| (disks, false))
                            .await,
                    ),
                    Err(error) => cluster.journal.record_event(error),
                }
            }
            Fault::Stranger => {
                let _machine_guard = self.machine_locks[machine].lock().await;
                let original = self
                    .swap_disks_locked(machine, Some(Observation::Stranger(true)), |_| empty())
                    .await;
                sleep(duration).await;
                self.swap_disks_locked(machine, Some(Observation::Stranger(false)), |_| original)
                    .await;
            }
            _ => drop(
                self.swap_disks(machine, files_replaced(false), |_| empty())
                    .await,
            ),
        }
    }

    /// Waits until no unrelated server occupies the machine's address, and then swaps its disks.
    async fn swap_disks(
        &self,
        machine: usize,
        observation: impl Into<Option<Observation>>,
        replace: impl FnOnce(Files) -> Files,
    ) -> Files {
        let _machine_guard = self.machine_locks[machine].lock().await;
        self.swap_disks_locked(machine, observation.into(), replace)
            .await
    }

    /// Kills the member, and restarts it on different disks. Returns a copy of its previous disks.
    async fn swap_disks_locked(
        &self,
        machine: usize,
        observation: Option<Observation>,
        replace: impl FnOnce(Files) -> Files,
    ) -> Files {
        let cluster = &self.cluster;
        let swap_disks = async {
            let old_files = cluster.copy_disks(machine);
            let current = cluster.copy_disks(machine);
            let was_corrupt = cluster.journal.lock().corrupt_members.contains(&machine);
            let (disks, is_corrupt) = replace((current, was_corrupt));
            cluster.swap_disks(machine, disks, false);
            if let Some(Observation::Stranger(is_foreign)) = observation {
                cluster.set_foreign(machine, is_foreign);
            }
            self.record_disk_swap(machine, is_corrupt, observation);
            (old_files, was_corrupt)
        };
        let kill = InjectedFault::new(Fault::Kill, vec![machine]);
        cluster.inject_fault(&kill, swap_disks).await
    }

    fn record_disk_swap(&self, machine: usize, is_corrupt: bool, observation: Option<Observation>) {
        let mut journal = self.cluster.journal.lock();
        journal.corrupt_members.remove(&machine);
        journal
            .corrupt_members
            .extend(is_corrupt.then_some(machine));
        observation
            .into_iter()
            .for_each(|observation| journal.record_observation(machine, observation));
    }

    /// Gives each machine empty disks as soon as the previous one reports that it is ready.
    async fn roll_out(&self, client: &mut Client, injected: &InjectedFault) {
        for machine in injected.members.iter().copied() {
            if self.wait_for_ready_role(client, machine).await != Some(false) {
                return;
            }
            self.log_fault(&InjectedFault::new(Fault::Rollout, vec![machine]), "");
            let wipe_observation = Observation::Files {
                are_old: false,
                by_rollout: true,
            };
            self.swap_disks(machine, wipe_observation, |_| (empty_disks(), false))
                .await;
            if self.wait_for_ready_role(client, machine).await == Some(true) {
                return self
                    .cluster
                    .journal
                    .lock()
                    .record_observation(machine, Observation::ReadyAsLearner);
            }
        }
    }

    /// Waits until a member passes its probe, and returns whether it is a learner.
    async fn wait_for_ready_role(&self, client: &mut Client, machine: usize) -> Option<bool> {
        let poll_until_ready = async {
            loop {
                client.member = machine;
                // A learner rejects the probe, but the simulated port only opens once its member reports that it is
                // ready.
                if !self.cluster.is_foreign(machine)
                    && let Ok(true) | Err(NotSupportedForLearner) = query_readiness(client).await
                    && let Ok(status) = client.call(StatusRequest {}).await
                {
                    return status.is_learner;
                }
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(ROLLOUT_TIMEOUT, poll_until_ready).await.ok()
    }
}

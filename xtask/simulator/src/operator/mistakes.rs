//! Operators' mistakes with the disks and addresses of members that heal. Any number of them overlap, at one machine too.

use std::time::Duration;

use kvstore::pb::etcdserverpb::StatusRequest;
use node_bin::grpc::error::ServerError::NotSupportedForLearner;
use tokio::time::{sleep, timeout};

use super::{Operator, RETRY, loss::damage};
use crate::{
    client::{Client, ask_readiness, save_backup},
    disk::{Disks, empty_disks},
    history::{Harm, Sign},
    plan::{Fault, Part, Strike},
    restore::restore,
};

/// How long a rollout waits for one member. Then it gives up.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(18);

/// The disks of a machine, and whether a file on them is missing or damaged.
type Files = (Disks, bool);

impl Operator {
    pub(super) async fn make_mistake(&self, client: &mut Client, strike: &Strike, time: Duration) {
        // The cluster has its size first.
        drop(self.next.lock().await);
        let cued = self.cued(strike).await;
        let harm = self.aim(strike, cued);
        let backup = match harm.fault {
            Fault::Rollout => return self.roll_out(client, &harm).await,
            Fault::Restore => match save_backup(client).await {
                Ok(file) if !self.cluster.is_stranger(client.member) => file,
                _ => return,
            },
            _ => Default::default(),
        };
        self.tell(&harm, "");
        let each = (harm.members.iter()).map(|number| self.at_one(*number, &harm, time, &backup));
        self.record(&harm, futures_util::future::join_all(each))
            .await;
    }

    async fn at_one(&self, number: usize, harm: &Harm, time: Duration, backup: &[u8]) {
        let cluster = &self.cluster;
        let empty = || (empty_disks(), false);
        let files = |are_old| Sign::Files {
            are_old,
            by_rollout: false,
        };
        match harm.fault {
            Fault::Damage(part) => {
                self.swap(number, files(part == Part::EndOfLog), |(disks, _)| {
                    // An earlier mistake may have taken the file.
                    let _ = damage(&disks, part, cluster.settings.log_disk);
                    (disks, true)
                })
                .await;
            }
            Fault::Rollback => {
                let old = self.swap(number, None, |now| now).await;
                sleep(time).await;
                self.swap(number, files(true), |_| old).await;
            }
            Fault::LateVolume => {
                // Of two disks, only one may be late.
                let mix =
                    |(late, is_damaged): Files, (mut rest, was_damaged): Files| match harm.disk {
                        Some(only) => {
                            rest[only as usize] = late[only as usize].clone();
                            (rest, is_damaged || was_damaged)
                        }
                        None => (late, is_damaged),
                    };
                let old = self
                    .swap(number, files(false), |now| mix(empty(), now))
                    .await;
                sleep(time).await;
                let _alone = self.machines[number].lock().await;
                if harm.disk.is_none() && rand::random() && cluster.mount(number, &old.0) {
                    self.note_files(number, old.1, Some(files(false)));
                } else {
                    self.swap_now(number, Some(files(false)), |now| mix(old, now))
                        .await;
                }
            }
            Fault::Restore => {
                sleep(time).await;
                match restore(backup, &cluster.restore_flags(number)).await {
                    Ok(disks) => drop(self.swap(number, files(true), |_| (disks, false)).await),
                    Err(error) => cluster.journal.tell(error),
                }
            }
            Fault::Stranger => {
                let _alone = self.machines[number].lock().await;
                let own = self
                    .swap_now(number, Some(Sign::Stranger(true)), |_| empty())
                    .await;
                sleep(time).await;
                self.swap_now(number, Some(Sign::Stranger(false)), |_| own)
                    .await;
            }
            _ => drop(self.swap(number, files(false), |_| empty()).await),
        }
    }

    /// Waits until no stranger has the address, and swaps.
    async fn swap(
        &self,
        number: usize,
        sign: impl Into<Option<Sign>>,
        new: impl FnOnce(Files) -> Files,
    ) -> Files {
        let _alone = self.machines[number].lock().await;
        self.swap_now(number, sign.into(), new).await
    }

    /// Kills the member, and starts it on other disks. Returns a copy of those that it had.
    async fn swap_now(
        &self,
        number: usize,
        sign: Option<Sign>,
        new: impl FnOnce(Files) -> Files,
    ) -> Files {
        let cluster = &self.cluster;
        let swapping = async {
            let old = cluster.copy_disks(number);
            let now = cluster.copy_disks(number);
            let was_damaged = cluster.journal.open().damaged.contains(&number);
            let (disks, is_damaged) = new((now, was_damaged));
            cluster.swap_disks(number, disks, false);
            if let Some(Sign::Stranger(is)) = sign {
                cluster.set_stranger(number, is);
            }
            self.note_files(number, is_damaged, sign);
            (old, was_damaged)
        };
        let down = Harm::new(Fault::Kill, vec![number]);
        cluster.suffer(&down, swapping).await
    }

    fn note_files(&self, number: usize, are_damaged: bool, sign: Option<Sign>) {
        let mut pages = self.cluster.journal.open();
        pages.damaged.remove(&number);
        pages.damaged.extend(are_damaged.then_some(number));
        sign.into_iter().for_each(|sign| pages.sign(number, sign));
    }

    /// Gives each machine empty disks, as soon as the one before it says that it is ready.
    async fn roll_out(&self, client: &mut Client, harm: &Harm) {
        for number in harm.members.iter().copied() {
            if self.ready_role(client, number).await != Some(false) {
                return;
            }
            self.tell(&Harm::new(Fault::Rollout, vec![number]), "");
            let wiped = Sign::Files {
                are_old: false,
                by_rollout: true,
            };
            self.swap(number, wiped, |_| (empty_disks(), false)).await;
            if self.ready_role(client, number).await == Some(true) {
                return self
                    .cluster
                    .journal
                    .open()
                    .sign(number, Sign::ReadyAsLearner);
            }
        }
    }

    /// Waits until a member passes its probe, and returns whether it is a learner.
    async fn ready_role(&self, client: &mut Client, number: usize) -> Option<bool> {
        let asking = async {
            loop {
                client.member = number;
                // A learner refuses the probe, but the simulated port opens only when its member says that it is ready.
                if !self.cluster.is_stranger(number)
                    && let Ok(true) | Err(NotSupportedForLearner) = ask_readiness(client).await
                    && let Ok(status) = client.call(StatusRequest {}).await
                {
                    return status.is_learner;
                }
                sleep(RETRY).await;
            }
        };
        timeout(ROLLOUT_TIMEOUT, asking).await.ok()
    }
}

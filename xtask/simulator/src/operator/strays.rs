//! Servers that do not belong to the cluster, but look as if they might. The safeguards must spare the real members.
//!
//! The operator checks nothing here. The liveness checks require that no member exits, and that all of them serve at the
//! end.

use std::time::Duration;

use tokio::time::sleep;

use super::{Operator, RETRY_DELAY, loss::wait_for_catch_up, volumes::SURVEY_TIMEOUT};
use crate::{
    client::Client,
    cluster::Cluster,
    disk::empty_disks,
    history::InjectedFault,
    journal::Journal,
    plan::{Fault, Listing, MAX_MEMBERS, machine_set},
};

/// The machine that is added to the earlier cluster, and then forgotten.
const FORGOTTEN_MACHINE: usize = 1;
/// Elections in the earlier cluster. They make the forgotten machine's log look newer than the live member's.
const EARLIER_ELECTIONS: usize = 5;

impl Operator {
    /// See [`Fault::Forgotten`].
    pub(super) async fn power_on_forgotten(&self, duration: Duration) {
        let cluster = &self.cluster;
        let earlier_cluster = Cluster::start(cluster.settings.clone(), Journal::default());
        let operator = Operator::new(earlier_cluster.clone());
        let client = &mut Client::new(earlier_cluster.clone(), 0);
        wait_for_catch_up(client, 0).await;
        if cluster.settings.replica {
            operator.add_replica(client, FORGOTTEN_MACHINE, None).await;
        } else {
            operator.add(client, FORGOTTEN_MACHINE, None).await;
        }
        for _ in 0..EARLIER_ELECTIONS {
            operator
                .inject(Fault::Kill, &[0, FORGOTTEN_MACHINE], sleep(RETRY_DELAY))
                .await;
            wait_for_catch_up(client, FORGOTTEN_MACHINE).await;
        }
        earlier_cluster.remove(0);
        let injected = InjectedFault::new(Fault::Forgotten, vec![FORGOTTEN_MACHINE]);
        self.log_fault(&injected, &format!(" for {duration:?}"));
        let member = cluster.start_foreign_member(&earlier_cluster, FORGOTTEN_MACHINE);
        sleep(duration).await;
        member.process.kill();
        cluster.network.leave(FORGOTTEN_MACHINE);
    }

    /// See [`Fault::Stray`].
    pub(super) async fn list_stray(&self, duration: Duration) {
        let cluster = &self.cluster;
        let exclusive_guard = self.fault_lock.write().await;
        let members = self.converge().await;
        let spare_machine = (0..MAX_MEMBERS).find(|machine| !members.contains(machine));
        let Some(stray) = spare_machine.filter(|_| !members.is_empty()) else {
            return;
        };
        self.log_fault(&InjectedFault::new(Fault::Stray, vec![stray]), "");
        cluster.set_ignores_members_file(stray, true);
        self.replace_volume(stray, empty_disks(), true).await;
        let set_with_stray = machine_set(&members) | machine_set(&[stray]);
        self.edit_members_file(Listing::Members(set_with_stray), Duration::ZERO)
            .await;
        sleep(SURVEY_TIMEOUT).await;
        // Only a starting member records a conflict.
        self.inject(Fault::Kill, &members, sleep(RETRY_DELAY)).await;
        drop(exclusive_guard);
        sleep(duration).await;
        self.edit_members_file(Listing::Members(machine_set(&members)), duration)
            .await;
        if rand::random() {
            cluster.set_ignores_members_file(stray, false);
            self.replace_volume(stray, empty_disks(), false).await;
        }
    }
}

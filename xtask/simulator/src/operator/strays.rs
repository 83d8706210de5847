//! Servers that do not belong to the cluster, but look as if they might. The safeguards must spare the real members.
//!
//! The operator checks nothing here. The liveness checks require that no member exits, and that all of them serve at the
//! end.

use std::time::Duration;

use tokio::time::sleep;

use super::{Operator, RETRY, loss::catch_up, volumes::SURVEY_MAX};
use crate::{
    client::Client,
    cluster::Cluster,
    disk::empty_disks,
    history::Harm,
    journal::Journal,
    plan::{Fault, Listing, MEMBERS_MAX, set_of},
};

/// The machine that is added to the earlier cluster, and then forgotten.
const FORGOTTEN: usize = 1;
/// Elections in the earlier cluster. They make the forgotten machine's log look newer than the live member's.
const EARLIER_ELECTIONS: usize = 5;

impl Operator {
    /// See [`Fault::Forgotten`].
    pub(super) async fn power_on_forgotten(&self, time: Duration) {
        let cluster = &self.cluster;
        let earlier = Cluster::start(cluster.settings.clone(), Journal::default());
        let operator = Operator::new(earlier.clone());
        let client = &mut Client::new(earlier.clone(), 0);
        catch_up(client, 0).await;
        if cluster.settings.replica {
            operator.add_replica(client, FORGOTTEN, None).await;
        } else {
            operator.add(client, FORGOTTEN, None).await;
        }
        for _ in 0..EARLIER_ELECTIONS {
            operator
                .inject(Fault::Kill, &[0, FORGOTTEN], sleep(RETRY))
                .await;
            catch_up(client, FORGOTTEN).await;
        }
        earlier.remove(0);
        let harm = Harm::new(Fault::Forgotten, vec![FORGOTTEN]);
        self.tell(&harm, &format!(" for {time:?}"));
        let member = cluster.start_outsider(&earlier, FORGOTTEN);
        sleep(time).await;
        member.process.kill();
        cluster.network.leave(FORGOTTEN);
    }

    /// See [`Fault::Stray`].
    pub(super) async fn list_stray(&self, time: Duration) {
        let cluster = &self.cluster;
        let alone = self.turn.write().await;
        let members = self.converge().await;
        let spare = (0..MEMBERS_MAX).find(|number| !members.contains(number));
        let Some(stray) = spare.filter(|_| !members.is_empty()) else {
            return;
        };
        self.tell(&Harm::new(Fault::Stray, vec![stray]), "");
        cluster.set_stray(stray, true);
        self.replace_volume(stray, empty_disks(), true).await;
        let with_stray = set_of(&members) | set_of(&[stray]);
        self.edit(Listing::Members(with_stray), Duration::ZERO)
            .await;
        sleep(SURVEY_MAX).await;
        // Only a starting member records a conflict.
        self.inject(Fault::Kill, &members, sleep(RETRY)).await;
        drop(alone);
        sleep(time).await;
        self.edit(Listing::Members(set_of(&members)), time).await;
        if rand::random() {
            cluster.set_stray(stray, false);
            self.replace_volume(stray, empty_disks(), false).await;
        }
    }
}

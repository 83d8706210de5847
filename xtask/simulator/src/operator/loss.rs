//! Lets one member at a time lose files. The operator replaces it, or waits until it has healed.
//!
//! Invariant: a member that may not notice its loss meets no other fault, and the others have all committed entries. Raft
//! promises nothing otherwise. A member that heals needs the operator only if its files do not prove the loss.
//!
//! That needs a cluster of at least three. The operator replaces the member 8 s later. A wiped first member may elect
//! itself for a moment; only its answers to clients are checked.

use std::{io, path::Path, time::Duration};

use kvstore::pb::etcdserverpb::MemberListRequest;
use raft_node::disk::Disk;
use tokio::time::sleep;

use super::{Operator, RETRY};
use crate::{
    client::Client,
    disk::{Disks, LOG_MOUNT, empty_disks},
    history::{Harm, RECOVERY_MAX},
    journal::UNREACHED,
    ledger::Request,
    plan::{Fault, Part, Strike, Volume},
    replicas, system,
};

/// Time from the loss of a member's files until the operator replaces it. It starts several times meanwhile.
const LOSS_UNSEEN: Duration = Duration::from_secs(8);
const DATABASE: &str = "/data/member/snap/db";
const PAGE_BYTES: usize = 4096;

impl Operator {
    /// Fewer than three members cannot survive a loss, so it does not happen to them.
    pub(super) async fn lose_data(&self, client: &mut Client, strike: &Strike, time: Duration) {
        let cluster = &self.cluster;
        if !cluster.settings.heals {
            let _alone = self.turn.write().await;
            if let Some(harm) = self.lose_unseen(client, strike, time).await {
                let replacement = Harm::new(Fault::Replace, harm.members);
                self.change_members(client, &replacement, RETRY).await;
            }
            return;
        }
        let _no_changes = self.next.lock().await;
        self.until_whole(client).await;
        let harm = if strike.fault.may_lack_proof(cluster.settings.log_disk) {
            let _alone = self.turn.write().await;
            let harm = self.lose_unseen(client, strike, time).await;
            // The way out that the member has named.
            if let Some(harm) = harm
                .as_ref()
                .filter(|harm| cluster.has_refused(harm.members[0]))
            {
                let wipe = Harm::new(Fault::Wipe, harm.members.clone());
                self.take_down(&wipe, async { empty_disks() }).await;
            }
            harm
        } else if cluster.numbers().len() >= 3 {
            let harm = self.aim(strike, None);
            self.take_down(&harm, async { self.damaged_disks(&harm) })
                .await;
            Some(harm)
        } else {
            None
        };
        let Some(harm) = harm else { return };
        let healing = async {
            tokio::select! {
                () = self.until_whole(client) => {}
                () = self.hold_back(harm.members[0]) => {}
            }
        };
        self.record(&harm, healing).await;
    }

    /// A loss in a calm cluster.
    async fn lose_unseen(
        &self,
        client: &mut Client,
        strike: &Strike,
        time: Duration,
    ) -> Option<Harm> {
        let cluster = &self.cluster;
        let calm = cluster.journal.open().history.calm();
        sleep((calm + RECOVERY_MAX).saturating_sub(system::now())).await;
        if cluster.numbers().len() < 3 {
            return None;
        }
        let harm = self.aim(strike, None);
        let member = harm.members[0];
        let mut copy = None;
        if harm.fault == Fault::Rollback {
            let down = Harm::new(Fault::Kill, harm.members.clone());
            self.tell(&down, ", and its files are copied");
            let copying = cluster.suffer(&down, async { cluster.copy_disks(member) });
            copy = Some(self.record(&down, copying).await);
            sleep(time).await;
        }
        let disks = async {
            let others = cluster.numbers().into_iter();
            for other in others.filter(|other| *other != member) {
                catch_up(client, other).await;
            }
            copy.unwrap_or_else(|| self.damaged_disks(&harm))
        };
        self.take_down(&harm, disks).await;
        self.record(&harm, sleep(LOSS_UNSEEN)).await;
        Some(harm)
    }

    /// Kills the member, and starts it again on other disks.
    pub(super) async fn take_down(&self, harm: &Harm, disks: impl Future<Output = Disks>) {
        let cluster = &self.cluster;
        let member = harm.members[0];
        let down = Harm::new(Fault::Kill, vec![member]);
        self.tell(&down, "");
        cluster.journal.open().damaged.insert(member);
        let may_end =
            !cluster.settings.heals || harm.fault.may_lack_proof(cluster.settings.log_disk);
        let swapping = async { cluster.swap_disks(member, disks.await, may_end) };
        self.record(&down, cluster.suffer(&down, swapping)).await;
        self.tell(harm, "");
    }

    pub(super) fn damaged_disks(&self, harm: &Harm) -> Disks {
        let Fault::Damage(part) = harm.fault else {
            return empty_disks();
        };
        let disks = self.cluster.copy_disks(harm.members[0]);
        if let Err(error) = damage(&disks, part, self.cluster.settings.log_disk) {
            let text = format!("{harm:?}: {error}");
            self.cluster
                .journal
                .trouble("liveness: a file is missing", text);
        }
        disks
    }

    /// Kills a wiped member whenever nobody has reached it at its start. If its flags name only itself, it would found a cluster.
    async fn hold_back(&self, member: usize) {
        let cluster = &self.cluster;
        let down = Harm::new(Fault::Kill, vec![member]);
        loop {
            if cluster.journal.cue(UNREACHED).receive().await == Some(member) {
                self.tell(&down, ", because nobody has reached it");
                cluster.suffer(&down, sleep(RETRY)).await;
            }
        }
    }

    /// Waits until all members list the same voters, one for each machine, and know that these have started.
    async fn until_whole(&self, client: &mut Client) {
        loop {
            let numbers = self.cluster.numbers();
            let mut lists = Vec::new();
            for number in &numbers {
                client.member = *number;
                let listed = client.call(MemberListRequest::default()).await;
                lists.push(listed.map(|listed| listed.members).unwrap_or_default());
            }
            let first = &lists[0];
            let voters = (first.iter())
                .filter(|member| !member.is_learner && !member.client_urls.is_empty());
            if voters.count() == numbers.len() && lists.iter().all(|list| list == first) {
                return;
            }
            sleep(RETRY).await;
        }
    }
}

/// Waits until a member has applied all that is committed now.
pub(super) async fn catch_up(client: &mut Client, member: usize) {
    let request = MemberListRequest { linearizable: true };
    loop {
        client.member = member;
        let has_read = match client.cluster.settings.replica {
            true => replicas::ask(client, Request::Read).await.is_ok(),
            false => client.call(request).await.is_ok(),
        };
        if has_read {
            return;
        }
        if client.cluster.settings.replica {
            sleep(RETRY).await;
        }
    }
}

pub(super) fn damage(disks: &Disks, part: Part, has_log_disk: bool) -> io::Result<()> {
    let data = &disks[Volume::Data as usize];
    let database = Path::new(DATABASE);
    let (log, dir) = match has_log_disk {
        true => (
            &disks[Volume::Log as usize],
            Path::new(LOG_MOUNT).join("wal"),
        ),
        false => (data, "/data/member/wal".into()),
    };
    let mut segments = log.list(&dir)?;
    segments.retain(|name| name.ends_with(".wal"));
    match part {
        Part::Page | Part::AllPages => {
            let mut bytes = data.content(database)?;
            let zeroed = rand::random_range(0..bytes.len().div_ceil(PAGE_BYTES).max(1));
            let pages = bytes.chunks_mut(PAGE_BYTES).enumerate();
            let pages = pages.filter(|(number, _)| part == Part::AllPages || *number == zeroed);
            pages.for_each(|(_, page)| page.fill(0));
            data.set_content(database, &bytes)
        }
        Part::Database => {
            data.remove(database)?;
            data.sync_dir(database.parent().unwrap_or(database))
        }
        Part::Log => {
            (segments.iter()).try_for_each(|name| log.remove(&dir.join(name)))?;
            log.sync_dir(&dir)
        }
        Part::EndOfLog => {
            let last = dir.join(segments.last().ok_or(io::ErrorKind::NotFound)?);
            let bytes = log.content(&last)?;
            let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
            log.set_content(&last, &bytes[..rand::random_range(0..=used)])
        }
    }
}

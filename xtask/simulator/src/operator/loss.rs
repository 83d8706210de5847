//! Makes one member at a time lose files. The operator replaces the member, or waits until it has healed itself.
//!
//! Invariant: a member that might not detect its loss suffers no other fault, and the other members have all committed
//! entries. Raft guarantees nothing otherwise. A self-healing member needs the operator only if its files do not prove
//! the loss.
//!
//! This requires a cluster of at least three members. The operator replaces the member 8 s later. A wiped first member
//! may briefly elect itself; only its responses to clients are checked.

use std::{io, path::Path, time::Duration};

use kvstore::pb::etcdserverpb::MemberListRequest;
use raft_node::disk::Disk;
use tokio::time::sleep;

use super::{Operator, RETRY_DELAY};
use crate::{
    client::Client,
    disk::{Disks, LOG_MOUNT, empty_disks},
    history::{InjectedFault, RECOVERY_TIMEOUT},
    journal::BOOTSTRAP_MESSAGE,
    ledger::Request,
    plan::{Fault, Part, Strike, Volume},
    replicas, system,
};

/// Time from the loss of a member's files until the operator replaces it. The member restarts several times in between.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(8);
const DATABASE_PATH: &str = "/data/member/snap/db";
const PAGE_BYTES: usize = 4096;

impl Operator {
    /// Clusters of fewer than three members cannot survive a data loss, so it is skipped for them.
    pub(super) async fn lose_data(
        &self,
        client: &mut Client,
        planned_fault: &Strike,
        duration: Duration,
    ) {
        let cluster = &self.cluster;
        if !cluster.settings.heals {
            let _exclusive_guard = self.fault_lock.write().await;
            if let Some(injected) = self
                .inject_undetectable_loss(client, planned_fault, duration)
                .await
            {
                let replacement = InjectedFault::new(Fault::Replace, injected.members);
                self.change_members(client, &replacement, RETRY_DELAY).await;
            }
            return;
        }
        let _membership_guard = self.next_machine.lock().await;
        self.wait_for_full_membership(client).await;
        let injected = if planned_fault
            .fault
            .may_be_undetectable(cluster.settings.log_disk)
        {
            let _exclusive_guard = self.fault_lock.write().await;
            let injected = self
                .inject_undetectable_loss(client, planned_fault, duration)
                .await;
            // Apply the remedy that the member suggested.
            if let Some(injected) = injected
                .as_ref()
                .filter(|injected| cluster.has_rejected_disks(injected.members[0]))
            {
                let wipe = InjectedFault::new(Fault::Wipe, injected.members.clone());
                self.restart_with_disks(&wipe, async { empty_disks() })
                    .await;
            }
            injected
        } else if cluster.machine_ids().len() >= 3 {
            let injected = self.choose_targets(planned_fault, None);
            self.restart_with_disks(&injected, async { self.corrupt_disks(&injected) })
                .await;
            Some(injected)
        } else {
            None
        };
        let Some(injected) = injected else { return };
        let healing = async {
            tokio::select! {
                () = self.wait_for_full_membership(client) => {}
                () = self.prevent_bootstrap(injected.members[0]) => {}
            }
        };
        self.record_fault(&injected, healing).await;
    }

    /// Injects a data loss once no other fault is active.
    async fn inject_undetectable_loss(
        &self,
        client: &mut Client,
        planned_fault: &Strike,
        duration: Duration,
    ) -> Option<InjectedFault> {
        let cluster = &self.cluster;
        let faults_end = cluster.journal.lock().history.faults_end();
        sleep((faults_end + RECOVERY_TIMEOUT).saturating_sub(system::now())).await;
        if cluster.machine_ids().len() < 3 {
            return None;
        }
        let injected = self.choose_targets(planned_fault, None);
        let member = injected.members[0];
        let mut copy = None;
        if injected.fault == Fault::Rollback {
            let kill = InjectedFault::new(Fault::Kill, injected.members.clone());
            self.log_fault(&kill, ", and its files are copied");
            let copy_disks = cluster.inject_fault(&kill, async { cluster.copy_disks(member) });
            copy = Some(self.record_fault(&kill, copy_disks).await);
            sleep(duration).await;
        }
        let disks = async {
            let others = cluster.machine_ids().into_iter();
            for other in others.filter(|other| *other != member) {
                wait_for_catch_up(client, other).await;
            }
            copy.unwrap_or_else(|| self.corrupt_disks(&injected))
        };
        self.restart_with_disks(&injected, disks).await;
        self.record_fault(&injected, sleep(REPLACEMENT_DELAY)).await;
        Some(injected)
    }

    /// Kills the member, and restarts it on different disks.
    pub(super) async fn restart_with_disks(
        &self,
        injected: &InjectedFault,
        disks: impl Future<Output = Disks>,
    ) {
        let cluster = &self.cluster;
        let member = injected.members[0];
        let kill = InjectedFault::new(Fault::Kill, vec![member]);
        self.log_fault(&kill, "");
        cluster.journal.lock().corrupt_members.insert(member);
        let may_exit = !cluster.settings.heals
            || injected
                .fault
                .may_be_undetectable(cluster.settings.log_disk);
        let swap_disks = async { cluster.swap_disks(member, disks.await, may_exit) };
        self.record_fault(&kill, cluster.inject_fault(&kill, swap_disks))
            .await;
        self.log_fault(injected, "");
    }

    pub(super) fn corrupt_disks(&self, injected: &InjectedFault) -> Disks {
        let Fault::Damage(part) = injected.fault else {
            return empty_disks();
        };
        let disks = self.cluster.copy_disks(injected.members[0]);
        if let Err(error) = corrupt_files(&disks, part, self.cluster.settings.log_disk) {
            let text = format!("{injected:?}: {error}");
            self.cluster
                .journal
                .record_violation("liveness: a file is missing", text);
        }
        disks
    }

    /// Kills a wiped member whenever no peer reached it during startup. If its flags list only itself, it would
    /// otherwise bootstrap a new cluster.
    async fn prevent_bootstrap(&self, member: usize) {
        let cluster = &self.cluster;
        let kill = InjectedFault::new(Fault::Kill, vec![member]);
        loop {
            if cluster
                .journal
                .subscribe_to_trigger(BOOTSTRAP_MESSAGE)
                .receive()
                .await
                == Some(member)
            {
                self.log_fault(&kill, ", because nobody has reached it");
                cluster.inject_fault(&kill, sleep(RETRY_DELAY)).await;
            }
        }
    }

    /// Waits until all members list the same voters, one per machine, and know that those voters have started.
    async fn wait_for_full_membership(&self, client: &mut Client) {
        loop {
            let machines = self.cluster.machine_ids();
            let mut lists = Vec::new();
            for machine in &machines {
                client.member = *machine;
                let response = client.call(MemberListRequest::default()).await;
                lists.push(
                    response
                        .map(|response| response.members)
                        .unwrap_or_default(),
                );
            }
            let first = &lists[0];
            let voters = (first.iter())
                .filter(|member| !member.is_learner && !member.client_urls.is_empty());
            if voters.count() == machines.len() && lists.iter().all(|list| list == first) {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Waits until a member has applied everything that is currently committed.
pub(super) async fn wait_for_catch_up(client: &mut Client, member: usize) {
    let request = MemberListRequest { linearizable: true };
    loop {
        client.member = member;
        let has_read = if client.cluster.settings.replica {
            replicas::send_request(client, Request::Read).await.is_ok()
        } else {
            client.call(request).await.is_ok()
        };
        if has_read {
            return;
        }
        if client.cluster.settings.replica {
            sleep(RETRY_DELAY).await;
        }
    }
}

pub(super) fn corrupt_files(disks: &Disks, part: Part, has_log_disk: bool) -> io::Result<()> {
    let data = &disks[Volume::Data as usize];
    let database = Path::new(DATABASE_PATH);
    let (log, dir) = if has_log_disk {
        (
            &disks[Volume::Log as usize],
            Path::new(LOG_MOUNT).join("wal"),
        )
    } else {
        (data, "/data/member/wal".into())
    };
    let mut segments = log.list(&dir)?;
    segments.retain(|name| name.ends_with(".wal"));
    match part {
        Part::Page | Part::AllPages => {
            let mut bytes = data.content(database)?;
            let zeroed_page = rand::random_range(0..bytes.len().div_ceil(PAGE_BYTES).max(1));
            let pages = bytes.chunks_mut(PAGE_BYTES).enumerate();
            let pages =
                pages.filter(|(page_id, _)| part == Part::AllPages || *page_id == zeroed_page);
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
            let last_segment = dir.join(segments.last().ok_or(io::ErrorKind::NotFound)?);
            let bytes = log.content(&last_segment)?;
            let used_len = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
            log.set_content(&last_segment, &bytes[..rand::random_range(0..=used_len)])
        }
    }
}

//! The machines of a run, and the commands that the operator runs on them. A member that exits stays down.

use std::{
    ffi::OsString,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::TryStreamExt;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{MemberListRequest, MemberRemoveRequest, SnapshotRequest, SnapshotResponse},
};
use parking_lot::Mutex;
use prost::Message;
use raft_node::disk::fault::FaultDisk;
use rand::{random, random_range};
use testkit::request::add_voter;
use tokio::time::{sleep, timeout};

use super::{SETTLE_TIME, files};
use crate::{
    channel::{Receiver, channel},
    cluster::flags,
    disk::{DiskHealth, Disks, Drive, empty_disks},
    journal::Journal,
    member::{self, Member},
    network::{Link, Network, url},
    plan::{Settings, Volume},
    restore,
    scheduler::Clock,
    system::Process,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A recovery has fewer slow disk operations than this, both in the tool and in the server.
const MAX_DISK_OPERATIONS: usize = 50;

/// The flags with which a member starts.
#[derive(Clone, Copy, PartialEq)]
pub enum Flags {
    /// Those with which it joined the cluster.
    Usual,
    /// The same, with `--force-new-cluster`.
    Forced,
    /// Those of a new cluster of all machines, which become its usual ones.
    Initial,
}

struct Machine {
    disks: Disks,
    member: Option<Arc<Member>>,
    /// If it was added to a running cluster, the machines of that cluster.
    joined: Option<Vec<usize>>,
}

pub struct Machines {
    settings: Settings,
    journal: Journal,
    network: Network,
    machines: Mutex<Vec<Machine>>,
    copy_count: AtomicUsize,
}

impl Machines {
    pub fn new(settings: Settings, journal: Journal) -> Machines {
        let network = Network::default();
        let link = Link {
            max_latency: Duration::from_micros(settings.network_us),
            ..Link::default()
        };
        let machine = |from| {
            (0..settings.members).for_each(|to| network.set_link(from, to, link));
            Machine {
                disks: empty_disks(),
                member: None,
                joined: None,
            }
        };
        Machines {
            machines: Mutex::new((0..settings.members).map(machine).collect()),
            settings,
            journal,
            network,
            copy_count: AtomicUsize::new(0),
        }
    }

    pub fn count(&self) -> usize {
        self.settings.members
    }

    pub fn is_running(&self, id: usize) -> bool {
        self.machines.lock()[id].member.is_some()
    }

    /// Copies the disks at one instant.
    pub fn copy(&self, id: usize) -> Disks {
        files::copy(&self.machines.lock()[id].disks)
    }

    pub fn replace_disks(&self, id: usize, disks: Disks) {
        self.journal.record_event(format!("n{id} gets other disks"));
        self.machines.lock()[id].disks = disks;
    }

    fn drive(&self, id: usize, is_full: bool) -> Arc<Drive> {
        let drive = Drive::new(self.machines.lock()[id].disks.clone());
        let health = DiskHealth {
            delay: Duration::from_micros(self.settings.disk_us),
            is_full,
            reports_full: is_full,
            ..DiskHealth::default()
        };
        drive.set_health([health; 2]);
        Arc::new(drive)
    }

    /// Sends the log of a process to the journal. Its terms and entries are not part of one history.
    fn register(&self, id: usize, process: Process) {
        let mut journal = self.journal.lock();
        journal.members.insert(process, id);
        journal.outsiders.insert(process);
    }

    pub fn start(self: &Arc<Self>, id: usize, kind: Flags) {
        self.start_on(id, kind, self.drive(id, false));
    }

    fn start_on(self: &Arc<Self>, id: usize, kind: Flags, drive: Arc<Drive>) {
        let machine = &mut self.machines.lock()[id];
        machine.joined.take_if(|_| kind == Flags::Initial);
        let mut flags = member::flags(&format!("n{id}"), id);
        let all = Vec::from_iter(0..self.count());
        let cluster = flags::initial_cluster(machine.joined.as_ref().unwrap_or(&all));
        flags.push(format!("--initial-cluster={cluster}"));
        let optional = [
            (machine.joined.is_some(), "--initial-cluster-state=existing"),
            (kind == Flags::Forced, "--force-new-cluster"),
        ];
        let optional = optional.map(|(is_set, flag)| if is_set { flag } else { "" });
        let event = format!("n{id} starts {}", optional.join(" "));
        self.journal.record_event(event);
        flags.extend(
            optional
                .into_iter()
                .filter(|flag| !flag.is_empty())
                .map(String::from),
        );
        let flags = flags::with_common_flags(&self.settings, flags);
        let (member, mut exits) =
            Member::start(id, flags, Clock::default(), drive, self.network.clone());
        self.register(id, member.process);
        let member = machine.member.insert(Arc::new(member)).clone();
        let machines = self.clone();
        tokio::spawn(async move {
            if let Some(Some(exit)) = member.exited.run_until_cancelled(exits.receive()).await
                && !member.exited.is_cancelled()
            {
                machines.journal.record_event(format!("n{id} {exit}"));
                machines.kill(id);
            }
        });
    }

    /// Starts a member, whose first attempts may end with a crash at any disk operation, or find the disks full.
    pub async fn start_with_interruptions(self: &Arc<Self>, id: usize) {
        for _ in 0..random_range(0..3) {
            self.start_on(id, Flags::Usual, self.drive(id, random_range(0..4) == 0));
            self.wait_for_disk_operations().await;
            self.kill(id);
        }
        self.start(id, Flags::Usual);
    }

    async fn wait_for_disk_operations(&self) {
        let wait = async {
            for _ in 0..random_range(1..MAX_DISK_OPERATIONS) {
                self.journal.subscribe_to_trigger("disk: ").receive().await;
            }
        };
        let _ = timeout(SETTLE_TIME / 2, wait).await;
    }

    /// Kills the member, if it is running, and sometimes cuts the power.
    pub fn kill(&self, id: usize) {
        let machine = &mut self.machines.lock()[id];
        if let Some(member) = machine.member.take() {
            member.process.kill();
            member.exited.cancel();
        }
        let (event, surviving): (_, fn(&FaultDisk) -> FaultDisk) = if random() {
            ("is killed", FaultDisk::kill)
        } else {
            ("loses power", FaultDisk::crash)
        };
        machine.disks = machine.disks.each_ref().map(surviving);
        self.network.leave(id);
        self.journal.record_event(format!("n{id} {event}"));
    }

    fn start_recover(
        &self,
        id: usize,
        copies: &[Disks],
        is_full: bool,
    ) -> (Process, Receiver<bool>) {
        let target = self.machines.lock()[id].disks[Volume::Data as usize].clone();
        let mut args = Vec::from(["etcdutl", "recover", "--data-dir=/data"].map(String::from));
        args.extend(flags::wal_dir_flag(&self.settings));
        for copy in copies {
            let root = format!("/copy{}", self.copy_count.fetch_add(1, Relaxed));
            args.push(files::copy_member(copy, &target, &root));
        }
        self.journal
            .record_event(format!("n{id} runs {}", args.join(" ")));
        let args = Vec::from_iter(args.into_iter().map(OsString::from));
        let (status_tx, status_rx) = channel();
        let tool = Process::start(Clock::default(), self.drive(id, is_full), move || {
            status_tx.send(node_bin::tools::run(&args) == Some(ExitCode::SUCCESS));
        });
        self.register(id, tool);
        (tool, status_rx)
    }

    /// Runs `etcdutl recover`, and returns whether it has succeeded.
    pub async fn recover(&self, id: usize, copies: &[Disks]) -> bool {
        let (tool, mut status) = self.start_recover(id, copies, false);
        let is_staged = timeout(SETTLE_TIME, status.receive()).await == Ok(Some(true));
        tool.kill();
        self.kill(id);
        let counter = if is_staged { "staged" } else { "refused" };
        self.journal.lock().count(&format!("{counter} recoveries"));
        is_staged
    }

    /// Runs `etcdutl recover` on a disk that may be full, until a crash at any disk operation.
    pub async fn recover_in_vain(&self, id: usize, copies: &[Disks]) {
        let (tool, mut status) = self.start_recover(id, copies, random_range(0..4) == 0);
        tokio::select! {
            _ = status.receive() => {}
            () = self.wait_for_disk_operations() => {}
        }
        tool.kill();
        self.kill(id);
    }

    /// Replaces the member's data with `etcdutl snapshot restore`.
    pub async fn restore(&self, id: usize, file: &[u8]) -> Result<(), String> {
        let flags = flags::restore_flags(&self.settings, id, &Vec::from_iter(0..self.count()));
        self.replace_disks(id, restore::restore(file, &flags).await?);
        Ok(())
    }

    fn ready_member(&self, id: usize) -> Option<Arc<Member>> {
        let member = self.machines.lock()[id].member.clone();
        member.filter(|member| member.is_ready())
    }

    /// Sends a request once.
    pub async fn call<M: Method>(&self, id: usize, request: M) -> Option<M::Response> {
        let mut responses = self.ready_member(id)?.call(|connection, _| async move {
            let client = connection.lock().clone();
            let response: M::Response = client.call(M::PATH, request).await.ok()?;
            Some(response.encode_to_vec())
        });
        let encoded = timeout(REQUEST_TIMEOUT, responses.receive())
            .await
            .ok()???;
        M::Response::decode(&encoded[..]).ok()
    }

    pub async fn snapshot(&self, id: usize) -> Option<Vec<u8>> {
        let mut responses = self.ready_member(id)?.call(|connection, _| async move {
            let client = connection.lock().clone();
            let chunks = client.stream(SnapshotRequest::PATH, SnapshotRequest {});
            let chunks = chunks.map_ok(|chunk: SnapshotResponse| chunk.blob);
            Some(chunks.try_collect::<Vec<_>>().await.ok()?.concat())
        });
        timeout(SETTLE_TIME, responses.receive()).await.ok()??
    }

    /// Sends requests to `helper` until `next_request` accepts the ID that it lists for machine `id`. Returns the machines
    /// that it lists then.
    async fn change_members<M: Method>(
        &self,
        helper: usize,
        id: usize,
        next_request: impl Fn(Option<u64>) -> Option<M>,
    ) -> Option<Vec<usize>> {
        let change = async {
            loop {
                let request = MemberListRequest::default();
                if let Some(list) = self.call(helper, request).await {
                    let find =
                        |id| (list.members.iter()).find(|member| member.peer_urls == [url(id)]);
                    let Some(request) = next_request(find(id).map(|member| member.id)) else {
                        return (0..self.count()).filter(|id| find(*id).is_some()).collect();
                    };
                    self.call(helper, request).await;
                }
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(2 * SETTLE_TIME, change).await.ok()
    }

    pub async fn remove_member(&self, helper: usize, id: usize) -> Option<()> {
        let request = |listed: Option<u64>| listed.map(|id| MemberRemoveRequest { id });
        self.change_members(helper, id, request).await.map(drop)
    }

    /// Adds a machine to the cluster, and prepares its first start.
    pub async fn add_member(&self, helper: usize, id: usize) -> Option<()> {
        let request = |listed: Option<u64>| listed.is_none().then(|| add_voter(url(id)));
        let cluster = self.change_members(helper, id, request).await?;
        self.replace_disks(id, empty_disks());
        self.machines.lock()[id].joined = Some(cluster);
        Some(())
    }
}

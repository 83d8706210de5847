//! Injects a fault into the first of three members, and heals it. Works only inside the [`crate::sandbox`].

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use testkit::request;
use xtask::ports::free_port;

use crate::{
    client::{Client, block_on},
    cluster::{Cluster, Member},
    process::{Process, eventually},
    relay::{Cut, Relays},
    sandbox::Volume,
    steps::{CHANGE_TIMEOUT, move_leader, rejoin},
    workspace,
};

/// Index of the faulty member.
pub const FAULTY: usize = 0;
/// Index of a healthy follower.
pub const HEALTHY: usize = 1;
/// Size of the volume that is filled up. It is large enough for the ballast in the WAL, the database and a snapshot.
const VOLUME_SIZE: &str = "512m";
/// Megabytes written after the disk is full: more than the 64 MB that the WAL preallocates.
const BALLAST_MB: usize = 80;
/// Timeout of each ballast put. The put is lost if the leader exits.
const BALLAST_TIMEOUT: Duration = Duration::from_secs(2);
/// Sync latency of a slow disk: long enough to delay two heartbeats, but not to trigger an election.
const SLOW_SYNC_DELAY: &str = "250ms";
/// Sync latency of a hung disk.
const HUNG_SYNC_DELAY: &str = "3600s";
/// Timeout for each step of a fault, and for the recovery.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Another file takes all free space, and puts use up the space that the member has preallocated.
    Full,
    /// Each sync takes [`SLOW_SYNC_DELAY`].
    Slow,
    /// No sync returns.
    Hang,
    /// Syncs block for a few seconds, several times. This fault has only one row; see [`super::stalls`].
    Stall,
    /// The process is suspended, as in a paused virtual machine.
    Pause,
    /// The member is partitioned from its peers. Clients can still reach all members.
    Cut,
    /// The member restarts with an empty data directory. Its flags list only itself, because it bootstrapped the
    /// cluster.
    Wipe,
}

/// The role of the faulty member when the fault is injected.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    Leader,
    Follower,
}

/// A cluster that is subjected to one fault. Call `inject_fault`, `heal` and `recover` in that order.
pub struct FaultyCluster {
    /// Dropped first: a killed member does not exit while the tracer is blocking one of its syncs.
    tracer: Option<Process>,
    cluster: Cluster,
    fault: Fault,
    leader: usize,
    /// The ports on which the members listen for peers.
    peer_ports: Vec<u16>,
    relays: Relays,
    volume: Option<Volume>,
    /// The file in which the tracer lists the syncs that it has delayed.
    trace_file: PathBuf,
}

impl Fault {
    /// The faults that are tested with every combination of member role and load.
    pub const ALL: [Fault; 6] = [
        Fault::Full,
        Fault::Slow,
        Fault::Hang,
        Fault::Pause,
        Fault::Cut,
        Fault::Wipe,
    ];

    /// Returns an error that names the missing tool if this system cannot inject the fault.
    pub fn check_supported(self) -> Result<()> {
        if !matches!(self, Fault::Slow | Fault::Hang | Fault::Stall) {
            return Ok(());
        }
        let result = workspace::output_of(&mut workspace::command("strace -e trace=none true"));
        result.map(drop).context("this fault needs `strace`")
    }
}

impl FaultyCluster {
    /// Starts three healthy members. Their logs replace those in `log_dir`.
    pub fn start(binary: &Path, fault: Fault, role: Role, log_dir: &Path) -> Result<FaultyCluster> {
        let mut cluster = Cluster::new(&[binary; 3], &[])?;
        let mut relays = Relays::default();
        let mut peer_ports = Vec::new();
        let mut volume = None;
        let url = |port| format!("http://127.0.0.1:{port}");
        for member in &mut cluster.members {
            member.log_path = log_dir.join(format!("{}.log", member.name));
            workspace::write(&member.log_path, "")?;
            let peer_port = free_port()?;
            member.peer_url = url(peer_port);
            peer_ports.push(peer_port);
            if fault == Fault::Cut {
                let relay_port = free_port()?;
                relays.add(relay_port, peer_port)?;
                member.peer_url = url(relay_port);
                member.extra_flags = vec![format!("--listen-peer-urls={}", url(peer_port))];
            }
        }
        if fault == Fault::Full {
            let name = format!("volume-{}", peer_ports[FAULTY]);
            let volume = volume.insert(Volume::mount(&name, VOLUME_SIZE)?);
            cluster.members[FAULTY].data_dir = volume.path.join("data");
        }
        match fault {
            Fault::Wipe => grow_cluster(&mut cluster)?,
            _ => cluster.start_all()?,
        }
        let leader = match role {
            Role::Leader => FAULTY,
            Role::Follower => HEALTHY + 1,
        };
        move_leader(&mut cluster, leader)?;
        Ok(FaultyCluster {
            cluster,
            fault,
            leader,
            peer_ports,
            relays,
            volume,
            tracer: None,
            trace_file: log_dir.join("syncs.log"),
        })
    }

    /// Client URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.cluster.endpoints()
    }

    /// Injects the fault, and returns once it is in effect.
    pub fn inject_fault(&mut self) -> Result<()> {
        if self.cluster.leader()? != self.leader {
            bail!("the leader changed before the fault");
        }
        match self.fault {
            Fault::Full => {
                fill_disk(&self.filler_path()?)?;
                put_ballast(&self.cluster.members[HEALTHY].client_url)
            }
            Fault::Slow => self.delay_syncs(SLOW_SYNC_DELAY),
            Fault::Hang | Fault::Stall => self.delay_syncs(HUNG_SYNC_DELAY),
            Fault::Pause => self.faulty_member().process()?.signal("STOP"),
            Fault::Cut => {
                let healthy_members = self.cluster.members[HEALTHY..].iter();
                let processes = healthy_members.map(|member| Ok(member.process()?.child.id()));
                self.relays.cut(Cut {
                    ports: self.peer_ports[HEALTHY..].to_vec(),
                    processes: processes.collect::<Result<_>>()?,
                });
                Ok(())
            }
            Fault::Wipe => {
                self.faulty_member().kill();
                // Replacing a disk takes longer than electing a leader.
                self.cluster.leader()?;
                let dir = &self.faulty_member().data_dir;
                workspace::remove_dir(dir)?;
                self.cluster.start(FAULTY)
            }
        }
    }

    /// Restarts the faulty member if it has exited, as systemd would. Returns whether it had exited.
    pub fn restart_if_exited(&mut self) -> Result<bool> {
        let has_exited = !self.faulty_member().is_running();
        if has_exited {
            self.cluster.start(FAULTY)?;
        }
        Ok(has_exited)
    }

    /// Heals the fault. A wiped member is removed from the cluster and added again.
    pub fn heal(&mut self) -> Result<()> {
        match self.fault {
            Fault::Full => fs::remove_file(self.filler_path()?).context("cannot free the disk"),
            Fault::Slow | Fault::Hang | Fault::Stall => {
                // The kernel resumes a process when its tracer is killed.
                self.tracer = None;
                ensure!(
                    workspace::read(&self.trace_file)?.contains("sync("),
                    "the member made no sync, so it had no fault"
                );
                Ok(())
            }
            Fault::Pause => self.faulty_member().process()?.signal("CONT"),
            Fault::Cut => {
                self.relays.heal();
                Ok(())
            }
            Fault::Wipe => {
                self.faulty_member().kill();
                self.faulty_member().extra_flags.clear();
                rejoin(&mut self.cluster, FAULTY, false)
            }
        }
    }

    /// Waits until all members are healthy, and returns how long that took. Only the faulty one may need a restart.
    pub fn recover(&mut self) -> Result<Duration> {
        let started = Instant::now();
        let result = eventually(STEP_TIMEOUT, || {
            self.restart_if_exited()?;
            let mut members = self.cluster.members.iter_mut();
            members.try_for_each(|member| {
                // The error would repeat the log.
                let health_check = member.wait_healthy(Duration::ZERO);
                health_check
                    .ok()
                    .with_context(|| format!("{} is not healthy after the fault", member.name))
            })
        });
        result.map(|()| started.elapsed())
    }

    fn faulty_member(&mut self) -> &mut Member {
        &mut self.cluster.members[FAULTY]
    }

    fn filler_path(&self) -> Result<PathBuf> {
        let volume = self.volume.as_ref().context("the member has no volume")?;
        Ok(volume.path.join("filler"))
    }

    fn delay_syncs(&mut self, delay: &str) -> Result<()> {
        let pid = self.faulty_member().process()?.child.id();
        self.tracer = Some(delay_syncs(pid, delay, None, &self.trace_file)?);
        Ok(())
    }
}

/// Delays a process's syncs, either all of them or those of one file, until the returned tracer is dropped. The tracer
/// logs them to `trace_file`.
pub fn delay_syncs(
    pid: u32,
    delay: &str,
    file: Option<&Path>,
    trace_file: &Path,
) -> Result<Process> {
    let mut strace = workspace::command(&format!(
        "strace -f -qq -p {pid} -e signal=none -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter={delay} -o"
    ));
    strace.arg(trace_file).stdin(Stdio::null());
    if let Some(file) = file {
        strace.arg("-P").arg(file);
    }
    let tracer = Process::start(&mut strace)?;
    eventually(STEP_TIMEOUT, || {
        let threads = fs::read_dir(format!("/proc/{pid}/task"));
        let threads = threads.context("the member has ended")?;
        for thread in threads.flatten() {
            if workspace::read(&thread.path().join("status"))?.contains("TracerPid:\t0\n") {
                bail!("strace has not attached to the member");
            }
        }
        Ok(())
    })?;
    Ok(tracer)
}

/// Starts the first member alone and adds the others one by one, as kubeadm does.
fn grow_cluster(cluster: &mut Cluster) -> Result<()> {
    let first_client = Client::lazy(&cluster.members[0].client_url)?;
    let mut initial_cluster = Vec::new();
    for index in 0..cluster.members.len() {
        let member = &mut cluster.members[index];
        initial_cluster.push(format!("{}={}", member.name, member.peer_url));
        member.extra_flags = vec![format!("--initial-cluster={}", initial_cluster.join(","))];
        if index > 0 {
            member
                .extra_flags
                .push("--initial-cluster-state=existing".into());
            let request = request::add_voter(&member.peer_url);
            eventually(CHANGE_TIMEOUT, || {
                Ok(block_on(first_client.call(request.clone()))?)
            })?;
        }
        cluster.start(index)?;
        cluster.wait_healthy()?;
    }
    Ok(())
}

/// Writes a file until its disk is full.
fn fill_disk(path: &Path) -> Result<()> {
    let error_context = || format!("cannot write {}", path.display());
    let mut file = File::create(path).with_context(error_context)?;
    let zeros = vec![0; 1 << 20];
    loop {
        match file.write_all(&zeros) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(()),
            Err(error) => return Err(error).with_context(error_context),
        }
    }
}

fn put_ballast(endpoint: &str) -> Result<()> {
    let client = Client::with_timeout(endpoint, BALLAST_TIMEOUT)?;
    let value = vec![b'x'; 1_000_000];
    (0..BALLAST_MB).try_for_each(|_| {
        eventually(STEP_TIMEOUT, || {
            block_on(client.put("ballast", &value)).map(drop)
        })
    })
}

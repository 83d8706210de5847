//! Makes a fault at the first of three members, and heals it. It works only inside the [`crate::sandbox`].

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
    steps::{CHANGE_DEADLINE, move_leader, rejoin},
    workspace,
};

/// Position of the member with the fault.
pub const FAULTY: usize = 0;
/// Position of a follower without a fault.
pub const WELL: usize = 1;
/// Size of the disk that gets full. It has room for the ballast in the log, the database and a snapshot.
const VOLUME_SIZE: &str = "512m";
/// Megabytes that are put after the disk is full: more than the 64 that a log has reserved.
const BALLAST_MB: usize = 80;
/// Timeout of one put of the ballast. A leader that ends loses the put.
const BALLAST_TIMEOUT: Duration = Duration::from_secs(2);
/// Time of a sync on a slow disk: two heartbeats are late, but no election is due.
const SLOW_SYNC: &str = "250ms";
/// Time of a sync on a hanging disk.
const HANGING_SYNC: &str = "3600s";
/// Longest time for a step of a fault, and for the recovery.
const DEADLINE: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Another file takes all free space, and puts use up what the member has reserved.
    Full,
    /// Each sync takes [`SLOW_SYNC`].
    Slow,
    /// No sync returns.
    Hang,
    /// No sync returns for a few seconds, several times. It has only one row; see [`super::stalls`].
    Stall,
    /// The process stands still, as in a paused machine.
    Pause,
    /// The member and its peers do not reach each other. Clients reach all members.
    Cut,
    /// The member comes back with an empty directory. Its flags name only itself, because the cluster grew from it.
    Wipe,
}

/// The role of the faulty member when the fault begins.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    Leader,
    Follower,
}

/// A cluster for one fault. Call `make_fault`, `heal` and `recover` in this order.
pub struct FaultyCluster {
    /// It is dropped first: a killed member does not end while a tracer holds one of its syncs.
    tracer: Option<Process>,
    cluster: Cluster,
    fault: Fault,
    leader: usize,
    /// The ports at which the members listen for peers.
    peer_ports: Vec<u16>,
    relays: Relays,
    volume: Option<Volume>,
    /// The file in which the tracer lists the syncs that it has delayed.
    trace: PathBuf,
}

impl Fault {
    /// The faults that have a row for each role and load.
    pub const ALL: [Fault; 6] = [
        Fault::Full,
        Fault::Slow,
        Fault::Hang,
        Fault::Pause,
        Fault::Cut,
        Fault::Wipe,
    ];

    /// Says what is missing, if this system cannot make the fault.
    pub fn check(self) -> Result<()> {
        if !matches!(self, Fault::Slow | Fault::Hang | Fault::Stall) {
            return Ok(());
        }
        let tried = workspace::output_of(&mut workspace::command("strace -e trace=none true"));
        tried.map(drop).context("this fault needs `strace`")
    }
}

impl FaultyCluster {
    /// Starts three healthy members. Their logs replace those in the folder `logs`.
    pub fn start(program: &Path, fault: Fault, role: Role, logs: &Path) -> Result<FaultyCluster> {
        let mut cluster = Cluster::new(&[program; 3], &[])?;
        let mut relays = Relays::default();
        let mut peer_ports = Vec::new();
        let mut volume = None;
        let url = |port| format!("http://127.0.0.1:{port}");
        for member in &mut cluster.members {
            member.log = logs.join(format!("{}.log", member.name));
            workspace::write(&member.log, "")?;
            let peer_port = free_port()?;
            member.peer_url = url(peer_port);
            peer_ports.push(peer_port);
            if fault == Fault::Cut {
                let through = free_port()?;
                relays.add(through, peer_port)?;
                member.peer_url = url(through);
                member.extra = vec![format!("--listen-peer-urls={}", url(peer_port))];
            }
        }
        if fault == Fault::Full {
            let name = format!("volume-{}", peer_ports[FAULTY]);
            let volume = volume.insert(Volume::mount(&name, VOLUME_SIZE)?);
            cluster.members[FAULTY].data_dir = volume.path.join("data");
        }
        match fault {
            Fault::Wipe => grow(&mut cluster)?,
            _ => cluster.start_all()?,
        }
        let leader = match role {
            Role::Leader => FAULTY,
            Role::Follower => WELL + 1,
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
            trace: logs.join("syncs.log"),
        })
    }

    /// Client URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.cluster.endpoints()
    }

    /// Returns when the fault is in effect.
    pub fn make_fault(&mut self) -> Result<()> {
        if self.cluster.leader()? != self.leader {
            bail!("the leader changed before the fault");
        }
        match self.fault {
            Fault::Full => {
                fill(&self.filler()?)?;
                put_ballast(&self.cluster.members[WELL].client_url)
            }
            Fault::Slow => self.delay_syncs(SLOW_SYNC),
            Fault::Hang | Fault::Stall => self.delay_syncs(HANGING_SYNC),
            Fault::Pause => self.faulty().process()?.signal("STOP"),
            Fault::Cut => {
                let well = self.cluster.members[WELL..].iter();
                let processes = well.map(|member| Ok(member.process()?.child.id()));
                self.relays.cut(Cut {
                    ports: self.peer_ports[WELL..].to_vec(),
                    processes: processes.collect::<Result<_>>()?,
                });
                Ok(())
            }
            Fault::Wipe => {
                self.faulty().kill();
                // It takes longer to replace a disk than to elect a leader.
                self.cluster.leader()?;
                let dir = &self.faulty().data_dir;
                workspace::remove_dir(dir)?;
                self.cluster.start(FAULTY)
            }
        }
    }

    /// Starts the faulty member again if it has ended, as systemd does. Returns whether it had.
    pub fn restart_if_ended(&mut self) -> Result<bool> {
        let has_ended = !self.faulty().is_running();
        if has_ended {
            self.cluster.start(FAULTY)?;
        }
        Ok(has_ended)
    }

    /// Ends the fault. A wiped member is removed and added again.
    pub fn heal(&mut self) -> Result<()> {
        match self.fault {
            Fault::Full => fs::remove_file(self.filler()?).context("cannot free the disk"),
            Fault::Slow | Fault::Hang | Fault::Stall => {
                // The kernel lets a process go on when its tracer is killed.
                self.tracer = None;
                ensure!(
                    workspace::read(&self.trace)?.contains("sync("),
                    "the member made no sync, so it had no fault"
                );
                Ok(())
            }
            Fault::Pause => self.faulty().process()?.signal("CONT"),
            Fault::Cut => {
                self.relays.heal();
                Ok(())
            }
            Fault::Wipe => {
                self.faulty().kill();
                self.faulty().extra.clear();
                rejoin(&mut self.cluster, FAULTY, false)
            }
        }
    }

    /// Waits until all members are healthy, and returns how long that took. Only the faulty one may need a restart.
    pub fn recover(&mut self) -> Result<Duration> {
        let begun = Instant::now();
        let recovered = eventually(DEADLINE, || {
            self.restart_if_ended()?;
            let mut members = self.cluster.members.iter_mut();
            members.try_for_each(|member| {
                // The error would repeat the log.
                let healthy = member.wait_healthy(Duration::ZERO);
                healthy
                    .ok()
                    .with_context(|| format!("{} is not healthy after the fault", member.name))
            })
        });
        recovered.map(|()| begun.elapsed())
    }

    fn faulty(&mut self) -> &mut Member {
        &mut self.cluster.members[FAULTY]
    }

    fn filler(&self) -> Result<PathBuf> {
        let volume = self.volume.as_ref().context("the member has no volume")?;
        Ok(volume.path.join("filler"))
    }

    fn delay_syncs(&mut self, delay: &str) -> Result<()> {
        let id = self.faulty().process()?.child.id();
        self.tracer = Some(delay_syncs(id, delay, None, &self.trace)?);
        Ok(())
    }
}

/// Delays the syncs of a process until the returned tracer is dropped: all of them, or those of one file. The tracer
/// lists them in the file `trace`.
pub fn delay_syncs(id: u32, delay: &str, file: Option<&Path>, trace: &Path) -> Result<Process> {
    let mut strace = workspace::command(&format!(
        "strace -f -qq -p {id} -e signal=none -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter={delay} -o"
    ));
    strace.arg(trace).stdin(Stdio::null());
    if let Some(file) = file {
        strace.arg("-P").arg(file);
    }
    let tracer = Process::start(&mut strace)?;
    eventually(DEADLINE, || {
        let threads = fs::read_dir(format!("/proc/{id}/task"));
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
fn grow(cluster: &mut Cluster) -> Result<()> {
    let first = Client::lazy(&cluster.members[0].client_url)?;
    let mut listed = Vec::new();
    for at in 0..cluster.members.len() {
        let member = &mut cluster.members[at];
        listed.push(format!("{}={}", member.name, member.peer_url));
        member.extra = vec![format!("--initial-cluster={}", listed.join(","))];
        if at > 0 {
            member.extra.push("--initial-cluster-state=existing".into());
            let request = request::add_voter(&member.peer_url);
            eventually(CHANGE_DEADLINE, || {
                Ok(block_on(first.call(request.clone()))?)
            })?;
        }
        cluster.start(at)?;
        cluster.wait_healthy()?;
    }
    Ok(())
}

/// Writes a file until its disk is full.
fn fill(path: &Path) -> Result<()> {
    let failed = || format!("cannot write {}", path.display());
    let mut file = File::create(path).with_context(failed)?;
    let zeros = vec![0; 1 << 20];
    loop {
        match file.write_all(&zeros) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(()),
            Err(error) => return Err(error).with_context(failed),
        }
    }
}

fn put_ballast(endpoint: &str) -> Result<()> {
    let client = Client::with_timeout(endpoint, BALLAST_TIMEOUT)?;
    let value = vec![b'x'; 1_000_000];
    (0..BALLAST_MB).try_for_each(|_| {
        eventually(DEADLINE, || {
            block_on(client.put("ballast", &value)).map(drop)
        })
    })
}

//! Faults to inject into a member, and the check that it recovers. Files that are intact but stale or modified need an
//! operator.

use std::{
    fs, io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail};
use kvstore::pb::etcdserverpb::{AlarmRequest, MemberListRequest, alarm_request::AlarmAction};

use crate::{
    client::{Client, block_on, clients},
    cluster::Cluster,
    interop::corruption::corrupt_value,
    process::eventually,
    steps::{member_id, move_leader},
    workspace,
};

/// Timeout for a member to be a voter with equal data again.
const HEAL_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_SIZE: u64 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Wipe,
    ZeroPage,
    CutLog,
    DeleteDatabase,
    OldCopy,
    ValueAtFollower,
    ValueAtLeader,
}

impl Fault {
    /// Kills the member, corrupts its files, restarts it with the same flags, and waits until it has recovered.
    pub(super) fn inject(self, cluster: &mut Cluster, index: usize) -> Result<()> {
        self.inject_and_recover(cluster, index)
            .with_context(|| format!("{self:?} at n{index}"))
    }

    fn inject_and_recover(self, cluster: &mut Cluster, index: usize) -> Result<()> {
        let clients = clients(&cluster.endpoints())?;
        let peer_index = (index + 1) % 3;
        let dir = cluster.members[index].data_dir.clone();
        let url = cluster.members[index].peer_url.clone();
        let database = dir.join("member/snap/db");
        let copy = dir.with_extension("copy");
        let old_id = eventually(HEAL_TIMEOUT, || member_id(&clients[peer_index], &url))?;
        let mut revision = 0;
        match self {
            // Only the leader that received the member's acknowledgements can detect a stale copy.
            Fault::OldCopy => {
                move_leader(cluster, peer_index)?;
                cluster.members[index].terminate()?;
                workspace::run(workspace::command("cp -r").arg(&dir).arg(&copy))?;
                cluster.start_all()?;
                eventually(HEAL_TIMEOUT, || {
                    block_on(clients[index].put("key", "newer"))
                })?;
            }
            // Before its first snapshot, a member builds the database from its log.
            Fault::DeleteDatabase => {
                eventually(HEAL_TIMEOUT, || {
                    Ok(last_file(&dir.join("member/snap"), "snap")?)
                })?;
            }
            Fault::ValueAtFollower | Fault::ValueAtLeader => {
                revision = block_on(clients[index].put("key", "value"))?;
                cluster.members[index].terminate()?;
            }
            _ => {}
        }
        cluster.members[index].kill();
        match self {
            Fault::Kill => Ok(()),
            Fault::Wipe => fs::remove_dir_all(&dir),
            Fault::ZeroPage => zero_bucket_lists(&database),
            Fault::CutLog => {
                last_file(&dir.join("member/wal"), "wal").and_then(|file| open(&file)?.set_len(20))
            }
            Fault::DeleteDatabase => fs::remove_file(&database),
            Fault::OldCopy => fs::remove_dir_all(&dir).and_then(|()| fs::rename(&copy, &dir)),
            Fault::ValueAtFollower | Fault::ValueAtLeader => {
                corrupt_value(&database, revision).map_err(io::Error::other)
            }
        }
        .context("cannot damage it")?;
        // Only a hash comparison detects a changed value.
        let check_flag = match self {
            Fault::ValueAtFollower => Some("--feature-gates=InitialCorruptCheck=true"),
            Fault::ValueAtLeader => Some("--corrupt-check-time=3s"),
            _ => None,
        };
        let flags = cluster.members[index].extra_flags.clone();
        cluster.members[index]
            .extra_flags
            .extend(check_flag.map(String::from));
        cluster.start(index)?;
        cluster.members[index].extra_flags = flags;
        if self == Fault::ValueAtLeader {
            cluster.wait_healthy()?;
            move_leader(cluster, index)?;
        }
        if revision > 0 || self == Fault::OldCopy {
            self.repair_as_operator(cluster, &clients[peer_index], index)?;
        }
        let started = Instant::now();
        let removed_id = old_id.filter(|_| self != Fault::Kill);
        eventually(HEAL_TIMEOUT, || {
            check_recovered(&clients, peer_index, removed_id)
        })
        .map_err(|error| anyhow!("{error:#}\n{}", cluster.members[index].log_tail()))?;
        cluster.wait_healthy()?;
        println!(
            "{self:?} at n{index}: three voters with equal data after {:.0?}",
            started.elapsed()
        );
        Ok(())
    }

    /// Waits until the member exits or an alarm is raised, and checks that its files are still in place. Then repairs
    /// it as an operator would.
    fn repair_as_operator(
        self,
        cluster: &mut Cluster,
        peer_client: &Client,
        index: usize,
    ) -> Result<()> {
        let alarms = || anyhow::Ok(block_on(peer_client.call(AlarmRequest::default()))?.alarms);
        let member = &mut cluster.members[index];
        let symptom = eventually(HEAL_TIMEOUT, || {
            if !member.is_running() {
                Ok("ends")
            } else if !alarms()?.is_empty() {
                Ok("raises the alarm")
            } else {
                bail!("it runs without an alarm\n{}", member.log_tail())
            }
        })?;
        if member.data_dir.join("member.healing").exists()
            || !member.data_dir.join("member/snap/db").exists()
        {
            bail!("it has put a whole directory aside");
        }
        println!("{self:?} at n{index}: {symptom}; a person empties its directory");
        member.kill();
        workspace::remove_dir(&member.data_dir)?;
        eventually(HEAL_TIMEOUT, || {
            alarms()?.into_iter().try_for_each(|alarm| {
                let request = AlarmRequest {
                    action: AlarmAction::Deactivate as i32,
                    member_id: alarm.member_id,
                    alarm: alarm.alarm,
                };
                Ok(block_on(peer_client.call(request)).map(drop)?)
            })
        })?;
        cluster.start(index)
    }
}

/// Checks that there are three voters with equal hashes, and that none has the ID `removed_id`.
fn check_recovered(clients: &[Client], peer_index: usize, removed_id: Option<u64>) -> Result<()> {
    let members =
        block_on(clients[peer_index].call(MemberListRequest { linearizable: true }))?.members;
    if members.len() != 3
        || members
            .iter()
            .any(|member| member.is_learner || Some(member.id) == removed_id)
    {
        bail!("the members are {members:?}");
    }
    let revisions = clients.iter().map(|client| block_on(client.revision()));
    let revision = revisions
        .collect::<Result<Vec<_>>>()?
        .into_iter()
        .min()
        .unwrap_or(0);
    let hashes = clients
        .iter()
        .map(|client| block_on(client.hash_kv(revision)));
    match &hashes.collect::<Result<Vec<_>>>()?[..] {
        [a, b, c] if a == b && b == c => Ok(()),
        hashes => bail!("the hashes at revision {revision} are {hashes:?}"),
    }
}

fn open(file: &Path) -> io::Result<fs::File> {
    fs::OpenOptions::new().read(true).write(true).open(file)
}

fn last_file(dir: &Path, extension: &str) -> io::Result<PathBuf> {
    let files = fs::read_dir(dir)?.flatten().map(|entry| entry.path());
    let last = files
        .filter(|file| file.extension() == Some(extension.as_ref()))
        .max();
    last.ok_or_else(|| io::Error::other(format!("{} has no .{extension} file", dir.display())))
}

/// Zeroes the root page that each meta page points to. A randomly chosen page might be free.
fn zero_bucket_lists(database: &Path) -> io::Result<()> {
    /// Offset of the root page's ID in a meta page.
    const ROOT_OFFSET: u64 = 32;
    let file = open(database)?;
    let mut root = [0; 8];
    for meta in 0..2 {
        file.read_exact_at(&mut root, meta * PAGE_SIZE + ROOT_OFFSET)?;
        file.write_all_at(
            &[0; PAGE_SIZE as usize],
            u64::from_le_bytes(root) * PAGE_SIZE,
        )?;
    }
    Ok(())
}

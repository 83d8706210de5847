//! What happens to a member, and the check that it comes back. Whole files that are old or changed need a person.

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
    interop::corruption::write_another_value,
    process::eventually,
    steps::{member_id, move_leader},
    workspace,
};

/// Longest time until a member is a voter with equal data again.
const HEALED_DEADLINE: Duration = Duration::from_secs(30);
const PAGE: u64 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    Kill,
    Wipe,
    ZeroPage,
    CutLog,
    DeleteDatabase,
    OldCopy,
    ValueAtFollower,
    ValueAtLeader,
}

impl Damage {
    /// Ends the member, damages its files, starts it with the same flags, and waits until it is back.
    pub(super) fn inflict(self, cluster: &mut Cluster, at: usize) -> Result<()> {
        self.try_on(cluster, at)
            .with_context(|| format!("{self:?} at n{at}"))
    }

    fn try_on(self, cluster: &mut Cluster, at: usize) -> Result<()> {
        let clients = clients(&cluster.endpoints())?;
        let other = (at + 1) % 3;
        let dir = cluster.members[at].data_dir.clone();
        let url = cluster.members[at].peer_url.clone();
        let database = dir.join("member/snap/db");
        let copy = dir.with_extension("copy");
        let old = eventually(HEALED_DEADLINE, || member_id(&clients[other], &url))?;
        let mut revision = 0;
        match self {
            // Only the leader that has counted its entries notices.
            Damage::OldCopy => {
                move_leader(cluster, other)?;
                cluster.members[at].terminate()?;
                workspace::run(workspace::command("cp -r").arg(&dir).arg(&copy))?;
                cluster.start_all()?;
                eventually(HEALED_DEADLINE, || {
                    block_on(clients[at].put("key", "newer"))
                })?;
            }
            // Before its first snapshot, a member builds the database from its log.
            Damage::DeleteDatabase => {
                eventually(HEALED_DEADLINE, || {
                    Ok(last_file(&dir.join("member/snap"), "snap")?)
                })?;
            }
            Damage::ValueAtFollower | Damage::ValueAtLeader => {
                revision = block_on(clients[at].put("key", "value"))?;
                cluster.members[at].terminate()?;
            }
            _ => {}
        }
        cluster.members[at].kill();
        match self {
            Damage::Kill => Ok(()),
            Damage::Wipe => fs::remove_dir_all(&dir),
            Damage::ZeroPage => zero_bucket_lists(&database),
            Damage::CutLog => {
                last_file(&dir.join("member/wal"), "wal").and_then(|file| open(&file)?.set_len(20))
            }
            Damage::DeleteDatabase => fs::remove_file(&database),
            Damage::OldCopy => fs::remove_dir_all(&dir).and_then(|()| fs::rename(&copy, &dir)),
            Damage::ValueAtFollower | Damage::ValueAtLeader => {
                write_another_value(&database, revision).map_err(io::Error::other)
            }
        }
        .context("cannot damage it")?;
        // A changed value shows only in a comparison of hashes.
        let check = match self {
            Damage::ValueAtFollower => Some("--feature-gates=InitialCorruptCheck=true"),
            Damage::ValueAtLeader => Some("--corrupt-check-time=3s"),
            _ => None,
        };
        let flags = cluster.members[at].extra.clone();
        cluster.members[at].extra.extend(check.map(String::from));
        cluster.start(at)?;
        cluster.members[at].extra = flags;
        if self == Damage::ValueAtLeader {
            cluster.wait_healthy()?;
            move_leader(cluster, at)?;
        }
        if revision > 0 || self == Damage::OldCopy {
            self.needs_a_person(cluster, &clients[other], at)?;
        }
        let begun = Instant::now();
        let gone = old.filter(|_| self != Damage::Kill);
        eventually(HEALED_DEADLINE, || is_whole(&clients, other, gone))
            .map_err(|error| anyhow!("{error:#}\n{}", cluster.members[at].log_tail()))?;
        cluster.wait_healthy()?;
        println!(
            "{self:?} at n{at}: three voters with equal data after {:.0?}",
            begun.elapsed()
        );
        Ok(())
    }

    /// Waits until the member ends or the alarm is on, and checks that its files are in place. Then it acts as the person.
    fn needs_a_person(self, cluster: &mut Cluster, other: &Client, at: usize) -> Result<()> {
        let alarms = || anyhow::Ok(block_on(other.call(AlarmRequest::default()))?.alarms);
        let member = &mut cluster.members[at];
        let sign = eventually(HEALED_DEADLINE, || match member.is_running() {
            false => Ok("ends"),
            true if !alarms()?.is_empty() => Ok("raises the alarm"),
            true => bail!("it runs without an alarm\n{}", member.log_tail()),
        })?;
        if member.data_dir.join("member.healing").exists()
            || !member.data_dir.join("member/snap/db").exists()
        {
            bail!("it has put a whole directory aside");
        }
        println!("{self:?} at n{at}: {sign}; a person empties its directory");
        member.kill();
        workspace::remove_dir(&member.data_dir)?;
        eventually(HEALED_DEADLINE, || {
            alarms()?.into_iter().try_for_each(|alarm| {
                let request = AlarmRequest {
                    action: AlarmAction::Deactivate as i32,
                    member_id: alarm.member_id,
                    alarm: alarm.alarm,
                };
                Ok(block_on(other.call(request)).map(drop)?)
            })
        })?;
        cluster.start(at)
    }
}

/// Checks that there are three voters with equal hashes, and that none has the id `gone`.
fn is_whole(clients: &[Client], asked: usize, gone: Option<u64>) -> Result<()> {
    let members = block_on(clients[asked].call(MemberListRequest { linearizable: true }))?.members;
    if members.len() != 3
        || members
            .iter()
            .any(|member| member.is_learner || Some(member.id) == gone)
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

fn last_file(dir: &Path, ending: &str) -> io::Result<PathBuf> {
    let files = fs::read_dir(dir)?.flatten().map(|entry| entry.path());
    let last = files
        .filter(|file| file.extension() == Some(ending.as_ref()))
        .max();
    last.ok_or_else(|| io::Error::other(format!("{} has no .{ending} file", dir.display())))
}

/// Zeroes the page to which each meta points. A random page may be free.
fn zero_bucket_lists(database: &Path) -> io::Result<()> {
    /// The place of that page's number in a meta page.
    const ROOT_AT: u64 = 32;
    let file = open(database)?;
    let mut root = [0; 8];
    for meta in 0..2 {
        file.read_exact_at(&mut root, meta * PAGE + ROOT_AT)?;
        file.write_all_at(&[0; PAGE as usize], u64::from_le_bytes(root) * PAGE)?;
    }
    Ok(())
}

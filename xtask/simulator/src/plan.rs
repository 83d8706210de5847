//! What happens in a run: plain data that exists before it, so that it can be printed, read and shortened.
//!
//! As text, a plan has a line of JSON for the settings and one for each step. Lines that begin with `#` are comments.

mod random;

use std::{fmt, ops::Not, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

/// Most members of a cluster.
pub const MEMBERS_MAX: usize = 5;
/// The slowest and the fastest clock, in percent.
pub const CLOCK_RATES: [u32; 2] = [90, 110];

/// The file that holds the root password on each machine with a members file.
pub const ROOT_PASSWORD_FILE: &str = "/password";

/// Largest command of a replica. A ledger does not keep these bytes, so more would show nothing.
const REPLICA_BYTES_MAX: usize = 3000;

/// All that is decided before a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub settings: Settings,
    pub steps: Vec<Step>,
}

/// The members and their machines.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Decides the order of threads, and all random numbers of members, disks and network.
    pub seed: u64,
    /// Number of members at the start.
    pub members: usize,
    /// Longest time of a sync without a fault.
    pub disk_us: u64,
    /// Longest time of a packet without a fault.
    pub network_us: u64,
    /// The speed of each member's clock, in percent; 100 for those that are left out.
    pub clock_rates: Vec<u32>,
    /// Flags of etcd, the same for all members.
    pub flags: Vec<String>,
    /// Whether each member has a second disk for its log (`--wal-dir`).
    #[serde(default, skip_serializing_if = "Not::not")]
    pub log_disk: bool,
    /// Whether the members are replicas with a ledger, and not servers. A second disk is then that of the ledger.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub replica: bool,
    /// Whether the members have `--self-heal`. Then the operator replaces none that has lost files.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub heals: bool,
    /// Whether members that heal lose files in any number. Then only the checks of mistakes apply.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub mistakes: bool,
    /// Whether all machines run with `--members-file`. The first list has the first `members` of them.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub members_file: bool,
    /// Whether the only faults are graceful restarts and leadership transfers, so that no request may fail.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub graceful: bool,
    /// Whether each member sends a continuous backup to a further disk of its machine.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub backup: bool,
    /// For how long the backup directory of each new machine is missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket_outage_ms: Option<u64>,
}

/// A fault or a client, with its time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Step {
    pub at_ms: u64,
    pub for_ms: u64,
    #[serde(flatten)]
    pub what: What,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "this step is neither a fault nor a client")]
pub enum What {
    Fault(Strike),
    Client(Work),
}

/// A fault, and whom it hits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Strike {
    pub fault: Fault,
    /// The fault waits for a line with this text in a member's log, and then so many milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cue: Option<(String, u64)>,
    /// The first member that it hits, counted from the one that gave the cue, or else from the leader.
    pub first: usize,
    /// Number of members that it hits.
    pub members: usize,
    /// The only disk that it hits, if members have two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<Volume>,
}

/// One of the disks of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Volume {
    Data,
    Log,
}

/// What can happen to members.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// No byte passes between these members and the others.
    Cut,
    /// No byte passes among these members. Each still reaches the others.
    Split,
    /// Nothing arrives at these members.
    Deaf,
    /// Nothing leaves these members.
    Mute,
    /// These members cannot open connections. Without their streams, they get all messages by the pipeline.
    Firewall,
    /// No connection to these members can be opened. They can still connect to the others.
    Unreachable,
    /// A firewall resets these connections and refuses new ones, as the kernel does after a crash.
    Reject(Connections),
    SlowNetwork {
        ms: u64,
    },
    /// The links of these members carry so many MB a second.
    Narrow {
        mb: u8,
    },
    PacketLoss {
        percent: u8,
    },
    /// All connections of these members break.
    Reset,
    /// `kill -9`, and a new start at the end. It can end a write after any page.
    Kill,
    /// Like a kill, but unsynced writes may be lost, and connections fall silent.
    PowerLoss,
    /// A stop in order, and a new start at the end.
    Stop,
    /// The machines rest.
    Pause,
    /// The wall clock jumps, and jumps back at the end.
    Clock {
        seconds: i32,
    },
    SlowDisk {
        ms: u64,
    },
    /// No sync, rename or removal returns. With `writes`, no write returns either.
    HungDisk {
        writes: bool,
    },
    FullDisk,
    /// Like a full disk, but the file system reports free space.
    UsedQuota,
    /// Writes and syncs fail.
    DiskErrors {
        percent: u8,
    },
    /// The operator makes the first of these members the leader.
    MoveLeader,
    /// The operator adds a voter.
    Add,
    /// The operator adds a learner, and promotes it at the end.
    Learner,
    /// The operator removes the first of these members.
    Remove,
    /// A removal, and then a learner.
    Replace,
    /// The operator gives the first of these members another peer URL.
    Update,
    /// The first of these members starts with empty disks. The operator replaces it later.
    Wipe,
    /// Like a wipe, but the member gets its files back as they were at the start of this step. With a members file, the
    /// cluster is resized in between.
    Rollback,
    /// Like a wipe, but only a part of the files is damaged.
    Damage(Part),
    /// These members start without their disks, or without one of them, and start again with them at the end.
    LateVolume,
    /// At the end, these members are restored from a backup of the start of this step.
    Restore,
    /// A server with another token, whose flags name only itself, has the address of each of these members.
    Stranger,
    /// These members are wiped in turn, each when the one before it is ready.
    Rollout,
    /// The operator edits the members file. Each machine receives it at a random time during the step.
    Edit(Listing),
    /// Copies of these machines run at other addresses, with a members file that lists only the copies.
    Clone,
    /// The first `size` machines are listed, and get the volumes of an earlier cluster until the end of the step. Current
    /// members keep their own volumes, except for a minority of up to `replaced`.
    Reattach {
        size: usize,
        replaced: usize,
    },
    /// A cluster that grew from the same sole member was abandoned, and its second machine is powered on again.
    Forgotten,
    /// The operator lists a machine that runs a cluster of its own, restarts all members, and later unlists it.
    Stray,
}

/// The connections that a firewall rejects.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Connections {
    /// Those that other members open to the affected members.
    Inbound,
    /// Those that the affected members open to other members.
    Outbound,
    Both,
    /// Those among the affected members.
    Among,
}

/// The contents of a members file. A number is a bit set of machines.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Listing {
    Members(u8),
    Missing,
    Empty,
    /// These members, followed by half an entry.
    Truncated(u8),
    /// Only a member that does not exist.
    Strangers,
    /// These members, with different peer URLs.
    OtherUrls(u8),
}

impl Listing {
    /// Returns the listed machines, if a cluster may act on this file.
    pub fn usable(self) -> Option<u8> {
        match self {
            Listing::Members(set) => Some(set),
            _ => None,
        }
    }
}

pub fn set_of(machines: &[usize]) -> u8 {
    machines.iter().fold(0, |set, number| set | 1 << number)
}

pub fn machines_in(set: u8) -> impl Iterator<Item = usize> {
    (0..MEMBERS_MAX).filter(move |number| set >> number & 1 == 1)
}

/// The part of a member's files that a fault damages.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// A random page of the database is zeroed.
    Page,
    /// The database is zeroed.
    AllPages,
    /// The database is deleted.
    Database,
    /// The files of the log are deleted.
    Log,
    /// The last segment of the log is cut at a random place.
    EndOfLog,
}

impl Fault {
    /// Whether it is a change of the members by the operator.
    pub fn changes_members(self) -> bool {
        use Fault::*;
        matches!(self, Add | Learner | Remove | Replace | Update)
    }

    /// Whether it makes a disk work badly.
    pub fn hits_disk(self) -> bool {
        use Fault::*;
        matches!(self, SlowDisk { .. } | HungDisk { .. } | DiskErrors { .. }) || self.fills_disk()
    }

    /// Whether no file can grow.
    pub fn fills_disk(self) -> bool {
        matches!(self, Fault::FullDisk | Fault::UsedQuota)
    }

    /// Whether a member loses files that it had synced.
    pub fn loses_data(self) -> bool {
        use Fault::*;
        matches!(
            self,
            Wipe | Rollback | Damage(_) | LateVolume | Restore | Stranger | Rollout
        )
    }

    /// Whether the files of a member may not prove the loss. With two disks, a volume could be late.
    pub fn may_lack_proof(self, has_log_disk: bool) -> bool {
        match self {
            Fault::Damage(Part::Log | Part::Database) => has_log_disk,
            fault => matches!(fault, Fault::Rollback | Fault::Damage(Part::EndOfLog)),
        }
    }
}

/// What a client does.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Work {
    pub client: Task,
    /// How often it does its task.
    pub times: u32,
    /// Decides its requests.
    pub seed: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// A put, range, transaction or deletion, with values of up to this size.
    Keys {
        bytes: usize,
    },
    /// Back-to-back requests to random members for this long.
    Burst {
        ms: u64,
    },
    /// A put of exactly this size.
    Put {
        bytes: usize,
    },
    /// A watch that continues the one before it.
    Watch,
    /// A watch whose events are never read.
    UnreadWatch,
    /// A lease with keys, renewed in time or too late.
    Lease,
    /// A lease that is renewed a few times in quick succession at random members, and then abandoned.
    RoamingLease,
    Lock,
    Election,
    Compact,
    Defragment,
    Hash,
    /// Adds a user and turns auth on. All clients must log in from then on.
    Auth,
    /// Adds a role with a permission, reads it, and deletes it.
    Roles,
    /// Raises the alarm `NOSPACE`, reads it, and clears it.
    Alarm,
    /// Begins a downgrade, and cancels it. No member can join meanwhile.
    Downgrade,
    /// Saves a snapshot, restores it on another machine, and reads all keys there.
    Backup,
    /// A put or a linearizable read with a short deadline, which goes from member to member until one answers.
    Errand {
        writes: bool,
    },
    /// A lease that is renewed like an errand each second, and abandoned after this time.
    Renewer {
        seconds: u64,
    },
    /// Asks each member whether it is ready, and then for a linearizable read.
    Probe,
    /// Puts a new key, and looks for all acknowledged ones at a member that is ready.
    Witness,
}

impl Plan {
    /// The same faults for replicas. Their only clients append and read.
    pub fn for_replicas(mut self) -> Plan {
        self.settings.replica = true;
        self.steps.retain_mut(|step| match &mut step.what {
            What::Fault(_) => true,
            What::Client(Work {
                client: Task::Keys { bytes },
                ..
            }) => {
                *bytes = REPLICA_BYTES_MAX.min(*bytes);
                true
            }
            What::Client(work) => matches!(work.client, Task::Errand { .. } | Task::Burst { .. }),
        });
        self
    }

    /// The same plan with another order of threads.
    pub fn with_seed(&self, seed: u64) -> Plan {
        let mut plan = self.clone();
        plan.settings.seed = seed;
        plan
    }
}

impl Settings {
    pub fn first_listing(&self) -> Listing {
        Listing::Members((1 << self.members) - 1)
    }

    /// The value of a flag, such as `--pre-vote`.
    pub fn flag(&self, name: &str) -> Option<&str> {
        let mut flags = self.flags.iter().rev();
        flags.find_map(|flag| flag.strip_prefix(name)?.strip_prefix('='))
    }
}

impl Step {
    pub fn start(&self) -> Duration {
        Duration::from_millis(self.at_ms)
    }

    pub fn length(&self) -> Duration {
        Duration::from_millis(self.for_ms)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps = self.steps.iter().map(serde_json::to_string);
        for line in [serde_json::to_string(&self.settings)]
            .into_iter()
            .chain(steps)
        {
            writeln!(f, "{}", line.map_err(|_| fmt::Error)?)?;
        }
        Ok(())
    }
}

impl FromStr for Plan {
    type Err = String;

    fn from_str(text: &str) -> Result<Plan, String> {
        fn parse<'a, T: Deserialize<'a>>((number, line): (usize, &'a str)) -> Result<T, String> {
            serde_json::from_str(line)
                .map_err(|error| format!("line {number}: {error}").replace(" at line 1 ", " at "))
        }
        let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
        let mut lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let settings: Settings = parse(lines.next().ok_or("the plan is empty")?)?;
        let [slowest, fastest] = CLOCK_RATES;
        if !(1..=MEMBERS_MAX).contains(&settings.members) {
            return Err(format!("a cluster has 1 to {MEMBERS_MAX} members"));
        } else if settings
            .clock_rates
            .iter()
            .any(|rate| !(slowest..=fastest).contains(rate))
        {
            return Err(format!("a clock runs at {slowest} to {fastest} percent"));
        }
        let steps = lines.map(parse).collect::<Result<_, _>>()?;
        Ok(Plan { settings, steps })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_plan_is_read_again() {
        for plan in (0..200).flat_map(|seed| {
            [
                Plan::of(seed),
                Plan::of_healing(seed),
                Plan::of_mistakes(seed),
            ]
        }) {
            let text = format!("\u{feff}# Why.\n\n{plan}").replace('\n', "\r\n");
            assert_eq!(text.parse(), Ok(plan));
        }
    }

    #[test]
    fn an_error_names_its_line() {
        let mut plan = Plan::of(0);
        plan.steps.clear();
        let text = format!(r#"{plan}{{"at_ms":0,"for_ms":0,"fault":"flood"}}"#);
        let error = text.parse::<Plan>().unwrap_err();
        assert!(error.starts_with("line 2: this step is neither"), "{error}");
        plan.settings.members = 0;
        assert!(plan.to_string().parse::<Plan>().is_err());
    }
}

//! The plan of a run: plain data that is generated beforehand, so that it can be printed, parsed and shrunk.
//!
//! In text form, a plan has one line of JSON for the settings and one for each step. Lines that start with `#` are
//! comments.

mod random;

use std::{fmt, ops::Not, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

/// Maximum number of members in a cluster.
pub const MAX_MEMBERS: usize = 5;
/// The slowest and the fastest clock rate, in percent.
pub const CLOCK_RATES: [u32; 2] = [90, 110];

/// The file that holds the root password on each machine with a members file.
pub const ROOT_PASSWORD_FILE: &str = "/password";

/// Maximum size of a replica's command. The ledger does not store these bytes, so larger commands would test nothing
/// more.
const MAX_REPLICA_BYTES: usize = 3000;

/// Everything that is decided before a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub settings: Settings,
    pub steps: Vec<Step>,
}

/// The members and their machines.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Determines the thread schedule, and all random numbers used by the members, the disks and the network.
    pub seed: u64,
    /// Number of members at the start.
    pub members: usize,
    /// Maximum duration of a sync when no fault is active.
    pub disk_us: u64,
    /// Maximum latency of a packet when no fault is active.
    pub network_us: u64,
    /// The speed of each member's clock, in percent; 100 for members that are omitted.
    pub clock_rates: Vec<u32>,
    /// The etcd flags, which are the same for all members.
    pub flags: Vec<String>,
    /// Whether each member has a second disk for its log (`--wal-dir`).
    #[serde(default, skip_serializing_if = "Not::not")]
    pub log_disk: bool,
    /// Whether the members are replicas with a ledger instead of servers. A second disk then holds the ledger.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub replica: bool,
    /// Whether the members run with `--self-heal`. If so, the operator does not replace members that have lost files.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub heals: bool,
    /// Whether any number of self-healing members may lose files. If so, only the operator-mistake checks apply.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub mistakes: bool,
    /// Whether all machines run with `--members-file`. The first list has the first `members` of them.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub members_file: bool,
    /// Whether the only faults are graceful restarts and leadership transfers, so that no request may fail.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub graceful: bool,
    /// Whether the run consists of recoveries and the operator's mistakes with them. The seed chooses them, so such a plan
    /// has no steps.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub recovery: bool,
    /// Whether each member sends a continuous backup to an extra disk on its machine.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub backup: bool,
    /// For how long the backup directory of each new machine is missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket_outage_ms: Option<u64>,
}

/// A fault or a client, with its start time and duration.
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

/// A fault and the members that it targets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Strike {
    pub fault: Fault,
    /// The fault waits until a member logs a line that contains this text, and then for this many milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cue: Option<(String, u64)>,
    /// The first targeted member, counted from the one that logged the trigger, or otherwise from the leader.
    pub first: usize,
    /// Number of targeted members.
    pub members: usize,
    /// The only targeted disk, if members have two.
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

/// The faults that can be injected into members.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// No bytes pass between these members and the others.
    Cut,
    /// No bytes pass among these members. Each of them can still reach the others.
    Split,
    /// These members receive nothing.
    Deaf,
    /// Nothing that these members send is delivered.
    Mute,
    /// These members cannot open connections. Without their streams, they receive all messages through the pipeline.
    Firewall,
    /// No connection to these members can be opened. They can still connect to the others.
    Unreachable,
    /// A firewall resets these connections and refuses new ones, as the kernel does after a crash.
    Reject(Connections),
    SlowNetwork {
        ms: u64,
    },
    /// The links of these members are limited to this many MB per second.
    Narrow {
        mb: u8,
    },
    PacketLoss {
        percent: u8,
    },
    /// All connections of these members are reset.
    Reset,
    /// `kill -9`, followed by a restart at the end of the step. It can interrupt a write after any page.
    Kill,
    /// Like a kill, but unsynced writes may be lost, and connections fall silent.
    PowerLoss,
    /// A graceful shutdown, followed by a restart at the end of the step.
    Stop,
    /// The machines are suspended.
    Pause,
    /// The wall clock jumps, and jumps back at the end.
    Clock {
        seconds: i32,
    },
    SlowDisk {
        ms: u64,
    },
    /// Syncs, renames and removals hang. With `writes`, writes hang too.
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
    /// The operator removes a member, and then adds a learner.
    Replace,
    /// The operator gives the first of these members another peer URL.
    Update,
    /// The first of these members starts with empty disks. The operator replaces it later.
    Wipe,
    /// Like a wipe, but the member gets its files back as they were at the start of this step. With a members file, the
    /// cluster is resized in between.
    Rollback,
    /// Like a wipe, but only some of the files are corrupted.
    Damage(Part),
    /// These members start without their disks, or without one of them, and restart with them at the end of the step.
    LateVolume,
    /// At the end of the step, these members are restored from a backup that was taken at its start.
    Restore,
    /// The address of each of these members is taken over by a server that has a different token and whose flags list
    /// only itself.
    Stranger,
    /// These members are wiped one after another, each as soon as the previous one is ready.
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

pub fn machine_set(machines: &[usize]) -> u8 {
    machines.iter().fold(0, |set, machine| set | 1 << machine)
}

pub fn machines_in(set: u8) -> impl Iterator<Item = usize> {
    (0..MAX_MEMBERS).filter(move |machine| set >> machine & 1 == 1)
}

/// The part of a member's files that a fault corrupts.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// A random page of the database is zeroed.
    Page,
    /// The database is zeroed.
    AllPages,
    /// The database is deleted.
    Database,
    /// The WAL files are deleted.
    Log,
    /// The last WAL segment is truncated at a random offset.
    EndOfLog,
}

impl Fault {
    /// Whether this is a membership change made by the operator.
    pub fn changes_members(self) -> bool {
        use Fault::*;
        matches!(self, Add | Learner | Remove | Replace | Update)
    }

    /// Whether this fault degrades a disk.
    pub fn affects_disk(self) -> bool {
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

    /// Whether a member's files might not prove the loss. With two disks, it could also be a volume that is attached
    /// late.
    pub fn may_be_undetectable(self, has_log_disk: bool) -> bool {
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
    /// How many times the client performs its task.
    pub times: u32,
    /// Determines the client's requests.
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
    /// A watch that resumes where the previous one stopped.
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
    /// Adds a user and enables auth. From then on, all clients must log in.
    Auth,
    /// Adds a role with a permission, reads it, and deletes it.
    Roles,
    /// Raises the `NOSPACE` alarm, reads it, and disarms it.
    Alarm,
    /// Starts a downgrade and cancels it. No member can join in between.
    Downgrade,
    /// Saves a snapshot, restores it on another machine, and reads all keys there.
    Backup,
    /// A put or a linearizable read with a short deadline, retried on one member after another until one responds.
    Errand {
        writes: bool,
    },
    /// A lease that is renewed every second, with the same retries as `Errand`, and abandoned after this time.
    Renewer {
        seconds: u64,
    },
    /// Probes the readiness of each member, and then sends it a linearizable read.
    Probe,
    /// Puts a new key, and checks that a ready member has all acknowledged keys.
    Witness,
}

impl Plan {
    /// Adapts the plan to replicas: the faults are the same, but clients only append and read.
    pub fn for_replicas(mut self) -> Plan {
        self.settings.replica = true;
        self.steps.retain_mut(|step| match &mut step.what {
            What::Fault(_) => true,
            What::Client(Work {
                client: Task::Keys { bytes },
                ..
            }) => {
                *bytes = MAX_REPLICA_BYTES.min(*bytes);
                true
            }
            What::Client(work) => matches!(work.client, Task::Errand { .. } | Task::Burst { .. }),
        });
        self
    }

    /// The same plan with a different thread schedule.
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

    pub fn duration(&self) -> Duration {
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
        if !(1..=MAX_MEMBERS).contains(&settings.members) {
            return Err(format!("a cluster has 1 to {MAX_MEMBERS} members"));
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
    fn plan_round_trips_through_text() {
        for plan in (0..200).flat_map(|seed| {
            [
                Plan::from_seed(seed),
                Plan::healing_from_seed(seed),
                Plan::mistakes_from_seed(seed),
            ]
        }) {
            let text = format!("\u{feff}# Why.\n\n{plan}").replace('\n', "\r\n");
            assert_eq!(text.parse(), Ok(plan));
        }
    }

    #[test]
    fn parse_error_includes_the_line_number() {
        let mut plan = Plan::from_seed(0);
        plan.steps.clear();
        let text = format!(r#"{plan}{{"at_ms":0,"for_ms":0,"fault":"flood"}}"#);
        let error = text.parse::<Plan>().unwrap_err();
        assert!(error.starts_with("line 2: this step is neither"), "{error}");
        plan.settings.members = 0;
        assert!(plan.to_string().parse::<Plan>().is_err());
    }
}

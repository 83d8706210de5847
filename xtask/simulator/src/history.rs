//! What happened in a run: what members applied, and what clients asked and learned. All times are simulated ones.

mod members_file;

use std::{any::Any, collections::BTreeMap, fmt, ops::Range, time::Duration};

use bytes::Bytes;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{RangeResponse, WatchCreateRequest, WatchResponse},
};
use node_bin::grpc::error::ServerError;
use raft_node::audit::Violation;

pub use self::members_file::{ListEvent, LoggedChange, LoggedMember, Membership};
use crate::{
    ledger,
    plan::{Fault, Settings, Volume},
};

/// The error of a request that was not sent, because the member is down.
pub const NO_CONNECTION: &str = "connection refused";

/// After the last fault, all members must serve clients within this time.
pub const RECOVERY_MAX: Duration = Duration::from_secs(10);

/// The input of all checks. Each list is in the order of time.
#[derive(Default)]
pub struct History {
    pub settings: Settings,
    /// The numbers of all machines, from each change on.
    pub machines: Vec<(Duration, Vec<usize>)>,
    /// When the process of a member has started.
    pub starts: Vec<(Duration, usize)>,
    /// When the cluster had learned the versions of all its members. Before that, a member that starts waits for silent
    /// ones, because an entry in the wrong form can crash them.
    pub formed: Option<Duration>,
    pub applied: Vec<Applied>,
    pub leaders: Vec<Leadership>,
    /// When members first heard from the leader of a term.
    pub followers: Vec<Leadership>,
    /// When members began an election, joined a new term without leading it, or gave up their leadership.
    pub unrest: Vec<(Duration, usize)>,
    /// The end time and the replica of each leadership transfer attempt that a slow snapshot caused.
    pub snapshot_transfers: Vec<(Duration, usize)>,
    /// Values of [`Call`], for all methods.
    calls: Vec<Box<dyn Any + Send>>,
    pub watches: Vec<Watch>,
    /// Number of watches whose events are never read.
    pub unread_watches: usize,
    pub holds: Vec<Hold>,
    /// For each request that a client has taken from member to member, the tries that have failed.
    pub errands: Vec<Vec<Miss>>,
    /// Leases that a client has renewed each second, and until when.
    pub renewed: Vec<(i64, Duration)>,
    pub probes: Vec<Probe>,
    pub backups: Vec<Backup>,
    /// The calls of clients at replicas.
    pub ledger: Vec<LedgerCall>,
    /// When faults were at work, in the order of their ends.
    pub faults: Vec<(Range<Duration>, Harm)>,
    /// Panics, members that have ended without a reason, and work that was not done in time: the rule, and what happened.
    pub troubles: Vec<(Duration, &'static str, String)>,
    /// The first local and the first cluster-wide violation of Raft's invariants, each with the member.
    pub raft_violations: Vec<(Duration, usize, Violation)>,
    /// What the checks of mistakes read, with the machine.
    pub signs: Vec<(Duration, usize, Sign)>,
    /// What the checks of `--members-file` read, with the machine.
    pub list_events: Vec<(Duration, usize, ListEvent)>,
    /// The first rule about cloned, old or rolled-back volumes that the operator has seen violated, with the machine.
    pub volume_violation: Option<(Duration, usize, &'static str)>,
    /// Whether more voters have lost their data than a cluster with `--members-file` is certain to survive.
    pub may_lose_quorum: bool,
    /// The bytes that each link has carried until the last step has ended.
    pub traffic: BTreeMap<(usize, usize), usize>,
    /// Number of snapshots that were begun.
    pub snapshots: usize,
    /// The members that have begun to receive a snapshot, each with the time.
    pub receivers: Vec<(Duration, usize)>,
    /// The members at the end.
    pub survivors: Vec<Survivor>,
    pub end: Duration,
}

/// What an operator, a member that heals, or a client has done or seen at a machine.
#[derive(Clone, Debug)]
pub enum Sign {
    /// A stranger has taken the address, or has left it.
    Stranger(bool),
    /// The machine has other files. Old ones lack entries, and may not show it.
    Files {
        are_old: bool,
        by_rollout: bool,
    },
    /// With the id of the cluster.
    Founds(String),
    Joins {
        cluster: String,
        is_learner: bool,
    },
    Serves,
    PutsAside {
        is_damaged: bool,
    },
    /// With the log line, which names a path that was put aside.
    Deletes(#[expect(dead_code, reason = "the report prints it")] String),
    /// A linearizable read lacks this acknowledged key.
    Lacks(#[expect(dead_code, reason = "the report prints it")] Bytes),
    ReadyAsLearner,
    /// It exits with 0, as after a person's removal.
    EndsAsRemoved,
    /// It exits with an error.
    Fails,
}

/// A member has applied an entry of the log.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    pub at: Duration,
    pub member: usize,
    pub index: u64,
    pub entry: Entry,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Entry {
    pub term: u64,
    pub changes_members: bool,
    pub data: Bytes,
}

/// A member leads or follows in a term.
#[derive(Clone, Copy, Debug)]
pub struct Leadership {
    pub at: Duration,
    pub member: usize,
    pub term: u64,
}

/// A request with its answer.
#[derive(Clone, Debug)]
pub struct Call<M: Method> {
    pub member: usize,
    pub sent: Duration,
    pub ended: Duration,
    pub request: M,
    pub answer: Result<M::Response, ServerError>,
}

/// A request to a replica, from its first try to its last answer.
#[derive(Clone, Debug)]
pub struct LedgerCall {
    /// The member of the last try.
    pub member: usize,
    pub time: Range<Duration>,
    pub request: ledger::Request,
    pub answer: ledger::Answer,
}

/// A watch on one connection.
#[derive(Clone, Debug)]
pub struct Watch {
    pub member: usize,
    /// From the request until the stream has ended, or the client has left.
    pub time: Range<Duration>,
    pub request: WatchCreateRequest,
    pub responses: Vec<(Duration, WatchResponse)>,
}

/// A client has held a lock or led in an election.
#[derive(Clone, Debug)]
pub struct Hold {
    pub name: Bytes,
    pub lease: i64,
    /// From the answer until the client gave it up.
    pub time: Range<Duration>,
}

/// A fault, with the members and the disk that it hits.
#[derive(Clone, Debug, PartialEq)]
pub struct Harm {
    pub fault: Fault,
    pub members: Vec<usize>,
    /// `None` for all disks.
    pub disk: Option<Volume>,
}

impl Harm {
    pub fn new(fault: Fault, members: Vec<usize>) -> Harm {
        let disk = None;
        Harm {
            fault,
            members,
            disk,
        }
    }

    pub fn hits_disk(&self, volume: Volume) -> bool {
        self.disk.is_none_or(|disk| disk == volume)
    }
}

/// A request that a member has not served.
#[derive(Clone, Debug)]
pub struct Miss {
    pub member: usize,
    pub time: Range<Duration>,
    /// The path of the method.
    pub method: &'static str,
    pub error: ServerError,
}

/// A member is asked whether it is ready.
#[derive(Clone, Debug)]
pub struct Probe {
    pub member: usize,
    pub time: Range<Duration>,
    /// Its answer, if it has given one.
    pub is_ready: Option<bool>,
    /// The error of a linearizable read, if the member has said yes and then not served it.
    pub lie: Option<ServerError>,
}

/// A snapshot that a client has saved and restored.
#[derive(Clone, Debug)]
pub struct Backup {
    pub member: usize,
    /// When the client had the whole file.
    pub at: Duration,
    /// The revision that this member had answered before.
    pub known: i64,
    /// All keys of the restored member.
    pub restored: Result<RangeResponse, String>,
}

/// A member after all faults.
#[derive(Clone, Debug)]
pub struct Survivor {
    pub member: usize,
    /// The result of a put, a linearizable read and a health check.
    pub serves: Result<(), ServerError>,
    pub memory_bytes: usize,
}

impl History {
    pub fn add<M: Method>(&mut self, call: Call<M>) {
        self.calls.push(Box::new(call));
    }

    /// When the last fault has ended.
    pub fn calm(&self) -> Duration {
        self.faults
            .last()
            .map_or(Duration::ZERO, |(time, _)| time.end)
    }

    /// All calls of a method.
    pub fn calls<M: Method>(&self) -> impl Iterator<Item = &Call<M>> {
        self.calls.iter().filter_map(|call| call.downcast_ref())
    }

    /// The successful calls of a method, with their responses.
    pub fn answers<M: Method>(&self) -> impl Iterator<Item = (&Call<M>, &M::Response)> {
        let calls = self.calls::<M>();
        calls.filter_map(|call| Some((call, call.answer.as_ref().ok()?)))
    }
}

impl<M: Method> fmt::Display for Call<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let member = self.member;
        let sent = Time(self.sent);
        let ended = Time(self.ended);
        writeln!(f, "{sent}  n{member} is asked {}", brief(&self.request))?;
        write!(f, "{ended}  n{member} answers {}", brief(&self.answer))
    }
}

impl fmt::Display for LedgerCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let member = self.member;
        let sent = Time(self.time.start);
        let ended = Time(self.time.end);
        writeln!(f, "{sent}  a client asks {:?}", self.request)?;
        write!(f, "{ended}  n{member} answers {:?}", self.answer)
    }
}

impl fmt::Display for Miss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Miss {
            member,
            time,
            method,
            error,
        } = self;
        let sent = Time(time.start);
        let took = time.end - time.start;
        write!(
            f,
            "{sent}  n{member} fails {method} after {took:.0?}: {error}"
        )
    }
}

/// Whether an error promises that nothing was changed.
pub fn is_refusal(error: &ServerError) -> bool {
    use ServerError::*;
    matches!(
        error,
        Apply(_) | RequestTooLarge | TooManyRequests | NotSupportedForLearner | NoLeader
    )
}

/// A simulated time at the start of a line.
pub struct Time(pub Duration);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:8.3} s", self.0.as_secs_f64())
    }
}

/// A message for people: without the fields that are not set, and without the dots that fill values.
pub fn brief(message: &impl fmt::Debug) -> String {
    const UNSET: [&str; 5] = [": 0,", ": false,", ": None,", ": [],", ": b\"\","];
    const DULL: [&str; 3] = ["cluster_id", "member_id", "raft_term"];
    let text = format!("{message:#?}").replace("..", "");
    let lines = text.lines().map(str::trim);
    let lines = lines.filter(|line| !UNSET.iter().any(|end| line.ends_with(end)));
    let lines = lines.filter(|line| !DULL.iter().any(|start| line.starts_with(start)));
    let text = lines.collect::<Vec<_>>().join(" ");
    text.replace("( ", "(")
        .replace(", )", ")")
        .replace(", }", " }")
        .replace(", ]", " ]")
}

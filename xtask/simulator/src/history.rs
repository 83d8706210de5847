//! The record of a run: what members applied, and what clients requested and received. All times are simulated.

mod members_file;

use std::{any::Any, collections::BTreeMap, fmt, ops::Range, time::Duration};

use bytes::Bytes;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{RangeResponse, WatchCreateRequest, WatchResponse},
};
use node_api::grpc::error::ServerError;
use raft_node::audit::Violation;

pub use self::members_file::{LoggedChange, LoggedMember, MembersFileEvent, Membership};
use crate::{
    ledger,
    plan::{Fault, Settings, Volume},
};

/// The error of a request that was not sent, because the member is down.
pub const NO_CONNECTION: &str = "connection refused";

/// After the last fault, all members must serve clients within this time.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The input of all checks. Each list is in chronological order.
#[derive(Default)]
pub struct History {
    pub settings: Settings,
    /// The set of machine IDs after each change, with the time of the change.
    pub machines: Vec<(Duration, Vec<usize>)>,
    /// When each member process started.
    pub starts: Vec<(Duration, usize)>,
    /// When the cluster learned the versions of all its members. Until then, a starting member waits for unresponsive
    /// ones, because an entry in the wrong format can crash them.
    pub formed_at: Option<Duration>,
    pub applied: Vec<Applied>,
    pub leaders: Vec<Leadership>,
    /// When members first heard from the leader of a term.
    pub followers: Vec<Leadership>,
    /// When members started an election, joined a new term as a non-leader, or stepped down.
    pub election_events: Vec<(Duration, usize)>,
    /// The end time and the replica of each leadership transfer attempt that a slow snapshot caused.
    pub snapshot_transfers: Vec<(Duration, usize)>,
    /// Values of [`Rpc`], for all methods.
    rpcs: Vec<Box<dyn Any + Send>>,
    pub watches: Vec<Watch>,
    /// Number of watches whose events are never read.
    pub unread_watches: usize,
    pub lock_holds: Vec<LockHold>,
    /// The failed attempts of each request that a client retried across members.
    pub retried_requests: Vec<Vec<FailedAttempt>>,
    /// Leases that a client renewed every second, and until when.
    pub renewed_leases: Vec<(i64, Duration)>,
    pub probes: Vec<Probe>,
    pub backups: Vec<Backup>,
    /// Client requests to replicas.
    pub ledger_rpcs: Vec<LedgerRpc>,
    /// The periods during which faults were active, ordered by end time.
    pub faults: Vec<(Range<Duration>, InjectedFault)>,
    /// Panics, unexpected member exits and missed deadlines: the violated rule and a description.
    pub violations: Vec<(Duration, &'static str, String)>,
    /// The first local and the first cluster-wide violation of Raft's invariants, each with the member.
    pub raft_violations: Vec<(Duration, usize, Violation)>,
    /// The input of the operator-mistake checks, each with its machine.
    pub observations: Vec<(Duration, usize, Observation)>,
    /// The input of the `--members-file` checks, each with its machine.
    pub members_file_events: Vec<(Duration, usize, MembersFileEvent)>,
    /// The first rule about cloned, old or rolled-back volumes that the operator has seen violated, with the machine.
    pub volume_violation: Option<(Duration, usize, &'static str)>,
    /// Whether more voters have lost their data than a cluster with `--members-file` is certain to survive.
    pub may_lose_quorum: bool,
    /// The number of bytes that each link carried up to the end of the last step.
    pub traffic: BTreeMap<(usize, usize), usize>,
    /// Number of snapshot transfers that were started.
    pub snapshots: usize,
    /// The members that started to receive a snapshot, each with the time.
    pub snapshot_receivers: Vec<(Duration, usize)>,
    /// The members that remain at the end of the run.
    pub survivors: Vec<Survivor>,
    pub end: Duration,
}

/// Something that the operator, a self-healing member or a client did or observed on a machine.
#[derive(Clone, Debug)]
pub enum Observation {
    /// An unrelated process has taken over the address, or has released it.
    Stranger(bool),
    /// The machine's files were replaced. Old files are missing entries, which may not be detectable.
    Files {
        are_old: bool,
        by_rollout: bool,
    },
    /// The member bootstraps a cluster with this ID.
    Founds(String),
    Joins {
        cluster: String,
        is_learner: bool,
    },
    Serves,
    PutsAside {
        is_damaged: bool,
    },
    /// Holds the log line, which names a path that was set aside.
    Deletes(#[expect(dead_code, reason = "the report prints it")] String),
    /// This acknowledged key is missing from a linearizable read.
    Lacks(#[expect(dead_code, reason = "the report prints it")] Bytes),
    ReadyAsLearner,
    /// The member exits with status 0, as it does after a manual removal.
    EndsAsRemoved,
    /// The member exits with an error.
    Fails,
}

/// A log entry that a member applied.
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

/// Records that a member is the leader or a follower in a term.
#[derive(Clone, Copy, Debug)]
pub struct Leadership {
    pub at: Duration,
    pub member: usize,
    pub term: u64,
}

/// A request with its response.
#[derive(Clone, Debug)]
pub struct Rpc<M: Method> {
    pub member: usize,
    pub sent_at: Duration,
    pub finished_at: Duration,
    pub request: M,
    pub response: Result<M::Response, ServerError>,
}

/// A request to a replica, from its first attempt to its last response.
#[derive(Clone, Debug)]
pub struct LedgerRpc {
    /// The member that received the last attempt.
    pub member: usize,
    pub time: Range<Duration>,
    pub request: ledger::Request,
    pub response: ledger::Response,
}

/// A watch on one connection.
#[derive(Clone, Debug)]
pub struct Watch {
    pub member: usize,
    /// From the request until the stream closed or the client disconnected.
    pub time: Range<Duration>,
    pub request: WatchCreateRequest,
    pub responses: Vec<(Duration, WatchResponse)>,
}

/// Whether a response cancels a watcher because it is anonymous and auth has been enabled.
pub fn is_denial(response: &WatchResponse) -> bool {
    response.canceled
        && response
            .cancel_reason
            .ends_with("etcdserver: permission denied")
}

/// A period during which a client held a lock or was the leader of an election.
#[derive(Clone, Debug)]
pub struct LockHold {
    pub name: Bytes,
    pub lease: i64,
    /// The period during which the lock was held, from the lock response until the client released it.
    pub time: Range<Duration>,
}

/// A fault, with the members and the disk that it affects.
#[derive(Clone, Debug, PartialEq)]
pub struct InjectedFault {
    pub fault: Fault,
    pub members: Vec<usize>,
    /// `None` for all disks.
    pub disk: Option<Volume>,
}

impl InjectedFault {
    pub fn new(fault: Fault, members: Vec<usize>) -> InjectedFault {
        let disk = None;
        InjectedFault {
            fault,
            members,
            disk,
        }
    }

    pub fn affects_disk(&self, volume: Volume) -> bool {
        self.disk.is_none_or(|disk| disk == volume)
    }
}

/// A request attempt that a member failed to serve.
#[derive(Clone, Debug)]
pub struct FailedAttempt {
    pub member: usize,
    pub time: Range<Duration>,
    /// The path of the method.
    pub method: &'static str,
    pub error: ServerError,
}

/// A readiness probe of a member.
#[derive(Clone, Debug)]
pub struct Probe {
    pub member: usize,
    pub time: Range<Duration>,
    /// The member's response, if there was one.
    pub is_ready: Option<bool>,
    /// The error of a linearizable read, if the member reported ready but then failed to serve the read.
    pub read_error: Option<ServerError>,
}

/// A snapshot that a client has saved and restored.
#[derive(Clone, Debug)]
pub struct Backup {
    pub member: usize,
    /// When the client finished receiving the file.
    pub at: Duration,
    /// The revision that this member had already reported.
    pub min_revision: i64,
    /// All keys of the restored member.
    pub restored: Result<RangeResponse, String>,
}

/// The state of a member after all faults have cleared.
#[derive(Clone, Debug)]
pub struct Survivor {
    pub member: usize,
    /// The result of a put, a linearizable read and a health check.
    pub health: Result<(), ServerError>,
    pub memory_bytes: usize,
}

impl History {
    pub fn add_rpc<M: Method>(&mut self, rpc: Rpc<M>) {
        self.rpcs.push(Box::new(rpc));
    }

    /// When the last fault ended.
    pub fn faults_end(&self) -> Duration {
        self.faults
            .last()
            .map_or(Duration::ZERO, |(period, _)| period.end)
    }

    /// All RPCs of a method.
    pub fn rpcs<M: Method>(&self) -> impl Iterator<Item = &Rpc<M>> {
        self.rpcs.iter().filter_map(|rpc| rpc.downcast_ref())
    }

    /// The successful RPCs of a method, with their responses.
    pub fn responses<M: Method>(&self) -> impl Iterator<Item = (&Rpc<M>, &M::Response)> {
        let rpcs = self.rpcs::<M>();
        rpcs.filter_map(|rpc| Some((rpc, rpc.response.as_ref().ok()?)))
    }
}

impl<M: Method> fmt::Display for Rpc<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let member = self.member;
        let sent_at = Time(self.sent_at);
        let finished_at = Time(self.finished_at);
        writeln!(
            f,
            "{sent_at}  n{member} is asked {}",
            summarize(&self.request)
        )?;
        write!(
            f,
            "{finished_at}  n{member} answers {}",
            summarize(&self.response)
        )
    }
}

impl fmt::Display for LedgerRpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let member = self.member;
        let sent_at = Time(self.time.start);
        let finished_at = Time(self.time.end);
        writeln!(f, "{sent_at}  a client asks {:?}", self.request)?;
        write!(f, "{finished_at}  n{member} answers {:?}", self.response)
    }
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FailedAttempt {
            member,
            time,
            method,
            error,
        } = self;
        let sent_at = Time(time.start);
        let elapsed = time.end - time.start;
        write!(
            f,
            "{sent_at}  n{member} fails {method} after {elapsed:.0?}: {error}"
        )
    }
}

/// Whether an error guarantees that nothing was changed.
pub fn is_rejection(error: &ServerError) -> bool {
    use ServerError::*;
    matches!(
        error,
        Apply(_) | RequestTooLarge | TooManyRequests | NotSupportedForLearner | NoLeader
    )
}

/// Formats a simulated time for the start of a line.
pub struct Time(pub Duration);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:8.3} s", self.0.as_secs_f64())
    }
}

/// Formats a message for humans, omitting unset fields and the dots that pad values.
pub fn summarize(message: &impl fmt::Debug) -> String {
    const UNSET_SUFFIXES: [&str; 5] = [": 0,", ": false,", ": None,", ": [],", ": b\"\","];
    const OMITTED_FIELDS: [&str; 3] = ["cluster_id", "member_id", "raft_term"];
    let text = format!("{message:#?}").replace("..", "");
    let lines = text.lines().map(str::trim);
    let lines = lines.filter(|line| !UNSET_SUFFIXES.iter().any(|suffix| line.ends_with(suffix)));
    let lines = lines.filter(|line| !OMITTED_FIELDS.iter().any(|prefix| line.starts_with(prefix)));
    let text = lines.collect::<Vec<_>>().join(" ");
    text.replace("( ", "(")
        .replace(", )", ")")
        .replace(", }", " }")
        .replace(", ]", " ]")
}

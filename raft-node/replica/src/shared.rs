//! State shared by the handles, threads and tasks of one replica.

use std::{
    collections::BTreeMap,
    future::pending,
    io,
    path::PathBuf,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use raft_node::{ClusterId, MemberId, Message, Node, SharedRecorder};
use raft_node_runtime::founder::Probation;
use tokio::sync::{oneshot, watch};
use transport_core::raftpb::MessageType;

use crate::{
    bookmark::Head,
    error::{Ended, ErrorKind},
    membership::{Beginning, Membership},
    metrics::Latencies,
    state::{Application, View},
    subscription::Subscribers,
    turn::Turn,
    watches::Watches,
};

/// The result that an entry's proposer receives. Only commands have an output.
pub(crate) type Answer<S> = Result<Option<<S as Application>::Output>, ErrorKind>;

/// Size of the request ID range that a replica uses between restarts. The range starts at a random value.
const REQUESTS_MAX: u64 = 1 << 48;

/// Facts read from the directory at startup, which are available before the log is replayed.
pub(crate) struct StartupState {
    /// See [`Membership::history`].
    pub history: u64,
    /// The members known to have run. Even an uncommitted entry proves this.
    pub started: Vec<u64>,
    /// Whether the log contains nothing but the bootstrap of a multi-member cluster. Such a member cannot tell whether
    /// it is new or has been wiped and bootstrapped again.
    pub is_blank: bool,
    /// The other members' URLs according to the log.
    pub urls: Vec<String>,
    /// Whether the log shows that this member bootstrapped a single-member cluster and never added another member.
    pub has_founded_alone: bool,
    pub probation: Probation,
    /// Whether the log has a command, or the cluster continues from an earlier state.
    pub is_written: bool,
    pub beginning: Beginning,
    /// The number of voters in the bookmark.
    pub voters: usize,
}

/// The state's hash after applying the entry at `index`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Hash {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
}

/// How this member's state hash compares with those of the other members.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum HashAgreement {
    /// This member's hash is more common than any other.
    Sound,
    Tied,
    Outvoted,
}

/// A backup request that is waiting for its `Mark::Backup` entry to be applied.
pub(crate) struct BackupWish {
    pub path: PathBuf,
    pub reply: oneshot::Sender<Backup>,
}

pub(crate) enum Backup {
    /// The backup was written, up to this index.
    Written(io::Result<u64>),
    /// The requester must write the backup from this view.
    View(Head, View),
}

pub(crate) struct Shared<S: Application> {
    pub id: MemberId,
    pub cluster: ClusterId,
    /// `None` while a snapshot is being restored, and after shutdown.
    pub state: RwLock<Option<Box<S>>>,
    /// Wakes readers that are waiting for a slow state update. Each waiting reader holds a receiver.
    pub state_is_free: watch::Sender<()>,
    pub past: StartupState,
    /// Whether messages from other members are passed to raft. Until they are, this member can neither vote nor lead
    /// other members.
    pub takes_part: AtomicBool,
    /// Whether a command has been applied in this run.
    pub has_applied_command: AtomicBool,
    /// Another member that has acted as the leader of this [sole](Self::is_alone) member.
    pub other_leader: OnceLock<MemberId>,
    /// Set once the node is running. A weak reference, because the node owns this struct.
    pub node: OnceLock<Weak<Node<Answer<S>>>>,
    /// The membership as of the last applied entry.
    pub membership: RwLock<Membership>,
    pub watches: Watches,
    pub subscribers: Subscribers,
    pub turn: Turn,
    pub latencies: Latencies,
    /// Pending backups, keyed by request ID.
    pub backups: Mutex<BTreeMap<u64, BackupWish>>,
    /// The most recent state hashes, sorted by index.
    pub hashes: Mutex<Vec<Hash>>,
    pub standing: watch::Sender<HashAgreement>,
    /// The members whose hash differed from this member's.
    pub different: Mutex<Vec<u64>>,
    /// Minimum interval between the starts of two hash computations.
    pub hash_pause: Mutex<Duration>,
    /// True until `state_hash` has returned `None`.
    pub offers_hash: AtomicBool,
    /// URLs that override those in the log.
    pub addresses: BTreeMap<MemberId, String>,
    ended: watch::Sender<Option<Ended>>,
    first_request: u64,
    requests: AtomicU64,
}

impl<S: Application> Shared<S> {
    pub(crate) fn new(
        id: MemberId,
        cluster: ClusterId,
        past: StartupState,
        addresses: BTreeMap<MemberId, String>,
        recorder: &SharedRecorder,
    ) -> Self {
        Shared {
            id,
            cluster,
            state: RwLock::new(None),
            state_is_free: watch::Sender::new(()),
            past,
            takes_part: AtomicBool::new(false),
            has_applied_command: AtomicBool::new(false),
            other_leader: OnceLock::new(),
            node: OnceLock::new(),
            membership: RwLock::default(),
            watches: Watches::new(),
            subscribers: Subscribers::new(),
            turn: Turn::new(),
            latencies: Latencies::register(recorder),
            backups: Mutex::default(),
            hashes: Mutex::default(),
            standing: watch::Sender::new(HashAgreement::Sound),
            different: Mutex::default(),
            hash_pause: Mutex::default(),
            offers_hash: AtomicBool::new(true),
            addresses,
            ended: watch::Sender::new(None),
            first_request: rand::random(),
            requests: AtomicU64::new(0),
        }
    }

    pub(crate) fn node(&self) -> Option<Arc<Node<Answer<S>>>> {
        self.node.get()?.upgrade()
    }

    pub(crate) fn membership(&self) -> Membership {
        self.membership.read().clone()
    }

    /// Returns whether this member has always been the cluster's only member. If not, an unknown peer may be
    /// legitimate, because the other members could have added it.
    pub(crate) fn is_alone(&self) -> bool {
        self.past.has_founded_alone && self.membership.read().version <= 1
    }

    /// Returns whether a message is passed to raft. A cluster's only member ignores all messages, because their sender
    /// must belong to an older cluster and must not become this member's leader. It only notes that such a leader exists.
    pub(crate) fn hears(&self, message: &Message) -> bool {
        if !self.is_alone() {
            return self.takes_part.load(Relaxed);
        }
        if matches!(
            message.kind(),
            Some(MessageType::Append | MessageType::Heartbeat)
        ) {
            self.other_leader.get_or_init(|| MemberId(message.from));
        }
        false
    }

    /// Returns whether a member of an older cluster stops this one.
    pub(crate) fn yields_to_strangers(&self) -> bool {
        let is_written = self.past.is_written || self.has_applied_command.load(Relaxed);
        self.past.probation.lasts(is_written) || self.other_leader.get().is_some()
    }

    pub(crate) fn is_diverged(&self) -> bool {
        *self.standing.borrow() != HashAgreement::Sound
    }

    /// Returns the URL to use for a member whose URL in the log is `logged`.
    pub(crate) fn url_of(&self, id: MemberId, logged: String) -> String {
        self.addresses.get(&id).cloned().unwrap_or(logged)
    }

    /// Returns a request ID that is unique across members and restarts.
    pub(crate) fn request_id(&self) -> u64 {
        self.first_request
            .wrapping_add(self.requests.fetch_add(1, Relaxed))
    }

    /// Returns whether this replica may have issued the request since it started.
    pub(crate) fn is_own(&self, request: u64) -> bool {
        request.wrapping_sub(self.first_request) < REQUESTS_MAX
    }

    /// Shuts the member down. The first reason is kept, except that a failure overrides a stop.
    pub(crate) fn end(&self, reason: Ended) {
        self.watches.close();
        self.subscribers.close();
        self.ended.send_if_modified(|ended| {
            let is_news = matches!(
                (&*ended, &reason),
                (None, _) | (Some(Ended::Stopped), Ended::Failed(_))
            );
            if is_news {
                *ended = Some(reason);
            }
            is_news
        });
    }

    pub(crate) fn end_reason(&self) -> Option<Ended> {
        self.ended.borrow().clone()
    }

    pub(crate) async fn ended(&self) -> Ended {
        let mut ended = self.ended.subscribe();
        let reason = ended
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|reason| reason.clone());
        match reason {
            Some(reason) => reason,
            // Unreachable, because `self` owns the sender.
            None => pending().await,
        }
    }
}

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
use raft_node_runtime::bootstrap_guard::Probation;
use tokio::sync::{oneshot, watch};
use transport_core::raftpb::MessageType;

use crate::{
    bookmark::SnapshotHeader,
    error::{ErrorKind, ShutdownReason},
    membership::{BootstrapRecord, Membership},
    metrics::Latencies,
    snapshot_slot::SnapshotSlot,
    state::{Application, View},
    subscription::Subscribers,
    watches::Watches,
};

/// The result that an entry's proposer receives. Only commands have an output.
pub(crate) type ProposalResult<S> = Result<Option<<S as Application>::Output>, ErrorKind>;

/// Size of the request ID range that a replica uses between restarts. The range starts at a random value.
const REQUEST_ID_RANGE: u64 = 1 << 48;

/// Facts read from the directory at startup, which are available before the log is replayed.
pub(crate) struct StartupState {
    /// See [`Membership::history_id`].
    pub history_id: u64,
    /// The members known to have run. Even an uncommitted entry proves this.
    pub started_members: Vec<u64>,
    /// Whether the log contains nothing but the bootstrap of a multi-member cluster. Such a member cannot tell whether
    /// it is new or has been wiped and bootstrapped again.
    pub is_blank: bool,
    /// The other members' URLs according to the log.
    pub urls: Vec<String>,
    /// Whether the log shows that this member bootstrapped a single-member cluster and never added another member.
    pub has_bootstrapped_alone: bool,
    pub probation: Probation,
    /// Whether the log has a command, or the cluster continues from an earlier state.
    pub has_data: bool,
    pub bootstrap_record: BootstrapRecord,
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

impl HashAgreement {
    /// The value of the log field `standing`.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            HashAgreement::Sound => "Sound",
            HashAgreement::Tied => "Tied",
            HashAgreement::Outvoted => "Outvoted",
        }
    }
}

/// A backup request that is waiting for its `Mark::Backup` entry to be applied.
pub(crate) struct BackupRequest {
    pub path: PathBuf,
    pub reply: oneshot::Sender<Backup>,
}

pub(crate) enum Backup {
    /// The backup was written, up to this index.
    Written(io::Result<u64>),
    /// The requester must write the backup from this view.
    View(SnapshotHeader, View),
}

pub(crate) struct Shared<S: Application> {
    pub id: MemberId,
    pub cluster: ClusterId,
    /// `None` while a snapshot is being restored, and after shutdown.
    pub state: RwLock<Option<Box<S>>>,
    /// Wakes readers that are waiting for a slow state update. Each waiting reader holds a receiver.
    pub state_unlocked: watch::Sender<()>,
    pub startup: StartupState,
    /// Whether messages from other members are passed to raft. Until they are, this member can neither vote nor lead
    /// other members.
    pub is_participating: AtomicBool,
    /// Whether a command has been applied in this run.
    pub has_applied_command: AtomicBool,
    /// Another member that has acted as the leader of this [sole](Self::is_sole_member) member.
    pub other_leader: OnceLock<MemberId>,
    /// Set once the node is running. A weak reference, because the node owns this struct.
    pub node: OnceLock<Weak<Node<ProposalResult<S>>>>,
    /// The membership as of the last applied entry.
    pub membership: RwLock<Membership>,
    pub watches: Watches,
    pub subscribers: Subscribers,
    pub snapshot_slot: SnapshotSlot,
    pub latencies: Latencies,
    /// Pending backups, keyed by request ID.
    pub backups: Mutex<BTreeMap<u64, BackupRequest>>,
    /// The most recent state hashes, sorted by index.
    pub hashes: Mutex<Vec<Hash>>,
    pub hash_agreement: watch::Sender<HashAgreement>,
    /// The members whose hash differed from this member's.
    pub differing_members: Mutex<Vec<u64>>,
    /// Minimum interval between the starts of two hash computations.
    pub hash_interval: Mutex<Duration>,
    /// True until `state_hash` has returned `None`.
    pub provides_hash: AtomicBool,
    /// URLs that override those in the log.
    pub addresses: BTreeMap<MemberId, String>,
    shutdown_tx: watch::Sender<Option<ShutdownReason>>,
    first_request_id: u64,
    request_count: AtomicU64,
}

impl<S: Application> Shared<S> {
    pub(crate) fn new(
        id: MemberId,
        cluster: ClusterId,
        startup: StartupState,
        addresses: BTreeMap<MemberId, String>,
        recorder: &SharedRecorder,
    ) -> Self {
        Shared {
            id,
            cluster,
            state: RwLock::new(None),
            state_unlocked: watch::Sender::new(()),
            startup,
            is_participating: AtomicBool::new(false),
            has_applied_command: AtomicBool::new(false),
            other_leader: OnceLock::new(),
            node: OnceLock::new(),
            membership: RwLock::default(),
            watches: Watches::new(),
            subscribers: Subscribers::new(),
            snapshot_slot: SnapshotSlot::new(),
            latencies: Latencies::register(recorder),
            backups: Mutex::default(),
            hashes: Mutex::default(),
            hash_agreement: watch::Sender::new(HashAgreement::Sound),
            differing_members: Mutex::default(),
            hash_interval: Mutex::default(),
            provides_hash: AtomicBool::new(true),
            addresses,
            shutdown_tx: watch::Sender::new(None),
            first_request_id: rand::random(),
            request_count: AtomicU64::new(0),
        }
    }

    pub(crate) fn node(&self) -> Option<Arc<Node<ProposalResult<S>>>> {
        self.node.get()?.upgrade()
    }

    pub(crate) fn membership(&self) -> Membership {
        self.membership.read().clone()
    }

    /// Returns whether this member has always been the cluster's only member. If not, an unknown peer may be
    /// legitimate, because the other members could have added it.
    pub(crate) fn is_sole_member(&self) -> bool {
        self.startup.has_bootstrapped_alone && self.membership.read().version <= 1
    }

    /// Returns whether a message is passed to raft. A cluster's only member ignores all messages, because their sender
    /// must belong to an older cluster and must not become this member's leader. It only notes that such a leader exists.
    pub(crate) fn accepts_message(&self, message: &Message) -> bool {
        if !self.is_sole_member() {
            return self.is_participating.load(Relaxed);
        }
        if matches!(
            message.kind(),
            Some(MessageType::Append | MessageType::Heartbeat)
        ) {
            self.other_leader.get_or_init(|| MemberId(message.from));
        }
        false
    }

    /// Returns whether this member shuts down if it finds that a member of an older cluster is still running.
    pub(crate) fn stops_if_older_cluster_found(&self) -> bool {
        let has_data = self.startup.has_data || self.has_applied_command.load(Relaxed);
        self.startup.probation.is_active(has_data) || self.other_leader.get().is_some()
    }

    pub(crate) fn is_diverged(&self) -> bool {
        *self.hash_agreement.borrow() != HashAgreement::Sound
    }

    /// Returns the URL to use for a member whose URL in the log is `logged_url`.
    pub(crate) fn member_url(&self, id: MemberId, logged_url: String) -> String {
        self.addresses.get(&id).cloned().unwrap_or(logged_url)
    }

    /// Returns a request ID that is unique across members and restarts.
    pub(crate) fn request_id(&self) -> u64 {
        self.first_request_id
            .wrapping_add(self.request_count.fetch_add(1, Relaxed))
    }

    /// Returns whether this replica may have issued the request since it started.
    pub(crate) fn is_local_request(&self, request_id: u64) -> bool {
        request_id.wrapping_sub(self.first_request_id) < REQUEST_ID_RANGE
    }

    /// Shuts the member down. The first reason is kept, except that a failure overrides a stop.
    pub(crate) fn shut_down(&self, reason: ShutdownReason) {
        self.watches.close();
        self.subscribers.close();
        self.shutdown_tx.send_if_modified(|current| {
            let is_changed = matches!(
                (&*current, &reason),
                (None, _) | (Some(ShutdownReason::Stopped), ShutdownReason::Failed(_))
            );
            if is_changed {
                *current = Some(reason);
            }
            is_changed
        });
    }

    pub(crate) fn shutdown_reason(&self) -> Option<ShutdownReason> {
        self.shutdown_tx.borrow().clone()
    }

    pub(crate) async fn wait_for_shutdown(&self) -> ShutdownReason {
        let mut shutdown_rx = self.shutdown_tx.subscribe();
        let reason = shutdown_rx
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

//! What the handles, threads and tasks of one replica share.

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
use raft_node::{ClusterId, MemberId, Node};
use tokio::sync::{oneshot, watch};

use crate::{
    bookmark::Head,
    error::{Ended, ErrorKind},
    membership::{Beginning, Membership},
    state::{Application, View},
    subscription::Subscribers,
    turn::Turn,
    watches::Watches,
};

/// The result of an entry for its proposer. Only a command has an output.
pub(crate) type Answer<S> = Result<Option<<S as Application>::Output>, ErrorKind>;

/// Request ids of one run lie within this distance from its first one, which is random.
const REQUESTS_MAX: u64 = 1 << 48;

/// What the directory has shown at the start. It is known before the log is applied.
pub(crate) struct StartupState {
    /// As [`Membership::history`].
    pub history: u64,
    /// The members that have run. An entry proves that even if it is not committed.
    pub started: Vec<u64>,
    /// Whether the log has several first members and nothing else. A wiped member's log looks the same.
    pub is_blank: bool,
    /// The URLs that the log has for other members.
    pub urls: Vec<String>,
    /// Whether the log has never had another member.
    pub has_founded_alone: bool,
    pub beginning: Beginning,
    /// The number of voters in the bookmark.
    pub voters: usize,
}

/// The hash of the state after an entry.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Hash {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
}

/// What the comparisons say of this member's state.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum HashAgreement {
    /// No other hash is as frequent as its own.
    Sound,
    Tied,
    Outvoted,
}

/// A caller that waits for the mark of its backup.
pub(crate) struct BackupWish {
    pub path: PathBuf,
    pub reply: oneshot::Sender<Backup>,
}

pub(crate) enum Backup {
    /// With its index.
    Written(io::Result<u64>),
    /// The caller writes it.
    View(Head, View),
}

pub(crate) struct Shared<S: Application> {
    pub id: MemberId,
    pub cluster: ClusterId,
    /// `None` while a snapshot replaces it, and after the end.
    pub state: RwLock<Option<Box<S>>>,
    /// Wakes the readers that wait for a slow change of the state. Each of them has a receiver.
    pub state_is_free: watch::Sender<()>,
    pub past: StartupState,
    /// Whether raft gets the messages of other members. Without them, this member neither votes nor leads others.
    pub takes_part: AtomicBool,
    /// Set once the node runs. Weak, because the node keeps this.
    pub node: OnceLock<Weak<Node<Answer<S>>>>,
    /// The members after the last applied entry.
    pub membership: RwLock<Membership>,
    pub watches: Watches,
    pub subscribers: Subscribers,
    pub turn: Turn,
    /// By their request ids.
    pub backups: Mutex<BTreeMap<u64, BackupWish>>,
    /// The last ones, ascending by index.
    pub hashes: Mutex<Vec<Hash>>,
    pub standing: watch::Sender<HashAgreement>,
    /// The members that had another hash.
    pub different: Mutex<Vec<u64>>,
    /// Least time between the begins of two hashes.
    pub hash_pause: Mutex<Duration>,
    /// True until the state has shown that it has no hash.
    pub offers_hash: AtomicBool,
    /// URLs that overrule those of the log.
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
    ) -> Self {
        Shared {
            id,
            cluster,
            state: RwLock::new(None),
            state_is_free: watch::Sender::new(()),
            past,
            takes_part: AtomicBool::new(false),
            node: OnceLock::new(),
            membership: RwLock::default(),
            watches: Watches::new(),
            subscribers: Subscribers::new(),
            turn: Turn::new(),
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

    /// Once this member has had company, others can add members that it does not know yet.
    pub(crate) fn is_alone(&self) -> bool {
        self.past.has_founded_alone && self.membership.read().version <= 1
    }

    /// Whether raft gets messages. Whoever calls a member that is alone is of an older cluster, and must not become its leader.
    pub(crate) fn hears(&self) -> bool {
        self.takes_part.load(Relaxed) && !self.is_alone()
    }

    pub(crate) fn is_diverged(&self) -> bool {
        *self.standing.borrow() != HashAgreement::Sound
    }

    /// Where a member is called that the log has at `logged`.
    pub(crate) fn url_of(&self, id: MemberId, logged: String) -> String {
        self.addresses.get(&id).cloned().unwrap_or(logged)
    }

    /// An id that no other request has, at any member and in any run.
    pub(crate) fn request_id(&self) -> u64 {
        self.first_request
            .wrapping_add(self.requests.fetch_add(1, Relaxed))
    }

    /// Whether this run may have made the request.
    pub(crate) fn is_own(&self, request: u64) -> bool {
        request.wrapping_sub(self.first_request) < REQUESTS_MAX
    }

    /// Ends the member. The first reason stays, unless it is a stop that has failed.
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
            // Impossible: `self` owns the sender.
            None => pending().await,
        }
    }
}

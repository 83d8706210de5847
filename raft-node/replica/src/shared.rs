//! What the handles, threads and tasks of one replica share.

use std::{
    future::pending,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::RwLock;
use raft_node::{ClusterId, MemberId, Node};
use tokio::sync::watch;

use crate::{
    error::{Ended, ErrorKind},
    membership::Membership,
    state::Application,
    watches::Watches,
};

/// The result of an entry for its proposer. Only a command has an output.
pub(crate) type Answer<S> = Result<Option<<S as Application>::Output>, ErrorKind>;

/// Request ids of one run lie within this distance from its first one, which is random.
const REQUESTS_MAX: u64 = 1 << 48;

/// What the directory has shown at the start. It is known before the log is applied.
pub(crate) struct Past {
    /// As [`Membership::history`].
    pub history: u64,
    /// The members that have run. An entry proves that even if it is not committed.
    pub started: Vec<u64>,
    /// Whether the log has several first members and nothing else. A wiped member's log looks the same.
    pub is_blank: bool,
    /// The URLs that the log has for other members.
    pub urls: Vec<String>,
}

pub(crate) struct Shared<S: Application> {
    pub id: MemberId,
    pub cluster: ClusterId,
    /// `None` while a snapshot replaces it, and after the end.
    pub state: RwLock<Option<Box<S>>>,
    /// Wakes the readers that wait for a slow change of the state. Each of them has a receiver.
    pub state_is_free: watch::Sender<()>,
    pub past: Past,
    /// Whether raft gets the messages of other members. Without them, this member neither votes nor leads others.
    pub takes_part: AtomicBool,
    /// Set once the node runs. Weak, because the node keeps this.
    pub node: OnceLock<Weak<Node<Answer<S>>>>,
    /// The members after the last applied entry.
    pub membership: RwLock<Membership>,
    pub watches: Watches,
    ended: watch::Sender<Option<Ended>>,
    first_request: u64,
    requests: AtomicU64,
}

impl<S: Application> Shared<S> {
    pub(crate) fn new(id: MemberId, cluster: ClusterId, past: Past) -> Self {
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

//! Receiver state for a resumable [transfer](super::transfer), kept across its requests.
//!
//! Invariants:
//!
//! * At most one transfer is active, and only one request at a time supplies its data. An unfinished transfer can be
//!   replaced only by a snapshot from the same or a later term.
//! * The resume offset equals the number of database bytes that have been passed to the writer task.
//! * The outcome of a finished transfer is kept, so that a lost response can be repeated and Raft receives the message
//!   only once per term.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard, mpsc, watch};
use tokio_util::sync::CancellationToken;
use transport_core::{MemberId, frame::block::Block, handshake::Verdict};

use super::leader::{KnownLeader, SenderRole};

/// An item that a request handler sends to the writer task.
pub(crate) enum Chunk {
    Plain(Bytes),
    Block(Block),
    /// The database is complete.
    End,
    /// The transfer failed before the database was complete.
    Failed(io::Error),
}

/// Holds the most recent incoming snapshot transfer, if any.
#[derive(Default)]
pub(crate) struct Transfers(Mutex<Option<Arc<Transfer>>>);

/// The state of an incoming snapshot, or its outcome once finished.
pub(crate) struct Transfer {
    pub(crate) id: u64,
    pub(crate) sender: MemberId,
    /// The index of the snapshot.
    pub(crate) index: u64,
    /// The highest Raft term in any request of this transfer.
    pub(crate) term: AtomicU64,
    /// The latest term in which the message was delivered to Raft, or will be delivered by the writer task.
    pub(crate) delivered_term: AtomicU64,
    pub(crate) length: u64,
    /// Number of database bytes received so far. The request that is supplying data holds the lock.
    pub(crate) offset: AsyncMutex<u64>,
    /// Cancels the request that is supplying data, whose connection may have died silently.
    pub(crate) request_cancel: Mutex<CancellationToken>,
    pub(crate) chunks: mpsc::Sender<Chunk>,
    /// `None` until the writer task has finished.
    pub(crate) outcome: watch::Receiver<Option<Result<(), Verdict>>>,
    /// Cancels the writer task, unless it already has the complete database.
    pub(crate) cancel: CancellationToken,
}

impl Transfers {
    pub(crate) fn find(&self, id: u64) -> Option<Arc<Transfer>> {
        self.0.lock().clone().filter(|transfer| transfer.id == id)
    }

    /// Cancels the current transfer in favour of a snapshot from `term`, and replaces it with `next`.
    pub(crate) fn replace(&self, term: u64, next: Option<Arc<Transfer>>) -> Result<(), Verdict> {
        let mut current = self.0.lock();
        if let Some(transfer) = &*current {
            if transfer.term.load(Relaxed) > term && transfer.outcome.borrow().is_none() {
                return Err(save_failed("a newer leader is already sending a snapshot"));
            }
            transfer.cancel.cancel();
        }
        *current = next;
        Ok(())
    }

    /// Cancels the transfer if a member other than its sender is now the leader.
    pub(crate) fn cancel_if_leader_changed(&self, leader: KnownLeader) {
        if let Some(transfer) = &*self.0.lock()
            && leader.role_of(transfer.sender, transfer.term.load(Relaxed)) == SenderRole::Replaced
        {
            transfer.cancel.cancel();
        }
    }

    /// Cancels the current transfer in favour of a non-resumable snapshot.
    pub(crate) fn preempt(&self, term: u64) -> Result<(), Verdict> {
        self.replace(term, None)
    }
}

impl Transfer {
    /// Cancels the request that is currently supplying data, so that the caller's request can replace it. Returns the
    /// locked offset, and a token that is canceled if a later request replaces the caller's.
    pub(crate) async fn take_over(&self) -> (MutexGuard<'_, u64>, CancellationToken) {
        let token = self.cancel.child_token();
        std::mem::replace(&mut *self.request_cancel.lock(), token.clone()).cancel();
        (self.offset.lock().await, token)
    }

    /// Waits for the outcome.
    pub(crate) async fn wait_for_outcome(&self) -> Result<(), Verdict> {
        let mut outcome = self.outcome.clone();
        let result = outcome.wait_for(Option::is_some).await;
        (result.ok().and_then(|outcome| outcome.clone()))
            .unwrap_or(Err(save_failed("the transport is stopped")))
    }
}

/// Builds the response for a database that cannot be stored.
pub(crate) fn save_failed(cause: impl ToString) -> Verdict {
    Verdict::SnapshotUnsaved {
        cause: cause.to_string(),
    }
}

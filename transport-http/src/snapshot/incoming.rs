//! What the receiver of a [transfer](super::transfer) keeps between its requests.
//!
//! Invariants:
//!
//! * There is one transfer, and one request feeds it. Only a snapshot of the same or a later term replaces it unfinished.
//! * Its offset counts exactly the blocks that its task has got.
//! * It stays known after its end, so a lost answer is repeated, and raft gets the message once in each term.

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

/// What a request passes to the writing task.
pub(crate) enum Piece {
    Plain(Bytes),
    Block(Block),
    /// The database is complete.
    End,
    /// It never will be.
    Broken(io::Error),
}

/// The newest transfer to this member.
#[derive(Default)]
pub(crate) struct Transfers(Mutex<Option<Arc<Transfer>>>);

/// A snapshot that is being received, or how it has ended.
pub(crate) struct Transfer {
    pub(crate) id: u64,
    pub(crate) sender: MemberId,
    /// The index of the snapshot.
    pub(crate) index: u64,
    /// The term of its last request.
    pub(crate) term: AtomicU64,
    /// The last term in which raft has got the message, or gets it from the task.
    pub(crate) delivered_term: AtomicU64,
    pub(crate) length: u64,
    /// Locked by the request that feeds the transfer.
    pub(crate) offset: AsyncMutex<u64>,
    /// Ends that request, whose connection may be dead without a sign.
    pub(crate) request: Mutex<CancellationToken>,
    pub(crate) pieces: mpsc::Sender<Piece>,
    /// `None` until the task has ended.
    pub(crate) outcome: watch::Receiver<Option<Result<(), Verdict>>>,
    /// Ends the task, unless it has the whole database.
    pub(crate) cancel: CancellationToken,
}

impl Transfers {
    pub(crate) fn find(&self, id: u64) -> Option<Arc<Transfer>> {
        self.0.lock().clone().filter(|known| known.id == id)
    }

    /// Ends the transfer in favour of a snapshot of this term, and keeps `next` in its place.
    pub(crate) fn replace(&self, term: u64, next: Option<Arc<Transfer>>) -> Result<(), Verdict> {
        let mut known = self.0.lock();
        if let Some(known) = &*known {
            if known.term.load(Relaxed) > term && known.outcome.borrow().is_none() {
                return Err(unsaved("a later leader is sending a snapshot"));
            }
            known.cancel.cancel();
        }
        *known = next;
        Ok(())
    }

    /// Ends the transfer if another member than its sender leads.
    pub(crate) fn end_if_replaced(&self, leader: KnownLeader) {
        if let Some(known) = &*self.0.lock()
            && leader.role_of(known.sender, known.term.load(Relaxed)) == SenderRole::Replaced
        {
            known.cancel.cancel();
        }
    }

    /// Makes way for a snapshot that comes in one request.
    pub(crate) fn give_way(&self, term: u64) -> Result<(), Verdict> {
        self.replace(term, None)
    }
}

impl Transfer {
    /// Ends the request that feeds the transfer. Returns the offset, and what ends the caller in turn.
    pub(crate) async fn take_over(&self) -> (MutexGuard<'_, u64>, CancellationToken) {
        let own = self.cancel.child_token();
        std::mem::replace(&mut *self.request.lock(), own.clone()).cancel();
        (self.offset.lock().await, own)
    }

    /// Waits for the outcome.
    pub(crate) async fn ended(&self) -> Result<(), Verdict> {
        let mut outcome = self.outcome.clone();
        let ended = outcome.wait_for(Option::is_some).await;
        (ended.ok().and_then(|ended| ended.clone()))
            .unwrap_or(Err(unsaved("the transport is stopped")))
    }
}

/// The answer if a database cannot be stored.
pub(crate) fn unsaved(cause: impl ToString) -> Verdict {
    Verdict::SnapshotUnsaved {
        cause: cause.to_string(),
    }
}

//! Shims that keep the API of earlier releases working. The server does not call them.

use kvstore::{ApplyError, Reader};
use node_member_error::Result;

use crate::{
    in_flight::{Account, Acquire, Kind, Permit, ProposalPermit, Stall},
    offload::{DiskThreads, Offload},
};

#[doc(hidden)]
pub use crate::in_flight::{
    Acquire as Taking, CHUNK_BYTES as PIECE_BYTES, Permit as Share, ProposalPermit as ProposalTurn,
};

impl Offload {
    /// Like [`read`](Self::read), but a long read first awaits `acquire_permit`, and holds the resulting permit until it
    /// finishes.
    ///
    /// # Errors
    /// Returns any error from `acquire_permit` or [`read`](Self::read).
    pub async fn read_in_turn<T: Send + 'static, Turn: Send>(
        &self,
        reader: &Reader,
        acquire_permit: impl Future<Output = Result<Turn>> + Send + 'static,
        read: impl Fn(&Reader) -> Result<T, ApplyError> + Send + Sync + 'static,
    ) -> Result<T> {
        Ok(self
            .try_read_with_permit(reader, acquire_permit, read)
            .await?)
    }
}

impl DiskThreads {
    /// Runs work that reads the database. If all threads are busy, the future waits without occupying a thread.
    /// Dropping a waiting future leaves no work queued.
    ///
    /// # Errors
    /// Returns any error from [`Offload::serve`], or a stalled-disk error if no thread becomes available within a
    /// minute.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        Ok(self.try_run(work).await?)
    }
}

impl Stall {
    /// Equivalent to `Stall::default`.
    #[deprecated = "requests and answers stall after the same time; use `Stall::default`"]
    pub fn of_request() -> Stall {
        Stall::default()
    }
}

impl Account {
    #[doc(hidden)]
    pub async fn has_read_answers(&self) -> Result<()> {
        self.wait_for_capacity().await
    }

    #[doc(hidden)]
    pub async fn proposal_turn(&self, bytes: usize, is_urgent: bool) -> Result<ProposalPermit> {
        self.acquire_proposal_permit(bytes, is_urgent).await
    }

    #[doc(hidden)]
    pub fn refused(&self, kind: Kind) {
        self.record_rejection(kind)
    }

    #[doc(hidden)]
    pub fn take(&self, kind: Kind, bytes: usize) -> Acquire {
        self.acquire(kind, bytes)
    }

    #[doc(hidden)]
    pub fn try_take(&self, kind: Kind, bytes: usize) -> Option<Permit> {
        self.try_acquire(kind, bytes)
    }
}

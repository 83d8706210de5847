//! Shims that keep the API of earlier releases working. The server does not call them.

use kvstore::{ApplyError, Reader};
use node_member_error::Result;

use crate::{
    in_flight::Stall,
    offload::{DiskThreads, Offload},
};

impl Offload {
    /// Like [`read`](Self::read), but a long read first awaits `turn`, and holds the resulting permit until it
    /// finishes.
    ///
    /// # Errors
    /// Returns any error from `turn` or [`read`](Self::read).
    pub async fn read_in_turn<T: Send + 'static, Turn: Send>(
        &self,
        reader: &Reader,
        turn: impl Future<Output = Result<Turn>> + Send + 'static,
        read: impl Fn(&Reader) -> Result<T, ApplyError> + Send + Sync + 'static,
    ) -> Result<T> {
        Ok(self.try_read_in_turn(reader, turn, read).await?)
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

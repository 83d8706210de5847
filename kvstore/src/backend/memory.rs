//! An in-memory backend for tests and examples.

use std::sync::Arc;

use super::{
    Backend, BackendError, Batch, CommitOutcome, Defragmentation, View, bolt::BoltBackend,
};
use crate::bolt::disk::MemoryDisk;

/// Size of the page cache. It can be small, because reading a page from the in-memory file is almost as fast.
const CACHE_BYTES: usize = 1 << 20;

/// An in-memory database. Its contents are lost when the process exits.
pub struct MemoryBackend(BoltBackend);

impl Default for MemoryBackend {
    fn default() -> Self {
        let backend = BoltBackend::with_disk(MemoryDisk::default(), CACHE_BYTES);
        MemoryBackend(backend.expect("an empty file in memory becomes a database"))
    }
}

impl Backend for MemoryBackend {
    fn commit(&self, batch: &Batch) -> Result<(), BackendError> {
        self.0.commit(batch)
    }

    fn commit_below(&self, batch: &Batch, limit: u64) -> Result<CommitOutcome, BackendError> {
        self.0.commit_below(batch, limit)
    }

    fn commit_parts(
        &self,
        batch: &Batch,
        parts: usize,
        part: &dyn Fn(usize) -> Batch,
    ) -> Result<(), BackendError> {
        self.0.commit_parts(batch, parts, part)
    }

    fn view(&self) -> Result<Arc<dyn View>, BackendError> {
        self.0.view()
    }

    fn size(&self) -> u64 {
        self.0.size()
    }

    fn set_quota(&self, bytes: Option<u64>) {
        self.0.set_quota(bytes);
    }

    fn size_in_use(&self) -> u64 {
        self.0.size_in_use()
    }

    fn defragment(&self, progress: &mut Defragmentation) -> Result<bool, BackendError> {
        self.0.defragment(progress)
    }
}

//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use std::time::Duration;

use transport_core::{MemberId, raftpb::Entry};

use crate::{
    ApplyError, BlockReason, Cancellation, Deferred, FatalError, KeyInterval, PendingCommit,
    Reader, Store, StoreConfig, Stored, StreamedResponse,
    backend::{BackendError, bolt::BoltBackend},
    bolt::disk::Disk,
    membership::MembershipError,
    pb::etcdserverpb::{RangeRequest, RangeResponse},
    salvage::{Inspection, Rebuilt},
    watch::WatchHub,
};

#[doc(hidden)]
pub use crate::{
    BlockReason as Obstacle, Cancellation as Pace, SideEffect as Duty,
    backend::{ALL_ROWS as WHOLE, CommitOutcome as Fit},
    mvcc::StreamedResponse as Answer,
    salvage::{Defect as Flaw, Inspection as Survey, inspect as survey, modified_keys as keys_of},
};

impl BoltBackend {
    #[doc(hidden)]
    pub fn on(disk: impl Disk, cache_bytes: usize) -> Result<Self, BackendError> {
        Self::with_disk(disk, cache_bytes)
    }
}

impl StoreConfig {
    #[doc(hidden)]
    pub fn fit_into(&mut self, memory_bytes: u64) {
        self.scale_to_memory_limit(memory_bytes)
    }
}

impl MembershipError {
    #[doc(hidden)]
    pub fn refusal(&self) -> Option<ApplyError> {
        self.to_apply_error()
    }
}

impl StreamedResponse {
    #[doc(hidden)]
    pub fn piece_bytes_max(&self, bytes: usize) -> usize {
        self.max_chunk_bytes(bytes)
    }
}

impl Reader {
    #[doc(hidden)]
    pub fn answer(&self, deferred: &Deferred) -> Result<StreamedResponse, ApplyError> {
        self.stream_response(deferred)
    }

    #[doc(hidden)]
    pub fn begin_flush(&self) -> PendingCommit {
        self.start_flush()
    }

    #[doc(hidden)]
    pub fn defragmentation_obstacle(&self) -> Option<BlockReason> {
        self.defragmentation_block_reason()
    }

    #[doc(hidden)]
    pub fn each_size(
        &self,
        interval: KeyInterval<'_>,
        visit: &mut dyn FnMut(&[u8], u64),
    ) -> Result<(), ApplyError> {
        self.for_each_size(interval, visit)
    }

    #[doc(hidden)]
    pub fn paced(&self, cancellation: Cancellation) -> Reader {
        self.with_cancellation(cancellation)
    }

    #[doc(hidden)]
    pub fn range_part(&self, request: &RangeRequest) -> Result<RangeResponse, ApplyError> {
        self.range_page(request)
    }

    #[doc(hidden)]
    pub fn range_part_within(
        &self,
        request: &RangeRequest,
        bytes: usize,
    ) -> Result<RangeResponse, ApplyError> {
        self.range_page_within(request, bytes)
    }
}

impl Inspection {
    #[doc(hidden)]
    pub fn is_unnamed(&self) -> bool {
        self.is_unreferenced()
    }
}

impl Rebuilt {
    #[doc(hidden)]
    pub fn difference_beside_keys(
        &self,
        other: &Rebuilt,
    ) -> Result<Option<&'static str>, BackendError> {
        self.non_key_difference(other)
    }
}

impl Store {
    #[doc(hidden)]
    pub fn apply_alone(
        &mut self,
        local_id: MemberId,
        entries: &[Entry],
    ) -> Result<bool, FatalError> {
        self.apply_without_raft(local_id, entries)
    }

    #[doc(hidden)]
    pub fn took(&self) -> Duration {
        self.last_apply_duration()
    }
}

impl Stored {
    #[doc(hidden)]
    pub fn lacks_requests(&self, entries: &[Entry]) -> bool {
        self.has_unapplied_requests(entries)
    }
}

impl WatchHub {
    #[doc(hidden)]
    pub async fn behind(&self) {
        self.wait_unsynced().await
    }
}

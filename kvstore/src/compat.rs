//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::ApplyError;
use crate::BlockReason;
#[doc(hidden)]
pub use crate::BlockReason as Obstacle;
use crate::Cancellation;
#[doc(hidden)]
pub use crate::Cancellation as Pace;
use crate::Deferred;
use crate::FatalError;
use crate::KeyInterval;
use crate::PendingCommit;
use crate::Reader;
#[doc(hidden)]
pub use crate::SideEffect as Duty;
use crate::Store;
use crate::StoreConfig;
use crate::Stored;
use crate::StreamedResponse;
#[doc(hidden)]
pub use crate::backend::ALL_ROWS as WHOLE;
use crate::backend::BackendError;
#[doc(hidden)]
pub use crate::backend::CommitOutcome as Fit;
use crate::backend::bolt::BoltBackend;
use crate::membership::MembershipError;
#[doc(hidden)]
pub use crate::mvcc::StreamedResponse as Answer;
#[doc(hidden)]
pub use crate::salvage::Defect as Flaw;
use crate::salvage::Inspection;
#[doc(hidden)]
pub use crate::salvage::Inspection as Survey;
#[doc(hidden)]
pub use crate::salvage::inspect as survey;
#[doc(hidden)]
pub use crate::salvage::modified_keys as keys_of;
use crate::watch::WatchHub;
use crate::{
    bolt::disk::Disk,
    pb::etcdserverpb::{RangeRequest, RangeResponse},
    salvage::Rebuilt,
};
use std::time::Duration;
use transport_core::{MemberId, raftpb::Entry};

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

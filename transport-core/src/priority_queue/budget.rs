//! Memory limits for priority queues: per-queue limits, and a process-wide limit shared by all bulk queues.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// Default size limit for a control queue, in bytes. At about 250 bytes per control message, the queue holds four times
/// as many messages as etcd's.
pub const CONTROL_BYTES: usize = 4 << 20;

/// Default size limit for a bulk queue, in bytes. This is 64 ms of traffic at 1 GB/s. For comparison, Raft's own flow
/// control allows 512 in-flight appends of 1 MiB per follower.
pub const BULK_BYTES: usize = 64 << 20;

/// Default size limit, in bytes, for the bulk queue of the pipeline, which sends one POST per message. The limit is
/// small because the pipeline is only a slow fallback.
pub const PIPELINE_BYTES: usize = 16 << 20;

/// Default limit on the combined size of all bulk queues in a process, in bytes.
pub const PROCESS_BYTES: usize = 512 << 20;

/// The limits of one priority queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Maximum size of the control queue, in bytes.
    pub control_bytes: usize,
    /// Maximum size of the bulk queue, in bytes.
    pub bulk_bytes: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Budget {
            control_bytes: CONTROL_BYTES,
            bulk_bytes: BULK_BYTES,
        }
    }
}

/// A memory budget shared by several priority queues. Clones refer to the same budget.
#[derive(Clone, Debug)]
pub struct SharedBudget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    used: AtomicUsize,
    bytes_max: usize,
}

impl SharedBudget {
    /// Creates a budget of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> SharedBudget {
        let used = AtomicUsize::new(0);
        SharedBudget(Arc::new(BudgetState { used, bytes_max }))
    }

    /// Reserves `bytes` if enough of the budget is available. A completely unused budget grants any amount, so that a
    /// very large message can still be sent.
    pub fn try_reserve(&self, bytes: usize) -> bool {
        self.reserve_if(bytes, |used, sum| used == 0 || sum <= self.0.bytes_max)
    }

    /// Like `try_reserve`, but never exceeds the limit, even if the budget is unused.
    pub(super) fn try_reserve_within_limit(&self, bytes: usize) -> bool {
        self.reserve_if(bytes, |_, sum| sum <= self.0.bytes_max)
    }

    fn reserve_if(&self, bytes: usize, is_allowed: impl Fn(usize, usize) -> bool) -> bool {
        let update = |used: usize| {
            let sum = used.saturating_add(bytes);
            is_allowed(used, sum).then_some(sum)
        };
        let used = &self.0.used;
        used.try_update(Ordering::Relaxed, Ordering::Relaxed, update)
            .is_ok()
    }

    /// Releases previously reserved bytes.
    pub fn release(&self, bytes: usize) {
        let before = self.0.used.fetch_sub(bytes, Ordering::Relaxed);
        debug_assert!(before >= bytes, "more bytes returned than taken");
    }

    /// Bytes in use.
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::Relaxed)
    }
}

impl Default for SharedBudget {
    fn default() -> Self {
        SharedBudget::new(PROCESS_BYTES)
    }
}

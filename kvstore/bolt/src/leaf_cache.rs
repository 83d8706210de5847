//! Caches the leaves from which scattered rows were read.
//!
//! Rows are stored in the order in which they were written, so a range of keys visits each leaf many times, for one row
//! each. Every page ID has one slot, which it shares with distant IDs, and a new leaf replaces the previous one. For reads
//! in random order, that is as good as evicting the least recently used leaf, and it needs no bookkeeping.
//!
//! Invariant: the cache holds at most one page per slot, so it never exceeds its budget.

use std::sync::OnceLock;

use parking_lot::Mutex;

use super::page::Page;

type Slot = Mutex<Option<Page>>;

/// Memory overhead per leaf, in bytes: its slot and its reference counter.
const OVERHEAD_BYTES: usize = size_of::<Slot>() + 32;

/// A thread-safe cache of leaves that are one page long.
#[derive(Default)]
pub(super) struct LeafCache {
    /// Allocated on the first insertion.
    slots: OnceLock<Box<[Slot]>>,
    capacity: usize,
    page_size: usize,
}

impl LeafCache {
    pub(super) fn new(budget_bytes: usize, page_size: usize) -> LeafCache {
        LeafCache {
            slots: OnceLock::new(),
            capacity: budget_bytes / (page_size + OVERHEAD_BYTES),
            page_size,
        }
    }

    pub(super) fn get(&self, page_id: u64) -> Option<Page> {
        let slot = self.slot(page_id)?.lock();
        slot.as_ref().filter(|leaf| leaf.id == page_id).cloned()
    }

    /// Caches a leaf that has an allocation of its own, if its slot is free or `may_evict` is set. Longer leaves are ignored.
    pub(super) fn insert(&self, leaf: &Page, may_evict: bool) {
        if self.capacity == 0 || leaf.as_ref().len() != self.page_size {
            return;
        }
        self.slots
            .get_or_init(|| (0..self.capacity).map(|_| Slot::default()).collect());
        let slot = self.slot(leaf.id).map(Slot::lock);
        // The previous leaf is freed after the lock has been released.
        let _previous = slot
            .filter(|slot| may_evict || slot.is_none())
            .map(|mut slot| slot.replace(leaf.clone()));
    }

    pub(super) fn remove(&self, page_id: u64) {
        let take = |slot: &Slot| slot.lock().take_if(|leaf| leaf.id == page_id);
        let _previous = self.slot(page_id).and_then(take);
    }

    fn slot(&self, page_id: u64) -> Option<&Slot> {
        let slots = self.slots.get()?;
        Some(&slots[page_id as usize % slots.len()])
    }
}

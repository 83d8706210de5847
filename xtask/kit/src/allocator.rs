//! An allocator that counts for the whole process. A test binary that installs it must have only one test.

#![allow(unsafe_code)]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The system's allocator, with counters.
pub struct CountingAllocator;

/// The size of all current allocations.
pub static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The highest value of [`LIVE_BYTES`] since this counter was last set.
pub static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The number of allocations so far.
pub static ALLOCATION_COUNT: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call is passed unchanged to the system's allocator, and the counters do not touch the memory.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATION_COUNT.fetch_add(1, Relaxed);
        let live = LIVE_BYTES.fetch_add(layout.size(), Relaxed) + layout.size();
        PEAK_BYTES.fetch_max(live, Relaxed);
        // SAFETY: the caller fulfils the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Relaxed);
        // SAFETY: the caller fulfils the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
    // The default `realloc` allocates a new block and copies, so both blocks count together.
}

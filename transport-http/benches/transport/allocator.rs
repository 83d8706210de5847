//! The server's allocator, wrapped to count allocations.

#![allow(unsafe_code)]

use std::{
    alloc::{GlobalAlloc, Layout},
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use mimalloc::MiMalloc;

pub(crate) struct CountingAllocator;

/// The allocations of one thread, in a cache line of their own. A shared counter would add to the measured time.
#[repr(align(128))]
struct ThreadCounter(AtomicU64);

/// Beyond this many threads, some share a counter and may lose counts.
const MAX_THREADS: usize = 512;

static COUNTS: [ThreadCounter; MAX_THREADS] =
    [const { ThreadCounter(AtomicU64::new(0)) }; MAX_THREADS];
static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD_COUNTER: &'static ThreadCounter = &COUNTS[THREADS.fetch_add(1, Relaxed) % MAX_THREADS];
}

fn count_allocation() {
    THREAD_COUNTER.with(|ThreadCounter(counter)| counter.store(counter.load(Relaxed) + 1, Relaxed));
}

/// Returns the number of allocations that the process has made. A reallocation counts as one.
pub(crate) fn allocations() -> u64 {
    COUNTS
        .iter()
        .map(|ThreadCounter(count)| count.load(Relaxed))
        .sum()
}

// SAFETY: every call is passed unchanged to the inner allocator, and the counter does not touch the memory.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count_allocation();
        // SAFETY: the caller fulfils the contract of `alloc`.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller fulfils the contract of `dealloc`.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count_allocation();
        // SAFETY: the caller fulfils the contract of `alloc_zeroed`.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count_allocation();
        // SAFETY: the caller fulfils the contract of `realloc`.
        unsafe { MiMalloc.realloc(pointer, layout, size) }
    }
}

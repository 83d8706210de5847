//! An allocator that tracks the memory usage of each simulated process.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    ptr,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use super::{PROCESS, SIMULATED};
use crate::scheduler::ProcessId;

/// Maximum number of processes that are tracked separately. A run starts a few dozen.
const MAX_PROCESSES: usize = 4096;

static ALLOCATED_BYTES: [AtomicUsize; MAX_PROCESSES] =
    [const { AtomicUsize::new(0) }; MAX_PROCESSES];

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// The number of bytes that a process has allocated and that have not been freed yet.
pub fn allocated_bytes(process: ProcessId) -> usize {
    counter(process).load(Relaxed)
}

fn counter(process: ProcessId) -> &'static AtomicUsize {
    &ALLOCATED_BYTES[process % MAX_PROCESSES]
}

/// Stores the owning process in front of each block, because another process may free it.
struct CountingAllocator;

/// The layout of a block with its owner, and the offset of the block.
fn with_owner(layout: Layout) -> Option<(Layout, usize)> {
    Layout::new::<ProcessId>().extend(layout).ok()
}

// SAFETY: each block is part of a block from the system allocator, and has the requested size and alignment.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some((full_layout, offset)) = with_owner(layout) else {
            return ptr::null_mut();
        };
        // SAFETY: the size is not zero.
        let start = unsafe { System.alloc(full_layout) };
        if start.is_null() {
            return start;
        }
        let owner = if SIMULATED.get() { PROCESS.get() } else { 0 };
        counter(owner).fetch_add(layout.size(), Relaxed);
        // SAFETY: `full_layout` has the owner at its start, and the block at `offset`.
        unsafe {
            start.cast::<ProcessId>().write(owner);
            start.add(offset)
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: `alloc` returned this block for this layout, so it computed the same full layout and wrote the owner.
        unsafe {
            let (full_layout, offset) = with_owner(layout).unwrap_unchecked();
            let start = block.sub(offset);
            counter(start.cast::<ProcessId>().read()).fetch_sub(layout.size(), Relaxed);
            System.dealloc(start, full_layout);
        }
    }
}

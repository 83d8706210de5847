//! An allocator that counts the memory of each simulated process.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    ptr,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use super::{PROCESS, SIMULATED};
use crate::scheduler::ProcessId;

/// Most processes that are told apart. A run starts a few dozen.
const PROCESSES_MAX: usize = 4096;

static BYTES: [AtomicUsize; PROCESSES_MAX] = [const { AtomicUsize::new(0) }; PROCESSES_MAX];

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Bytes that a process has allocated, and that are not freed yet.
pub fn of(process: ProcessId) -> usize {
    account(process).load(Relaxed)
}

fn account(process: ProcessId) -> &'static AtomicUsize {
    &BYTES[process % PROCESSES_MAX]
}

/// Writes the owner before each block, because another process may free it.
struct Counting;

/// The layout of a block with its owner, and the offset of the block.
fn with_owner(layout: Layout) -> Option<(Layout, usize)> {
    Layout::new::<ProcessId>().extend(layout).ok()
}

// SAFETY: each block is a part of one of the system's allocator, with the size and alignment that were asked for.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some((whole, offset)) = with_owner(layout) else {
            return ptr::null_mut();
        };
        // SAFETY: the size is not zero.
        let start = unsafe { System.alloc(whole) };
        if start.is_null() {
            return start;
        }
        let owner = if SIMULATED.get() { PROCESS.get() } else { 0 };
        account(owner).fetch_add(layout.size(), Relaxed);
        // SAFETY: `whole` has the owner at its start, and the block at `offset`.
        unsafe {
            start.cast::<ProcessId>().write(owner);
            start.add(offset)
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: `alloc` has returned this block for this layout, so it has computed the same and written the owner.
        unsafe {
            let (whole, offset) = with_owner(layout).unwrap_unchecked();
            let start = block.sub(offset);
            account(start.cast::<ProcessId>().read()).fetch_sub(layout.size(), Relaxed);
            System.dealloc(start, whole);
        }
    }
}

//! The allocator of the process, mimalloc, and what keeps a small member small.

use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Time between two returns of freed memory. Memory that is needed again costs a page fault for each page.
const RETURN_INTERVAL: Duration = Duration::from_secs(4);

/// Huge pages double the memory of a small member. mimalloc asks for none, but some systems give them unasked. If the
/// system refuses this, the member is only larger.
pub(crate) fn refuse_huge_pages() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Returns freed memory to the system, until it is dropped. mimalloc has no thread for that, and does it only during
/// later work.
///
/// A call returns the free memory that all threads share, and what its own thread has kept. Each other thread keeps a few
/// MB for its next allocations.
pub(crate) async fn return_freed_memory() {
    loop {
        tokio::time::sleep(RETURN_INTERVAL).await;
        // SAFETY: the function takes no pointer, and any thread may call it at any time.
        #[expect(unsafe_code, reason = "the crate `mimalloc` does not wrap this call")]
        unsafe {
            libmimalloc_sys::mi_collect(true);
        }
    }
}

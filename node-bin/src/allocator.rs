//! The global allocator (mimalloc), and the tuning that keeps a small member's memory use low.

use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Interval at which freed memory is returned to the OS. Reusing returned memory costs a page fault per page.
const RETURN_INTERVAL: Duration = Duration::from_secs(4);

/// Disables transparent huge pages, which double a small member's memory use. mimalloc does not request them, but some
/// systems enable them by default. If this fails, the member just uses more memory.
pub(crate) fn refuse_huge_pages() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Periodically returns freed memory to the OS, until the future is dropped. mimalloc has no background thread, and
/// otherwise does this only during later allocator calls.
///
/// Each collection releases the free memory that all threads share, as well as the calling thread's own cache. Every
/// other thread keeps a few MB for its next allocations.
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

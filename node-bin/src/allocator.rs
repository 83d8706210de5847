//! The global allocator (mimalloc), and the tuning that keeps a small member's memory use low.

use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Interval at which freed memory is returned to the OS. Reusing returned memory costs a page fault per page.
const PURGE_INTERVAL: Duration = Duration::from_secs(4);

/// How many milliseconds freed memory is kept below each memory limit.
const PURGE_DELAYS: [(u64, std::ffi::c_long); 2] = [(256 << 20, 0), (512 << 20, 10)];

/// Makes the allocator fit into a small memory limit. By default, it keeps freed memory for a second, in which a follower
/// that is catching up frees more than 100 MiB. Even 10 ms add 40 MiB. `MIMALLOC_PURGE_DELAY` still takes precedence.
pub(crate) fn tune_for_memory_limit(limit_bytes: Option<u64>) {
    let is_below = |(limit, _): &(u64, _)| limit_bytes.is_some_and(|bytes| bytes < *limit);
    if let Some((_, delay)) = PURGE_DELAYS.into_iter().find(is_below)
        && std::env::var_os("MIMALLOC_PURGE_DELAY").is_none()
    {
        // Setting an option is not thread-safe, but no other thread has been started yet.
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, delay);
    }
}

/// Disables transparent huge pages, which double a small member's memory use. mimalloc does not request them, but some
/// systems enable them by default. If this fails, the member just uses more memory.
pub(crate) fn disable_huge_pages() {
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
        tokio::time::sleep(PURGE_INTERVAL).await;
        mimalloc::collect(true);
    }
}

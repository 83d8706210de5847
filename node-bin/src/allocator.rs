//! The global allocator (mimalloc), and the tuning that keeps a small member's memory use low.

use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Interval at which freed memory is returned to the OS. Reusing returned memory costs a page fault per page.
const PURGE_INTERVAL: Duration = Duration::from_secs(4);

/// Below this memory limit, freed memory is returned to the OS promptly.
const SMALL_LIMIT_BYTES: u64 = 512 << 20;
/// mimalloc's `mi_option_purge_delay`, which the bindings do not name.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
const SMALL_PURGE_DELAY_MS: std::ffi::c_long = 10;

/// Makes the allocator fit into a small memory limit. By default, it keeps freed memory for a second, in which a follower
/// that is catching up frees more than 100 MiB. `MIMALLOC_PURGE_DELAY` still takes precedence.
pub(crate) fn tune_for_memory_limit(limit_bytes: Option<u64>) {
    let is_small = limit_bytes.is_some_and(|bytes| bytes < SMALL_LIMIT_BYTES);
    if is_small && std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        // SAFETY: the function takes no pointer. It is not thread-safe, but no other thread has been started yet.
        #[expect(unsafe_code, reason = "the crate `mimalloc` does not wrap this call")]
        unsafe {
            libmimalloc_sys::mi_option_set(PURGE_DELAY, SMALL_PURGE_DELAY_MS);
        }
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
        // SAFETY: the function takes no pointer, and any thread may call it at any time.
        #[expect(unsafe_code, reason = "the crate `mimalloc` does not wrap this call")]
        unsafe {
            libmimalloc_sys::mi_collect(true);
        }
    }
}

#[cfg(test)]
mod tests {
    /// An update of mimalloc could renumber its options.
    #[test]
    fn the_purge_delay_option_has_its_default_of_one_second() {
        // SAFETY: the function takes no pointer, and no test sets an option.
        #[expect(unsafe_code, reason = "the crate `mimalloc` does not wrap this call")]
        let delay_ms = unsafe { libmimalloc_sys::mi_option_get(super::PURGE_DELAY) };
        assert_eq!(delay_ms, 1000);
    }
}

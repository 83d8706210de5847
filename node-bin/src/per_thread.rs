//! A value for each thread, so that threads which use theirs at the same time write to no common memory.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread::available_parallelism,
};

/// Threads share a value if there are more of them than about this many for each core.
const VALUES_PER_CORE: usize = 2;

/// The values. Their number is a power of two, because a division takes longer than to count.
pub(crate) struct PerThread<T>(Box<[Padded<T>]>);

/// A value has cache lines of its own. Processors load them in pairs.
#[derive(Default)]
#[repr(align(128))]
struct Padded<T>(T);

impl<T: Default> Default for PerThread<T> {
    fn default() -> Self {
        let cores = available_parallelism().map_or(1, usize::from);
        let count = (cores * VALUES_PER_CORE).next_power_of_two();
        PerThread((0..count).map(|_| Padded::default()).collect())
    }
}

impl<T> PerThread<T> {
    /// The value of this thread.
    pub fn own(&self) -> &T {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static THREAD: usize = THREADS.fetch_add(1, Relaxed));
        let thread = THREAD.with(|thread| *thread);
        &self.0[thread & (self.0.len() - 1)].0
    }

    /// The values of all threads.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|Padded(value)| value)
    }
}

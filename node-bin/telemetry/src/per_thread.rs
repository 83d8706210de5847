//! One value per thread, so that threads do not contend for a cache line.

use std::sync::{
    LazyLock,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// Number of slots to allocate per CPU core. If there are more threads than slots, some threads share a slot.
const VALUES_PER_CORE: usize = 2;

/// Per-thread values. The count is a power of two, so that indexing uses a mask instead of a division.
pub struct PerThread<T>(Box<[Padded<T>]>);

/// Pads a value to two cache lines, because processors fetch them in pairs.
#[derive(Default)]
#[repr(align(128))]
struct Padded<T>(T);

impl<T: Default> Default for PerThread<T> {
    fn default() -> Self {
        // Counting the cores reads several files, which is too slow to repeat for each of a new peer's metrics.
        static CORES: LazyLock<usize> = LazyLock::new(node_host::threads::cores);
        let count = (*CORES * VALUES_PER_CORE).next_power_of_two();
        PerThread((0..count).map(|_| Padded::default()).collect())
    }
}

impl<T> PerThread<T> {
    /// Returns the current thread's value.
    pub fn own(&self) -> &T {
        static NEXT_THREAD_INDEX: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static THREAD_INDEX: usize = NEXT_THREAD_INDEX.fetch_add(1, Relaxed));
        let thread = THREAD_INDEX.with(|thread| *thread);
        &self.0[thread & (self.0.len() - 1)].0
    }

    /// The values of all threads.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|Padded(value)| value)
    }
}

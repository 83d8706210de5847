//! The number of cores that thread pools and per-core buffers are sized for.
//!
//! Every thread has a stack and an allocator cache, and every core adds buffers for reads in progress. A container with
//! a small memory limit and no CPU limit sees all cores of its node, so sizing by cores alone would exhaust its memory.

use std::thread::available_parallelism;

use crate::memory;

/// Bytes of the memory limit that are needed for each core that is counted. The threads of a busy core use about a
/// tenth of this amount.
const MEMORY_PER_CORE: u64 = 128 << 20;
/// A low memory limit never reduces the core count below this, so that one long read cannot occupy every thread.
const CORES_MIN: usize = 2;

/// The available cores, or fewer if the memory limit is low. Reads files in `/proc` and `/sys`.
pub fn cores() -> usize {
    let available = available_parallelism().map_or(1, usize::from);
    cores_within(available, memory::limit())
}

fn cores_within(available: usize, memory_limit: Option<u64>) -> usize {
    let affordable = memory_limit.and_then(|limit| usize::try_from(limit / MEMORY_PER_CORE).ok());
    affordable.map_or(available, |cores| available.min(cores.max(CORES_MIN)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_memory_limit_reduces_the_cores() {
        for (available, limit_mib, expected) in [
            (64, None, 64),
            (64, Some(160), 2),
            (64, Some(1024), 8),
            (64, Some(65_536), 64),
            (2, Some(64), 2),
            (1, Some(64), 1),
        ] {
            let limit = limit_mib.map(|mib: u64| mib << 20);
            assert_eq!(cores_within(available, limit), expected, "{limit_mib:?}");
        }
    }
}

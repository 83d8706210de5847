//! The sizes and scheduling priorities of thread pools.
//!
//! Every thread has a stack and an allocator cache, and every core adds buffers for reads in progress. A container with
//! a small memory limit and no CPU limit sees all cores of its node, so sizing by cores alone would exhaust its memory.

use std::{env, thread::available_parallelism};

use procfs_core::{FromRead, process::Status};

use crate::memory;

/// Bytes of the memory limit that are needed for each core that is counted. The threads of a busy core use about a
/// tenth of this amount.
const MEMORY_PER_CORE: u64 = 128 << 20;
/// A low memory limit never reduces the core count below this, so that one long read cannot occupy every thread.
const MIN_CORES: usize = 2;
/// How much bulk work raises a thread's nice value. At 5, the thread gets a third of a normal thread's share of a busy
/// core. At 10, lists were slower than etcd's next to busy processes.
const BULK_NICENESS: i32 = 5;

/// Lowers the calling thread's scheduling priority for bulk work. This does nothing except on Linux, because other
/// systems would apply it to the whole process.
///
/// The change cannot be undone without privileges, and new threads inherit it. The thread must therefore be dedicated to
/// bulk work and must not spawn others.
pub fn lower_priority() {
    if cfg!(target_os = "linux") && may_set_priority() {
        // If the call is rejected, the work runs at normal priority.
        let _ = rustix::process::nice(BULK_NICENESS);
    }
}

/// Returns whether it is safe to try `setpriority`. systemd kills a service that makes a filtered system call, and many
/// hardened units filter this one (`~@resources`). A process cannot inspect its filter, so such a unit has to opt in.
fn may_set_priority() -> bool {
    let is_unfiltered =
        || Status::from_file("/proc/self/status").is_ok_and(|status| status.seccomp == Some(0));
    let setting = env::var("NODE_BIN_SETPRIORITY").unwrap_or_default();
    match &*setting.to_ascii_lowercase() {
        "true" | "t" | "1" => true,
        "false" | "f" | "0" => false,
        "" => env::var_os("INVOCATION_ID").is_none() || is_unfiltered(),
        _ => {
            tracing::warn!(
                value = setting,
                "NODE_BIN_SETPRIORITY must be true or false; assuming false"
            );
            false
        }
    }
}

/// The available cores, or fewer if the memory limit is low. Reads files in `/proc` and `/sys`.
pub fn cores() -> usize {
    let available = available_parallelism().map_or(1, usize::from);
    cores_within(available, memory::limit())
}

fn cores_within(available: usize, memory_limit: Option<u64>) -> usize {
    let cores_by_memory =
        memory_limit.and_then(|limit| usize::try_from(limit / MEMORY_PER_CORE).ok());
    cores_by_memory.map_or(available, |cores| available.min(cores.max(MIN_CORES)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_memory_limit_reduces_the_number_of_cores_used() {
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

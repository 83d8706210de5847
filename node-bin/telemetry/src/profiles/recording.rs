//! Samples the process's stacks and resolves their symbols.
//!
//! A signal interrupts whichever thread is using the CPU, including the Raft thread. The `rpprof` handler unwinds that
//! stack using preloaded tables. It does not allocate, and it skips the sample if its lock is held.
//!
//! Invariant: everything here blocks, so it runs on a thread that serves no sockets.

use std::{
    collections::HashMap,
    fs, io,
    path::Path,
    ptr,
    rc::Rc,
    sync::mpsc::{Receiver, RecvTimeoutError},
    thread,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use rpprof::ProfilerGuardBuilder;

use super::format::{Recording, Stack};

/// Samples per second of CPU time. Go uses 100; 99 avoids sampling in lockstep with timers.
const FREQUENCY: u32 = 99;
/// Shared libraries in which no samples are taken. The signal handler looks up functions through libgcc. With older
/// glibc versions, that lookup takes a lock that the interrupted thread may be acquiring.
const BLOCKLIST: [&str; 5] = ["libc.", "libc-", "libgcc", "libpthread", "ld-linux"];
/// Maximum number of samples before the profiler's table of stacks is drained. The signal handler writes to a file once
/// 240 stacks have overflowed the table. With this limit, only about 20 stacks overflow.
const MAX_SAMPLES: u32 = 4000;
/// Maximum number of distinct stacks in a profile. Further stacks are attributed to their innermost function.
const MAX_STACKS: usize = 10_000;

/// The timer and the signal are process-wide, so only one profile can be recorded at a time.
static RECORDING_LOCK: Mutex<()> = Mutex::new(());

/// Records for `duration`, or until the sender of `cancel_rx` is dropped. `fallback_dir` is used if the system has no temporary
/// directory.
pub(super) fn record(
    duration: Duration,
    fallback_dir: Option<&Path>,
    cancel_rx: &Receiver<()>,
) -> io::Result<Recording> {
    let in_use = || io::Error::other("cpu profiling already in use");
    let _guard = RECORDING_LOCK.try_lock().ok_or_else(in_use)?;
    ensure_temp_dir(fallback_dir)?;
    let started_at = SystemTime::now();
    let mut stacks = Stacks::default();
    let result = sample(duration, cancel_rx, &mut stacks);
    backtrace::clear_symbol_cache();
    let stacks = stacks.counts.into_iter();
    let stacks = stacks.map(|(functions, count)| Stack { functions, count });
    result.map(|()| Recording {
        started_at: Some(started_at),
        duration,
        period: Duration::from_secs(1) / FREQUENCY,
        stacks: stacks.collect(),
    })
}

/// Ensures that the profiler can create its temporary file, even though the file stays empty. If the profiler fails to
/// create it once, all later profiles fail too.
fn ensure_temp_dir(fallback_dir: Option<&Path>) -> io::Result<()> {
    let check_usable = || tempfile::NamedTempFile::new().map(drop);
    if let (Err(_), Some(fallback_dir)) = (check_usable(), fallback_dir) {
        // Remove the file left by an earlier process.
        let _ = fs::remove_dir_all(fallback_dir);
        fs::create_dir_all(fallback_dir)?;
        // This changes the temporary directory for the whole process, which is harmless because the previous one was
        // unusable. Only the first call has an effect.
        let _ = tempfile::env::override_temp_dir(fallback_dir);
    }
    check_usable()
}

fn sample(duration: Duration, cancel_rx: &Receiver<()>, stacks: &mut Stacks) -> io::Result<()> {
    let cores = thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
    let max_round = Duration::from_secs(1) * MAX_SAMPLES / (FREQUENCY * cores);
    let mut remaining = duration;
    while !remaining.is_zero() {
        let builder = ProfilerGuardBuilder::default().frequency(FREQUENCY as i32);
        let profiler = builder.blocklist(&BLOCKLIST).build();
        let profiler = profiler.map_err(io::Error::other)?;
        // Free the symbols that the profiler loaded but does not need. When it finishes, the profiler allocates a
        // second table of stacks, which can then reuse that memory.
        backtrace::clear_symbol_cache();
        let round = remaining.min(max_round);
        if cancel_rx.recv_timeout(round) != Err(RecvTimeoutError::Timeout) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        remaining -= round;
        let report = profiler.report().build_unresolved();
        drop(profiler);
        for (stack, count) in report.map_err(io::Error::other)?.data {
            let addresses = cfg_select! {
                all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")) => {
                    stack.frames.iter().map(|frame| frame.ip)
                }
                _ => stack.frames.iter().map(|frame| frame.ip() as usize),
            };
            stacks.add(addresses, count as i64);
        }
    }
    Ok(())
}

/// How often each stack was seen.
#[derive(Default)]
struct Stacks {
    counts: HashMap<Vec<Rc<str>>, i64>,
    /// The functions at each address; several if some are inlined.
    names: HashMap<usize, Vec<Rc<str>>>,
}

impl Stacks {
    /// Counts a stack: the address of the interrupted instruction, then return addresses.
    fn add(&mut self, addresses: impl Iterator<Item = usize>, count: i64) {
        let mut functions = Vec::new();
        for (depth, address) in addresses.enumerate() {
            // `resolve` looks up the byte before the address, which for a return address lies in the call instruction.
            let address = address.wrapping_add(usize::from(depth == 0));
            let names = self.names.entry(address);
            functions.extend_from_slice(names.or_insert_with(|| functions_at(address)));
        }
        if self.counts.len() >= MAX_STACKS && !self.counts.contains_key(&functions) {
            functions.truncate(1);
        }
        functions.shrink_to_fit();
        *self.counts.entry(functions).or_default() += count;
    }
}

fn functions_at(address: usize) -> Vec<Rc<str>> {
    let mut names = Vec::new();
    backtrace::resolve(ptr::without_provenance_mut(address), |symbol| {
        // The alternate format omits the symbol hash.
        names.extend(symbol.name().map(|name| format!("{name:#}").into()));
    });
    if names.is_empty() {
        names.push("unknown".into());
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stacks_beyond_the_limit_are_attributed_to_their_innermost_function() {
        let mut stacks = Stacks::default();
        let named_by_address = |address: usize| (address, vec![address.to_string().into()]);
        stacks.names = (0..MAX_STACKS + 2).map(named_by_address).collect();
        for caller in (0..MAX_STACKS + 2).chain([0]) {
            stacks.add([0, caller].into_iter(), 1);
        }
        let count = |names: &[&str]| {
            let names: Vec<Rc<str>> = names.iter().map(|name| (*name).into()).collect();
            stacks.counts[&names]
        };
        assert_eq!(stacks.counts.len(), MAX_STACKS + 1);
        assert_eq!((count(&["1", "0"]), count(&["1"])), (2, 2));
    }
}

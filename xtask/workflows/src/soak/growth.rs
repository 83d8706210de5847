//! Leak detection: samples a member's memory, open files, threads and disk usage, and checks that they do not grow.
//!
//! A resource grows if its peak in the second half of the samples is more than 1.5 times its peak in the first half.
//! That would miss a leak of one thread per fault, so the number of threads must also return, in the last tenth of the
//! samples, to within two of the first half's median.

use std::{fmt, fs, path::Path};

use anyhow::{Context, Result, ensure};

use crate::{bench::usage::resident_bytes, cluster::Member};

/// Maximum ratio of the peak in the second half to the peak in the first half.
const MAX_GROWTH: f64 = 1.5;
/// Maximum permanent increase in the number of threads. It allows for threads that are started lazily.
const MAX_EXTRA_THREADS: u64 = 2;

/// The resources that a member uses at one moment.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    memory_bytes: u64,
    open_files: u64,
    threads: u64,
    disk_bytes: u64,
}

/// Selects one resource of a sample.
type Resource = fn(&Usage) -> u64;

const RESOURCES: [(&str, Resource); 4] = [
    ("resident memory in bytes", |usage| usage.memory_bytes),
    ("number of open files", |usage| usage.open_files),
    ("number of threads", |usage| usage.threads),
    ("disk usage in bytes", |usage| usage.disk_bytes),
];

impl Usage {
    pub(super) fn of(member: &Member) -> Result<Usage> {
        let pid = member.process()?.child.id();
        let count_entries = |dir: &str| {
            let entries = fs::read_dir(format!("/proc/{pid}/{dir}"));
            let entries = entries.with_context(|| format!("{} has exited", member.name))?;
            anyhow::Ok(entries.count() as u64)
        };
        Ok(Usage {
            open_files: count_entries("fd")?,
            threads: count_entries("task")?,
            memory_bytes: resident_bytes(member)? as u64,
            disk_bytes: disk_usage(&member.data_dir),
        })
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} MB of memory, {} open files, {} threads and {} MB of disk space",
            self.memory_bytes / 1_000_000,
            self.open_files,
            self.threads,
            self.disk_bytes / 1_000_000
        )
    }
}

/// Prints the peaks of each resource, and fails if one of them grows.
pub(super) fn check(samples: &[Usage]) -> Result<()> {
    let (first_half, second_half) = samples.split_at(samples.len() / 2);
    for (name, resource) in RESOURCES {
        let first_peak = peak(first_half, resource);
        let second_peak = peak(second_half, resource);
        println!("peak {name}: {first_peak} in the first half, {second_peak} in the second");
        ensure!(
            second_peak as f64 <= MAX_GROWTH * first_peak as f64,
            "a member's {name} keeps growing"
        );
    }
    // The median and the minimum ignore the temporary threads of the blocking pool.
    let mut initial_threads: Vec<u64> = first_half.iter().map(|usage| usage.threads).collect();
    initial_threads.sort_unstable();
    let initial_threads = initial_threads.get(initial_threads.len() / 2);
    let last_tenth = &samples[samples.len() * 9 / 10..];
    let final_threads = last_tenth.iter().map(|usage| usage.threads).min();
    if let (Some(initial_threads), Some(final_threads)) = (initial_threads, final_threads) {
        ensure!(
            final_threads <= initial_threads + MAX_EXTRA_THREADS,
            "a member's number of threads keeps growing: from {initial_threads} to {final_threads}"
        );
    }
    Ok(())
}

fn peak(samples: &[Usage], resource: Resource) -> u64 {
    samples.iter().map(resource).max().unwrap_or_default()
}

/// The total size of the files under `path`. Files that are deleted during the walk count as empty.
fn disk_usage(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| disk_usage(&entry.path()))
            .sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A hundred samples of a steady member, each modified by `change`.
    fn samples(change: impl Fn(u64, &mut Usage)) -> Vec<Usage> {
        let sample = |index| {
            let mut usage = Usage {
                memory_bytes: 20,
                open_files: 20,
                threads: 20,
                disk_bytes: 20,
            };
            change(index, &mut usage);
            usage
        };
        (0..100).map(sample).collect()
    }

    #[test]
    fn temporary_threads_are_not_a_leak() {
        let samples = samples(|index, usage| usage.threads += u64::from(index > 95) * 5);
        check(&samples).unwrap();
    }

    #[test]
    fn one_leaked_thread_per_fault_is_reported() {
        let temporary_threads = |index| u64::from(index == 10) * 10;
        let samples =
            samples(|index, usage| usage.threads += index / 10 + temporary_threads(index));
        let error = check(&samples).unwrap_err().to_string();
        assert!(error.contains("threads keeps growing"), "{error}");
    }

    #[test]
    fn growing_memory_is_reported() {
        let samples = samples(|index, usage| usage.memory_bytes += index);
        let error = check(&samples).unwrap_err().to_string();
        assert!(error.contains("memory in bytes keeps growing"), "{error}");
    }
}

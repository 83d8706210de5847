//! A member's CPU time, memory and disk I/O, as Linux reports them.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use procfs_core::{
    FromRead,
    process::{Io, Stat, Status},
};
use xtask::{cluster::Member, process::Process};

use crate::workspace;

/// Linux reports CPU times in ticks of this length.
const TICKS_PER_SECOND: f64 = 100.0;
/// Linux counts writes in sectors of 512 bytes, on every device.
const SECTOR_BYTES: f64 = 512.0;

/// CPU time so far, user and system.
pub fn cpu_seconds(member: &Member) -> Result<f64> {
    Ok(stat_seconds(&Stat::from_file(proc_file(
        member.process()?,
        "stat",
    ))?))
}

/// CPU time so far of the member's live threads, summed by thread name.
pub fn thread_cpu_seconds(member: &Member) -> Result<BTreeMap<String, f64>> {
    let tasks = fs::read_dir(proc_file(member.process()?, "task"));
    let mut seconds = BTreeMap::<String, f64>::new();
    for task in tasks.context("cannot list the member's threads")? {
        // A thread may exit after it was listed.
        if let Ok(stat) = Stat::from_file(task?.path().join("stat")) {
            *seconds.entry(stat.comm.clone()).or_default() += stat_seconds(&stat);
        }
    }
    Ok(seconds)
}

/// Bytes read from the disk so far, including readahead.
pub fn bytes_read(member: &Member) -> Result<f64> {
    Ok(Io::from_file(proc_file(member.process()?, "io"))?.read_bytes as f64)
}

/// Syncs the file system that contains `path`, and returns the bytes that its device has written so far.
///
/// `/proc/PID/io` would mislead: it counts whole folios of the page cache, which are up to 2 MiB, and no journal.
pub fn device_bytes_written(path: &Path) -> Result<f64> {
    workspace::output_of(workspace::command("sync --file-system").arg(path))?;
    // The type is narrower on macOS.
    let device = fs::metadata(path)?.dev() as rustix::fs::Dev;
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let stat = workspace::read(format!("/sys/dev/block/{major}:{minor}/stat").as_ref())
        .with_context(|| format!("{} is not on a block device", path.display()))?;
    let sectors = stat.split_whitespace().nth(6);
    let sectors: Option<f64> = sectors.and_then(|sectors| sectors.parse().ok());
    Ok(sectors.context("the device has no statistics")? * SECTOR_BYTES)
}

/// Memory in use, in bytes.
pub fn resident_bytes(member: &Member) -> Result<f64> {
    status_bytes(member.process()?, |status| status.vmrss)
}

/// Anonymous memory in use, in bytes. It excludes the pages of the binary, which all members share.
pub fn anonymous_bytes(member: &Member) -> Result<f64> {
    status_bytes(member.process()?, |status| status.rssanon)
}

/// The highest peak memory usage of any member since it started or since [`reset_peak_memory`], in MB.
pub fn peak_mb<'a>(members: impl IntoIterator<Item = &'a Member>) -> Result<f64> {
    let max_peak = |peak: f64, member: &Member| Ok(peak.max(process_peak_mb(member.process()?)?));
    members.into_iter().try_fold(0.0, max_peak)
}

/// The peak memory usage of a process, in MB.
pub fn process_peak_mb(process: &Process) -> Result<f64> {
    Ok(status_bytes(process, |status| status.vmhwm)? / 1e6)
}

/// Resets each member's peak memory usage to its current usage.
pub fn reset_peak_memory<'a>(members: impl IntoIterator<Item = &'a Member>) -> Result<()> {
    let reset =
        |member: &Member| workspace::write(&proc_file(member.process()?, "clear_refs"), "5");
    members.into_iter().try_for_each(reset)
}

fn status_bytes(process: &Process, kib: fn(Status) -> Option<u64>) -> Result<f64> {
    let kib = kib(Status::from_file(proc_file(process, "status"))?);
    let kib =
        kib.with_context(|| format!("cannot read the memory of process {}", process.child.id()))?;
    Ok(kib as f64 * 1024.0)
}

fn proc_file(process: &Process, name: &str) -> PathBuf {
    format!("/proc/{}/{name}", process.child.id()).into()
}

fn stat_seconds(stat: &Stat) -> f64 {
    (stat.utime + stat.stime) as f64 / TICKS_PER_SECOND
}

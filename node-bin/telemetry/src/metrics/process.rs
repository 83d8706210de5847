//! The `process_*` and `os_fd_*` metrics of the Prometheus Go client and etcd. They are read from /proc on each scrape,
//! and omitted on systems without it. Logging metrics are also rendered here, because all members in a process share
//! one log.

use std::{fmt::Write, fs, sync::LazyLock};

use procfs_core::{ExplicitSystemInfo, FromRead, FromReadSI, KernelStats, process::Stat};
use rustix::process::{Resource, getrlimit};
use transport_core::metrics::{Kind, Metric};

use super::declared::*;

static SYSTEM: LazyLock<ExplicitSystemInfo> = LazyLock::new(|| ExplicitSystemInfo {
    // The parsers that are used here do not need the boot time.
    boot_time_secs: 0,
    ticks_per_second: rustix::param::clock_ticks_per_second(),
    page_size: rustix::param::page_size() as u64,
    is_little_endian: cfg!(target_endian = "little"),
});

/// The value that the Prometheus Go client reports for an unlimited resource.
const UNLIMITED: f64 = u64::MAX as f64;

/// Appends the metrics that are available.
pub(super) fn render(text: &mut String) {
    let open_fds = fs::read_dir("/proc/self/fd")
        .map(|fds| fds.count().saturating_sub(1) as f64)
        .ok();
    let max_fds = limit(Resource::Nofile);
    let stat = Stat::from_file("/proc/self/stat").ok();
    let stat = stat.as_ref();
    let network = fs::read_to_string("/proc/self/net/netstat").ok();
    let seconds = |ticks: u64| ticks as f64 / SYSTEM.ticks_per_second as f64;
    let start_time = stat.and_then(|stat| {
        let kernel = KernelStats::from_file("/proc/stat", &*SYSTEM).ok()?;
        Some(kernel.btime as f64 + seconds(stat.starttime))
    });
    let cpu = stat.map(|stat| seconds(stat.utime + stat.stime));
    let octets = |name| network.as_deref().and_then(|text| ip_ext(text, name));
    let log = crate::log::backlog();
    let metrics = [
        (DROPPED_LOG_LINES, log.map(|(_, dropped)| dropped as f64)),
        (LOG_BACKLOG, log.map(|(bytes, _)| bytes as f64)),
        (FD_LIMIT, Some(max_fds)),
        (FD_USED, open_fds),
        (CPU_SECONDS, cpu),
        (MAX_FDS, Some(max_fds)),
        (OPEN_FDS, open_fds),
        (NETWORK_RECEIVED, octets("InOctets")),
        (NETWORK_SENT, octets("OutOctets")),
        (
            RESIDENT_MEMORY,
            stat.map(|stat| (stat.rss * SYSTEM.page_size) as f64),
        ),
        (START_TIME, start_time),
        (VIRTUAL_MEMORY, stat.map(|stat| stat.vsize as f64)),
        (VIRTUAL_MEMORY_LIMIT, Some(limit(Resource::As))),
    ];
    for (
        Metric {
            name, kind, help, ..
        },
        value,
    ) in metrics
    {
        let kind = if kind == Kind::Counter {
            "counter"
        } else {
            "gauge"
        };
        if let Some(value) = value {
            // Writing to a string cannot fail.
            let _ = writeln!(
                text,
                "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n"
            );
        }
    }
}

fn limit(resource: Resource) -> f64 {
    getrlimit(resource)
        .current
        .map_or(UNLIMITED, |limit| limit as f64)
}

/// Returns the value in the column `name` of the `IpExt` table, whose first line holds the column names.
fn ip_ext(text: &str, name: &str) -> Option<f64> {
    let mut lines = text.lines().filter(|line| line.starts_with("IpExt:"));
    let index = lines
        .next()?
        .split_whitespace()
        .position(|column| column == name)?;
    lines.next()?.split_whitespace().nth(index)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_file_values_are_looked_up_by_name() {
        let text = "TcpExt: a b\nTcpExt: 1 2\nIpExt: InOctets OutOctets\nIpExt: 300 400\n";
        assert_eq!(
            (ip_ext(text, "OutOctets"), ip_ext(text, "b")),
            (Some(400.0), None)
        );
    }

    #[test]
    fn metrics_of_this_process_are_plausible() {
        let mut text = String::new();
        render(&mut text);
        let value = |name: &str| testkit::scrape::value(&text, name);
        assert!(value("process_start_time_seconds") > 1.7e9);
        assert!(value("process_resident_memory_bytes") > 1e6);
        assert!(value("os_fd_used") >= 3.0 && value("os_fd_limit") >= value("os_fd_used"));
    }
}

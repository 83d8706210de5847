//! The `process_*` and `os_fd_*` metrics of the Prometheus Go client and etcd. They are read from /proc on each scrape,
//! and omitted on systems without it. Logging metrics are also rendered here, because all members in a process share
//! one log.

use std::{fmt::Write, fs};

use rustix::process::{Resource, getrlimit};
use transport_core::metrics::{Kind, Metric};

use super::declared::*;

/// Clock ticks per second in /proc; the same on every Linux that etcd supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// The value that the Prometheus Go client reports for an unlimited resource.
const UNLIMITED: f64 = u64::MAX as f64;

/// Appends the metrics that are available.
pub(super) fn render(text: &mut String) {
    let open_fds = fs::read_dir("/proc/self/fd")
        .map(|fds| fds.count().saturating_sub(1) as f64)
        .ok();
    let max_fds = limit(Resource::Nofile);
    let stat = fs::read_to_string("/proc/self/stat").ok();
    let status = fs::read_to_string("/proc/self/status").ok();
    let network = fs::read_to_string("/proc/self/net/netstat").ok();
    let start_time = fs::read_to_string("/proc/stat")
        .ok()
        .zip(stat.as_deref())
        .and_then(|(system, stat)| {
            Some(number_after_key(&system, "btime ")? + stat_field(stat, 22)? / TICKS_PER_SECOND)
        });
    let cpu = stat
        .as_deref()
        .and_then(|stat| Some((stat_field(stat, 14)? + stat_field(stat, 15)?) / TICKS_PER_SECOND));
    let memory = |key| {
        status
            .as_deref()
            .and_then(|status| number_after_key(status, key))
            .map(|kib| kib * 1024.0)
    };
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
        (RESIDENT_MEMORY, memory("VmRSS:")),
        (START_TIME, start_time),
        (VIRTUAL_MEMORY, memory("VmSize:")),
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

/// Field `number` of /proc/self/stat, counted from 1. The second field may contain spaces and ends at the last
/// parenthesis.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    let (_, rest) = stat.rsplit_once(") ")?;
    rest.split(' ').nth(number - 3)?.parse().ok()
}

/// Finds the line that starts with `key`, and returns the number that follows the key.
fn number_after_key(text: &str, key: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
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
    fn process_names_may_contain_spaces_and_parentheses() {
        let stat = "12 (a b) c) S 1 2 3 4 5 6 7 8 9 10 250 50 0 0 20 0 4 0 777 1000 2 18446744073709551615";
        assert_eq!(stat_field(stat, 14), Some(250.0));
        assert_eq!(stat_field(stat, 15), Some(50.0));
        assert_eq!(stat_field(stat, 22), Some(777.0));
    }

    #[test]
    fn proc_file_values_are_looked_up_by_name() {
        let text = "TcpExt: a b\nTcpExt: 1 2\nIpExt: InOctets OutOctets\nIpExt: 300 400\n";
        assert_eq!(
            (ip_ext(text, "OutOctets"), ip_ext(text, "b")),
            (Some(400.0), None)
        );
        assert_eq!(
            number_after_key("VmPeak: 1 kB\nVmRSS:\t  1234 kB\n", "VmRSS:"),
            Some(1234.0)
        );
    }

    #[test]
    fn metrics_of_this_process_are_plausible() {
        let mut text = String::new();
        render(&mut text);
        let value = |name: &str| number_after_key(&text, &format!("{name} ")).unwrap();
        assert!(value("process_start_time_seconds") > 1.7e9);
        assert!(value("process_resident_memory_bytes") > 1e6);
        assert!(value("os_fd_used") >= 3.0 && value("os_fd_limit") >= value("os_fd_used"));
    }
}

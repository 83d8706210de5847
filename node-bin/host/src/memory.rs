//! Reads this process's memory limit: that of its cgroup, as set by a container or a systemd unit, or the machine's RAM.
//!
//! Invariant: an unreadable limit is treated as no limit.

use std::{
    fs,
    path::{Path, PathBuf},
};

use node_config::Config;

/// Default of `--max-in-flight-bytes` without a memory limit.
pub const IN_FLIGHT_BYTES: u64 = 512 << 20;

/// cgroup v1 reports "no limit" as a number just below 2^63.
const NO_LIMIT: u64 = 1 << 62;

/// Returns the lowest memory limit of this process's cgroup and its ancestors, or the machine's RAM if that is less, in
/// bytes.
pub fn limit() -> Option<u64> {
    limit_under_root(Path::new("/"))
}

/// `--max-in-flight-bytes`, or its default.
pub fn in_flight_bytes(config: &Config) -> u64 {
    (config.max_in_flight_bytes).unwrap_or_else(default_in_flight_bytes)
}

/// 512 MiB or a quarter of the memory limit, whichever is less.
pub fn default_in_flight_bytes() -> u64 {
    in_flight_bytes_within(limit())
}

fn in_flight_bytes_within(limit: Option<u64>) -> u64 {
    limit.map_or(IN_FLIGHT_BYTES, |limit| IN_FLIGHT_BYTES.min(limit / 4))
}

fn limit_under_root(root: &Path) -> Option<u64> {
    let ram_kib = read_field(&root.join("proc/meminfo"), "MemTotal:");
    let ram = ram_kib.and_then(|kib| kib.checked_mul(1024));
    cgroup_limit(root).into_iter().chain(ram).min()
}

/// Reads the number that follows the word `name` in a file.
fn read_field(file: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let mut words = text.split_whitespace().skip_while(|word| *word != name);
    words.nth(1)?.parse().ok()
}

fn read_limit(file: &Path) -> Option<u64> {
    if file.ends_with("memory.stat") {
        // This includes the limits of ancestors that a container cannot see. cgroup v2 has no equivalent.
        return read_field(file, "hierarchical_memory_limit");
    }
    // cgroup v2 reports "no limit" as `max`, which does not parse as a number.
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

fn cgroup_limit(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let mounts = root.join("sys/fs/cgroup");
    let files = groups.lines().flat_map(|line| limit_files(&mounts, line));
    let limits = files.filter_map(|file| read_limit(&file));
    limits.filter(|limit| *limit < NO_LIMIT).min()
}

/// Returns the limit files that may apply to one line of `/proc/self/cgroup`. The root of the mount is always included,
/// because a container often sees its own cgroup there regardless of its name.
fn limit_files(mounts: &Path, line: &str) -> Vec<PathBuf> {
    let mut fields = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else {
        return Vec::new();
    };
    let (mount, files): (_, &[&str]) = if controllers.is_empty() {
        // Above `memory.high`, the kernel throttles the process almost to a halt.
        (mounts.to_owned(), &["memory.max", "memory.high"])
    } else if controllers.split(',').any(|name| name == "memory") {
        (
            mounts.join("memory"),
            &["memory.limit_in_bytes", "memory.stat"],
        )
    } else {
        return Vec::new();
    };
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    let dirs = groups.map(|group| mount.join(group));
    dirs.flat_map(|dir| files.iter().map(move |file| dir.join(file)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_with(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let write = |path: PathBuf, text: &str| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        write(root.path().join("proc/self/cgroup"), groups);
        for (path, text) in files {
            write(root.path().join("sys/fs/cgroup").join(path), text);
        }
        limit_under_root(root.path())
    }

    #[test]
    fn cgroup_v2_uses_the_lowest_limit_among_ancestors() {
        assert_eq!(limit_with("0::/", &[("memory.max", "500")]), Some(500));
        assert_eq!(limit_with("0::/", &[("memory.max", "max")]), None);
        let files = [
            ("pods/one/etcd/memory.max", "max"),
            ("pods/one/memory.max", "700"),
            ("pods/two/memory.max", "1"),
            ("pods/memory.max", "900"),
        ];
        assert_eq!(limit_with("0::/pods/one/etcd", &files), Some(700));
    }

    #[test]
    fn memory_high_counts_as_a_limit() {
        for (max, high) in [("max", "400"), ("500", "400"), ("400", "max")] {
            let files = [("memory.max", max), ("memory.high", high)];
            assert_eq!(limit_with("0::/", &files), Some(400));
        }
    }

    #[test]
    fn cgroup_v1_is_read_inside_and_outside_a_container() {
        let groups = "5:cpu,cpuacct:/other\n4:memory:/docker/a:b\n0::/";
        let root_file = "memory/memory.limit_in_bytes";
        assert_eq!(limit_with(groups, &[(root_file, "500")]), Some(500));
        let unlimited = (root_file, "9223372036854771712");
        assert_eq!(limit_with(groups, &[unlimited]), None);
        let own_limit = ("memory/docker/a:b/memory.limit_in_bytes", "300");
        assert_eq!(limit_with(groups, &[unlimited, own_limit]), Some(300));
    }

    #[test]
    fn cgroup_v1_reports_the_limit_of_a_hidden_parent() {
        let own_limit = ("memory/memory.limit_in_bytes", "9223372036854771712");
        for (limit, expected) in [("300", Some(300)), (own_limit.1, None)] {
            let stat = format!("rss 7\nhierarchical_memory_limit {limit}\ntotal_rss 9");
            let files = [own_limit, ("memory/memory.stat", stat.as_str())];
            assert_eq!(limit_with("4:memory:/task/etcd", &files), expected);
        }
    }

    #[test]
    fn total_ram_is_the_limit_if_it_is_below_the_cgroup_limit() {
        let ram = ("../../../proc/meminfo", "MemTotal:   2 kB\nMemFree:   1 kB");
        for (max, expected) in [("max", 2048), ("5000", 2048), ("500", 500)] {
            let files = [("memory.max", max), ram];
            assert_eq!(limit_with("0::/", &files), Some(expected));
        }
    }

    #[test]
    fn a_system_without_cgroups_has_no_limit() {
        assert_eq!(limit_under_root(tempfile::tempdir().unwrap().path()), None);
        assert_eq!(limit_with("nonsense", &[("memory.max", "5")]), None);
    }

    #[test]
    fn max_in_flight_bytes_defaults_to_a_quarter_of_the_memory_limit_up_to_512_mib() {
        assert_eq!(in_flight_bytes_within(None), 512 << 20);
        assert_eq!(in_flight_bytes_within(Some(8 << 30)), 512 << 20);
        assert_eq!(in_flight_bytes_within(Some(512 << 20)), 128 << 20);
        let config = Config::from_flags(&["--max-in-flight-bytes=4294967296"]).unwrap();
        assert_eq!(in_flight_bytes(&config), 4 << 30);
        assert!(Config::from_flags(&["--max-in-flight-bytes=512"]).is_err());
    }
}

//! Emulates a container's memory limit with a child cgroup of this process's cgroup, so that the limits of its
//! ancestors still apply.

use std::{
    fs,
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context, Result, bail};

use crate::workspace;

/// A cgroup. Dropping it removes it, provided that its processes have exited.
pub struct Container(PathBuf);

impl Container {
    /// Creates a cgroup whose processes may use this much memory, and no swap.
    pub fn new(bytes: u64) -> Result<Container> {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let proc_cgroup = workspace::read(Path::new("/proc/self/cgroup"))?;
        let (parent_dir, [limit, swap]) =
            current_cgroup(&proc_cgroup).context("this process is in no cgroup")?;
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let dir = parent_dir.join(format!("storm-{}-{id}", process::id()));
        fs::create_dir(&dir)
            .with_context(|| format!("cannot create the cgroup {}", dir.display()))?;
        let container = Container(dir);
        if !container.0.join(limit).exists() {
            bail!(
                "the cgroups below {} cannot limit memory",
                parent_dir.display()
            );
        }
        workspace::write(&container.0.join(limit), bytes.to_string())?;
        // The file does not exist on a kernel without swap.
        let _ = fs::write(container.0.join(swap), "0");
        Ok(container)
    }

    /// Returns a command prefix that runs its arguments in the cgroup. A server reads its memory limit at startup, so
    /// it cannot be moved there later.
    pub fn launcher(&self) -> [String; 4] {
        let procs_file = self.0.join("cgroup.procs").display().to_string();
        ["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, &procs_file].map(Into::into)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // A leftover empty cgroup is harmless.
        let _ = fs::remove_dir(&self.0);
    }
}

/// Parses `/proc/self/cgroup`. Returns the memory cgroup's directory, and the names of its limit and swap files.
fn current_cgroup(groups: &str) -> Option<(PathBuf, [&'static str; 2])> {
    let path = |controller: &str| {
        groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers
                .split(',')
                .any(|name| name == controller)
                .then_some(path)
        })
    };
    Some(match path("memory") {
        Some(path) => (
            format!("/sys/fs/cgroup/memory{path}").into(),
            ["memory.limit_in_bytes", "memory.swappiness"],
        ),
        None => (
            format!("/sys/fs/cgroup{}", path("")?).into(),
            ["memory.max", "memory.swap.max"],
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_cgroup_is_found_with_cgroup_v1_and_v2() {
        let limit_path = |text| current_cgroup(text).map(|(dir, [limit, _])| dir.join(limit));
        let v1_path = "/sys/fs/cgroup/memory/a/memory.limit_in_bytes";
        assert_eq!(
            limit_path("5:cpu:/\n4:memory:/a\n0::/b\n"),
            Some(v1_path.into())
        );
        assert_eq!(
            limit_path("0::/b\n"),
            Some("/sys/fs/cgroup/b/memory.max".into())
        );
        assert_eq!(limit_path("5:cpu:/\n"), None);
    }
}

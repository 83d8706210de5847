//! The memory limit of a container: a cgroup below that of this process, so the limits above it still hold.

use std::{
    fs,
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context, Result, bail};

use crate::workspace;

/// A cgroup. Dropping it removes it, if its processes have ended.
pub struct Container(PathBuf);

impl Container {
    /// Creates a cgroup whose processes may use this much memory, and no swap.
    pub fn new(bytes: u64) -> Result<Container> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let own = workspace::read(Path::new("/proc/self/cgroup"))?;
        let (own, [limit, swap]) = own_group(&own).context("this process is in no cgroup")?;
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let dir = own.join(format!("storm-{}-{number}", process::id()));
        fs::create_dir(&dir)
            .with_context(|| format!("cannot create the cgroup {}", dir.display()))?;
        let container = Container(dir);
        if !container.0.join(limit).exists() {
            bail!("the cgroups below {} cannot limit memory", own.display());
        }
        workspace::write(&container.0.join(limit), bytes.to_string())?;
        // A kernel without swap lacks the file.
        let _ = fs::write(container.0.join(swap), "0");
        Ok(container)
    }

    /// A command that runs its arguments in the cgroup. A server reads its limit at the start, so it cannot move later.
    pub fn launcher(&self) -> [String; 4] {
        let members = self.0.join("cgroup.procs").display().to_string();
        ["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, &members].map(Into::into)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // An empty cgroup that stays does no harm.
        let _ = fs::remove_dir(&self.0);
    }
}

/// The folder of the cgroup for memory in the text of `/proc/self/cgroup`, and the files for its limit and its swap.
fn own_group(groups: &str) -> Option<(PathBuf, [&'static str; 2])> {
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
    fn the_own_group_is_found_in_both_versions_of_cgroups() {
        let found = |text| own_group(text).map(|(dir, [limit, _])| dir.join(limit));
        let first = "/sys/fs/cgroup/memory/a/memory.limit_in_bytes";
        assert_eq!(found("5:cpu:/\n4:memory:/a\n0::/b\n"), Some(first.into()));
        assert_eq!(found("0::/b\n"), Some("/sys/fs/cgroup/b/memory.max".into()));
        assert_eq!(found("5:cpu:/\n"), None);
    }
}

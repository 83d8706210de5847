//! Finds data that a member is about to overlook by starting empty in the default data directory.
//!
//! The default is `NAME.etcd` in the working directory, which in a container is the volume. Setting a name for the first
//! time, or dropping `--data-dir`, therefore selects a new directory next to the existing data.
//!
//! Invariant: the search never modifies any files, and ignores what it cannot read.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use super::{Config, LoadError};

/// Maximum number of directory entries to examine, so that a large working directory does not delay the start.
const MAX_ENTRIES: usize = 1000;

/// Returns the other data directories in the working directory, as absolute paths. Returns none if the operator has
/// chosen the data directory.
pub fn find(config: &Config) -> Vec<PathBuf> {
    let working_dir = env::current_dir();
    working_dir.map_or_else(|_| Vec::new(), |dir| find_in(&dir, config))
}

/// Refuses to start empty next to other data. Only the container image does so, because there the working directory is
/// this member's volume, and nobody reads the log of a healthy container.
pub(crate) fn check_volume(config: &Config) -> Result<(), LoadError> {
    if config.database_path().exists() || config.wal_dir().exists() {
        return Ok(());
    }
    let Some(other) = find(config).pop() else {
        return Ok(());
    };
    let other = other.display();
    let default = config.data_dir.display();
    Err(LoadError::Invalid(format!(
        "the default data directory {default} is empty, but the volume has a member's data in {other}. To use that \
         data, set ETCD_DATA_DIR={other}; to start empty, set ETCD_DATA_DIR={default}"
    )))
}

fn find_in(working_dir: &Path, config: &Config) -> Vec<PathBuf> {
    let default_dir = |name: &str| working_dir.join(format!("{name}.etcd"));
    let data_dir = working_dir.join(&config.data_dir);
    if !config.explicit_settings.text("data-dir").is_empty()
        || data_dir != default_dir(&config.name)
    {
        return Vec::new();
    }
    // The members of a local test cluster often share one working directory.
    let members = config.initial_cluster.split(',');
    let peer_dirs: Vec<PathBuf> = members
        .filter_map(|member| Some(default_dir(member.split_once('=')?.0.trim())))
        .collect();
    let entries = fs::read_dir(working_dir).into_iter().flatten().flatten();
    let mut data_dirs: Vec<PathBuf> = entries
        .take(MAX_ENTRIES)
        .filter(|entry| may_hold_data(&entry.file_name().to_string_lossy()))
        .map(|entry| entry.path())
        .chain([working_dir.to_owned()])
        .filter(|dir| *dir != data_dir && !peer_dirs.contains(dir))
        .filter(|dir| dir.join("member/snap/db").is_file() || dir.join("member/wal").is_dir())
        .collect();
    data_dirs.sort();
    data_dirs
}

/// Unrelated directories are not entered, because one of them could be a network mount that hangs.
fn may_hold_data(name: &str) -> bool {
    name.contains("etcd") || name.contains("data")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_data_dirs_are_found_except_for_peers_or_an_explicit_data_dir() {
        let root = tempfile::tempdir().unwrap();
        for dir in [".", "data", "default.etcd", "n1.etcd", "n2.etcd"] {
            fs::create_dir_all(root.path().join(dir).join("member/wal")).unwrap();
        }
        fs::create_dir(root.path().join("empty.etcd")).unwrap();
        let find_with_flag = |flag: &str| {
            let cluster = "--initial-cluster=n1=http://localhost:2380,n2=http://localhost:22380";
            let config = Config::from_flags(&["--name=n1", cluster, flag]).unwrap();
            find_in(root.path(), &config)
        };
        let expected = ["", "data", "default.etcd"].map(|dir| root.path().join(dir));
        assert_eq!(find_with_flag("--data-dir="), expected);
        assert!(find_with_flag("--data-dir=n1.etcd").is_empty());
    }
}

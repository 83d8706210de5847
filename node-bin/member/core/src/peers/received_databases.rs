//! Manages the databases received with snapshots, from arrival to installation.
//!
//! The transport writes `<index>.snap.db` into the snapshot directory, and [`ReceivedDatabases`] verifies the file
//! before Raft sees the snapshot. `kvstore` then installs the database by renaming the file. The file names and the
//! order of these steps match etcd's, so either server can finish an interrupted installation (etcd:
//! etcdserver/bootstrap.go, `recoverSnapshot`).
//!
//! Invariant: a database is only installed after it has been verified.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kvstore::prepare_received;
use parking_lot::Mutex;
use raft_node::{Corruption, SnapshotError};
use transport_core::raftpb::Snapshot;
use transport_http::SnapDir;

use crate::data_fault;

/// The error that prevents a database from being installed, along with the kind of corruption, if that was the cause.
pub type InstallFailure = (SnapshotError, Option<Corruption>);

/// The received databases in the snapshot directory.
///
/// A database that is no longer needed is deleted when the next one arrives, after an installation, or on the next
/// start.
#[derive(Debug)]
pub struct ReceivedDatabases {
    dir: PathBuf,
    /// Index of the last database that passed its check. The lock is held during a check.
    verified_index: Mutex<Option<u64>>,
}

fn snapshot_index(snapshot: &Snapshot) -> u64 {
    let metadata = snapshot.metadata.as_ref();
    metadata.map_or(0, |metadata| metadata.index)
}

impl ReceivedDatabases {
    /// Opens the directory; it must exist.
    pub fn new(dir: impl Into<PathBuf>) -> ReceivedDatabases {
        ReceivedDatabases {
            dir: dir.into(),
            verified_index: Mutex::default(),
        }
    }

    fn path(&self, index: u64) -> PathBuf {
        self.dir.join(SnapDir::file_name(index))
    }

    /// Verifies the database received with `snapshot`, unless it has already been verified. This blocks for a time that
    /// grows with the size of the database.
    ///
    /// Also deletes the received databases whose index is at or below `applied`, the state machine's applied index. A
    /// file that fails verification is deleted too, so that a retry cannot mistake it for a complete one.
    pub fn check(&self, snapshot: &Snapshot, applied: u64) -> Result<(), SnapshotError> {
        let index = snapshot_index(snapshot);
        self.release(applied);
        self.prepare(snapshot).map(drop).map_err(|(error, _)| {
            self.remove(|file_index| file_index == index);
            error
        })
    }

    /// Returns the path of the database for a snapshot that Raft has persisted.
    ///
    /// If the process stopped before verification completed, the database is verified now. A file that fails at this
    /// point is kept, because there is no other copy.
    pub fn locate_verified(&self, snapshot: &Snapshot) -> Result<PathBuf, InstallFailure> {
        let path = self.path(snapshot_index(snapshot));
        if !path.try_exists().unwrap_or(true) {
            // This message matches etcd's.
            let action =
                "failed to find database snapshot file (snap: snapshot file doesn't exist)";
            let reason = format!(
                "the database is older than the Raft snapshot at index {}, and the snapshot's database file {} is \
                 missing",
                snapshot_index(snapshot),
                path.display()
            );
            return Err((
                SnapshotError::new(action, reason),
                Some(Corruption::Missing),
            ));
        }
        self.prepare(snapshot)
    }

    fn prepare(&self, snapshot: &Snapshot) -> Result<PathBuf, InstallFailure> {
        let index = snapshot_index(snapshot);
        let path = self.path(index);
        let mut verified_index = self.verified_index.lock();
        if *verified_index != Some(index) || !path.is_file() {
            *verified_index = None;
            prepare_received(&path, snapshot).map_err(|error| {
                let action = format!("checking {}", path.display());
                (
                    SnapshotError::new(action, &error),
                    data_fault::classify_received_error(&error),
                )
            })?;
            *verified_index = Some(index);
        }
        Ok(path)
    }

    /// Deletes databases of snapshots up to `applied`; they will never be installed.
    pub fn release(&self, applied: u64) {
        self.remove(|index| index <= applied);
    }

    /// Deletes the files left by earlier runs, except the database for the persisted snapshot at `needed_index`, which
    /// has yet to be installed. Call this at startup.
    pub fn remove_stale(&self, needed_index: Option<u64>) {
        self.remove(|index| Some(index) != needed_index);
    }

    fn remove(&self, is_unneeded: impl Fn(u64) -> bool) {
        let is_unneeded = |name: &str| parse_index(name).is_some_and(&is_unneeded);
        if let Err(error) = remove_matching(&self.dir, is_unneeded) {
            // This is not fatal, since the files only waste space.
            tracing::warn!(path = %self.dir.display(), %error, "failed to delete received database snapshots");
        }
    }
}

/// Parses the index from the file name of a received database.
fn parse_index(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_suffix(".snap.db")?, 16).ok()
}

fn remove_matching(dir: &Path, is_unneeded: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&is_unneeded) {
            tracing::info!(path = %entry.path().display(), "deleting a received database snapshot");
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs::File, sync::Arc};

    use kvstore::{
        Store, StoreConfig,
        backend::memory::MemoryBackend,
        pb::etcdserverpb::{InternalRaftRequest, PutRequest, RequestHeader},
    };
    use prost::Message;
    use tempfile::TempDir;

    use super::*;

    fn put(id: u64) -> InternalRaftRequest {
        InternalRaftRequest {
            header: Some(RequestHeader {
                id,
                ..Default::default()
            }),
            put: Some(PutRequest {
                key: format!("k{id}").into(),
                value: vec![b'x'; 1000].into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    /// Writes the database of a store with `entries` applied entries into `dir`, as the transport does.
    fn receive(dir: &Path, entries: u64) -> Snapshot {
        let backend = Arc::new(MemoryBackend::default());
        let mut store = Store::open_on(StoreConfig::new("unused"), backend).expect("open");
        for index in 1..=entries {
            let entry = put(index).encode_to_vec().into();
            store.apply(index, 1, &entry).expect("apply");
        }
        store.flush().expect("flush");
        let image = store.image().expect("image");
        let path = dir.join(SnapDir::file_name(entries));
        image
            .write_to(&mut File::create(path).expect("create"))
            .expect("write");
        image.snapshot().clone()
    }

    fn names(dir: &Path) -> Vec<String> {
        let names = fs::read_dir(dir).expect("list");
        let mut names: Vec<_> = names
            .map(|entry| {
                let name = entry.expect("entry").file_name();
                name.into_string().expect("text")
            })
            .collect();
        names.sort();
        names
    }

    fn set_up() -> (TempDir, ReceivedDatabases) {
        let dir = tempfile::tempdir().expect("directory");
        let databases = ReceivedDatabases::new(dir.path());
        (dir, databases)
    }

    #[test]
    fn a_snapshot_received_twice_is_checked_once() {
        let (dir, databases) = set_up();
        let snapshot = receive(dir.path(), 300);
        std::thread::scope(|scope| {
            let checks: Vec<_> = (0..4)
                .map(|_| scope.spawn(|| databases.check(&snapshot, 0)))
                .collect();
            for check in checks {
                check.join().expect("no panic").expect("checked");
            }
        });
        // The file is not read again.
        let path = databases.path(300);
        fs::write(&path, "something else").expect("write");
        assert_eq!(
            databases
                .locate_verified(&snapshot)
                .map_err(|(error, _)| error)
                .expect("install"),
            path
        );
    }

    #[test]
    fn a_database_with_the_wrong_index_is_rejected_and_deleted() {
        let (dir, databases) = set_up();
        let mut snapshot = receive(dir.path(), 5);
        fs::rename(databases.path(5), databases.path(6)).expect("rename");
        snapshot.metadata.as_mut().expect("metadata").index = 6;
        let error = databases.check(&snapshot, 0).expect_err("refused");
        assert!(
            error
                .to_string()
                .contains("at index 5, but its Raft snapshot is at index 6"),
            "{error}"
        );
        assert!(
            names(dir.path()).is_empty(),
            "the next one would not replace it"
        );
    }

    #[test]
    fn an_intact_database_replaces_a_corrupt_one() {
        let (dir, databases) = set_up();
        let snapshot = receive(dir.path(), 5);
        let path = databases.path(5);
        let intact = fs::read(&path).expect("read");
        fs::write(&path, &intact[..intact.len() / 2]).expect("write");
        databases
            .locate_verified(&snapshot)
            .map_err(|(error, _)| error)
            .expect_err("damaged");
        assert!(path.exists(), "it is all there is");
        databases.check(&snapshot, 0).expect_err("damaged");
        assert!(!path.exists());
        fs::write(&path, intact).expect("write");
        databases.check(&snapshot, 0).expect("check");
    }

    #[test]
    fn unneeded_databases_are_deleted() {
        let (dir, databases) = set_up();
        let snapshots = [3, 5, 9].map(|index| receive(dir.path(), index));
        databases.check(&snapshots[2], 4).expect("check");
        let retained = ["0000000000000005.snap.db", "0000000000000009.snap.db"];
        assert_eq!(names(dir.path()), retained);
        databases.release(9);
        assert!(names(dir.path()).is_empty());
    }

    #[test]
    fn startup_retains_only_the_needed_database() {
        let (dir, databases) = set_up();
        for index in [3, 5] {
            receive(dir.path(), index);
        }
        let others = ["0000000000000001-0000000000000005.snap", "db"];
        for name in others {
            fs::write(dir.path().join(name), b"another's").expect("write");
        }
        databases.remove_stale(Some(5));
        let retained = [others[0], "0000000000000005.snap.db", others[1]];
        assert_eq!(names(dir.path()), retained);
        databases.remove_stale(None);
        assert_eq!(names(dir.path()), others);
    }
}

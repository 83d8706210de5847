//! A disk wrapper for offline tools. A member waits for space when the disk is full, but a tool must fail instead.

use std::io::{self, ErrorKind};

use crate::bolt::disk::Disk;

/// Reports a full disk as an ordinary failure.
pub(super) struct OfflineDisk<D>(pub D);

fn non_retryable(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => io::Error::other(format!(
            "{error}; the temporary copy of the database needs more space"
        )),
        _ => error,
    }
}

impl<D: Disk> Disk for OfflineDisk<D> {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, buffer)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write(offset, bytes).map_err(non_retryable)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync().map_err(non_retryable)
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.0.reserve(len).map_err(non_retryable)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.truncate(len).map_err(non_retryable)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    };

    use transport_core::raftpb::Entry;

    use super::*;
    use crate::{
        Request,
        bolt::disk::MemoryDisk,
        pb::etcdserverpb::PutRequest,
        salvage::{ApplyRules, Rebuilt},
    };

    struct FullDisk(MemoryDisk, Arc<AtomicBool>);

    impl Disk for FullDisk {
        fn size(&self) -> io::Result<u64> {
            self.0.size()
        }

        fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            self.0.read(offset, buffer)
        }

        fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
            self.0.write(offset, bytes)
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }

        fn reserve(&self, len: u64) -> io::Result<()> {
            if self.1.load(Relaxed) {
                Err(ErrorKind::StorageFull.into())
            } else {
                self.0.reserve(len)
            }
        }

        fn truncate(&self, len: u64) -> io::Result<()> {
            self.0.truncate(len)
        }
    }

    #[test]
    fn a_replay_on_a_full_disk_fails_and_does_not_wait() {
        let is_full = Arc::<AtomicBool>::default();
        let disk = FullDisk(MemoryDisk::default(), is_full.clone());
        let rules = ApplyRules {
            max_learners: 1,
            min_lease_ttl_s: 2,
            persist_lease_checkpoints: false,
        };
        let mut state = Rebuilt::open_on(disk, "full", rules).unwrap();
        is_full.store(true, Relaxed);
        let put = PutRequest {
            key: "k".into(),
            value: vec![1; 1 << 20].into(),
            ..Default::default()
        };
        let data = Request::Put(put).encode(&Default::default());
        let apply_result = state.apply(&[Entry {
            term: 1,
            index: 1,
            data,
            ..Entry::default()
        }]);
        let dir = tempfile::tempdir().unwrap();
        let save_result = state.save(&dir.path().join("out.db"), &mut |_| {});
        let errors = format!("{apply_result:?} {save_result:?}");
        assert!(
            save_result.is_err() && errors.contains("needs more space"),
            "{errors}"
        );
    }
}

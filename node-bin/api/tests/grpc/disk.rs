//! An in-memory database file that counts the bytes read, and whose reads can be made to hang.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use kvstore::bolt::disk::{Disk, MemoryDisk};
use parking_lot::{Condvar, Mutex};

/// A hanging read fails after this long, so that a test that waits for it fails too.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(crate) struct TestDisk(Arc<Shared>);

#[derive(Default)]
struct Shared {
    file: MemoryDisk,
    bytes_read: AtomicUsize,
    is_hanging: Mutex<bool>,
    recovered: Condvar,
}

impl TestDisk {
    /// Total size of the reads started so far.
    pub(crate) fn bytes_read(&self) -> usize {
        self.0.bytes_read.load(SeqCst)
    }

    pub(crate) fn set_hanging(&self, is_hanging: bool) {
        *self.0.is_hanging.lock() = is_hanging;
        self.0.recovered.notify_all();
    }
}

impl Disk for TestDisk {
    fn size(&self) -> io::Result<u64> {
        self.0.file.size()
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.bytes_read.fetch_add(buffer.len(), SeqCst);
        let mut is_hanging = self.0.is_hanging.lock();
        (self.0.recovered).wait_while_for(&mut is_hanging, |is_hanging| *is_hanging, HANG_TIMEOUT);
        if std::mem::take(&mut *is_hanging) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        drop(is_hanging);
        self.0.file.read(offset, buffer)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.file.write(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.file.sync()
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.0.file.reserve(len)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.file.truncate(len)
    }
}

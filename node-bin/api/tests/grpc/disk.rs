//! A database file in memory that counts what is read, and whose reads can hang.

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

/// After this time a read that hangs fails, so that a test which waits for it fails, too.
const HANG_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(crate) struct TestDisk(Arc<Shared>);

#[derive(Default)]
struct Shared {
    file: MemoryDisk,
    bytes_read: AtomicUsize,
    hangs: Mutex<bool>,
    recovered: Condvar,
}

impl TestDisk {
    /// Bytes of the reads that have begun.
    pub(crate) fn bytes_read(&self) -> usize {
        self.0.bytes_read.load(SeqCst)
    }

    pub(crate) fn set_hanging(&self, hangs: bool) {
        *self.0.hangs.lock() = hangs;
        self.0.recovered.notify_all();
    }
}

impl Disk for TestDisk {
    fn size(&self) -> io::Result<u64> {
        self.0.file.size()
    }

    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.bytes_read.fetch_add(buffer.len(), SeqCst);
        let mut hangs = self.0.hangs.lock();
        (self.0.recovered).wait_while_for(&mut hangs, |hangs| *hangs, HANG_MAX);
        if std::mem::take(&mut *hangs) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        drop(hangs);
        self.0.file.read(at, buffer)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.file.write(at, bytes)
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

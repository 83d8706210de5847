//! Durable storage for ezraft, whose bundled `FileStorage` never syncs: an append-only log with one fdatasync per batch.
//!
//! `EzStorage` asks that every `persist` call be durable when it returns, which would cost one sync per entry. However,
//! ezraft 0.2.2 ends each batch of entries with a `Persist::Meta`, and acknowledges the batch only after that call
//! returns. This store therefore buffers the entries, and writes and syncs them together with the metadata.
//!
//! Invariant: ezraft never reads an entry that has not been synced. `read_logs` fails if it tries.
//!
//! Every run starts in an empty directory and lasts seconds, so the log is never replayed and its space is never
//! reclaimed.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Seek, Write},
    path::PathBuf,
};

use async_trait::async_trait;
use ezraft::{EzApp, EzEntry, EzMeta, EzSnapshot, EzStorage, Loaded, Persist};
use serde::Serialize;
use tokio::task::block_in_place;

/// How much of the log file is zero-filled in advance, after which the file grows. `Replica` also zero-fills its WAL,
/// because an fdatasync is faster if it does not have to allocate blocks.
const ZEROED_BYTES: usize = 128 << 20;
/// Small writes keep the page cache's folios small, which makes later syncs cheaper.
const ZEROS: [u8; 4096] = [0; 4096];

/// A log record. It is stored as MessagePack, followed by a CRC-32.
#[derive(Serialize)]
#[serde(bound = "")]
enum Record<'a, T: EzApp> {
    Entry(&'a EzEntry<T>),
    Meta(&'a EzMeta),
}

/// One member's log and latest snapshot.
pub struct Store<T: EzApp> {
    dir: PathBuf,
    log: File,
    /// The encoded records of the current batch.
    unsynced: Vec<u8>,
    /// All entries that have not been deleted, with consecutive indexes, so that reads do not touch the disk.
    entries: VecDeque<EzEntry<T>>,
}

impl<T: EzApp> Store<T> {
    /// Creates an empty store. Fails if the directory already has one.
    pub fn create(dir: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        let mut log = File::create_new(dir.join("log"))?;
        for _ in 0..ZEROED_BYTES / ZEROS.len() {
            log.write_all(&ZEROS)?;
        }
        log.sync_all()?;
        log.rewind()?;
        File::open(&dir)?.sync_all()?;
        Ok(Store {
            dir,
            log,
            unsynced: Vec::new(),
            entries: VecDeque::new(),
        })
    }

    fn buffer(&mut self, record: Record<T>) -> io::Result<()> {
        let start = self.unsynced.len();
        rmp_serde::encode::write(&mut self.unsynced, &record).map_err(io::Error::other)?;
        let crc = crc32fast::hash(&self.unsynced[start..]);
        self.unsynced.extend(crc.to_le_bytes());
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.log.write_all(&self.unsynced)?;
        self.log.sync_data()?;
        self.unsynced.clear();
        Ok(())
    }

    fn save_snapshot(&self, snapshot: &EzSnapshot) -> io::Result<()> {
        let temp_path = self.dir.join("snapshot.tmp");
        let mut file = File::create(&temp_path)?;
        file.write_all(&rmp_serde::to_vec(&snapshot.meta).map_err(io::Error::other)?)?;
        file.write_all(snapshot.snapshot.get_ref())?;
        file.sync_all()?;
        fs::rename(temp_path, self.dir.join("snapshot"))?;
        File::open(&self.dir)?.sync_all()
    }

    /// The position in `entries` of the first entry with at least this index.
    fn position(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(0, |entry| entry.log_id.1);
        index.saturating_sub(first).min(self.entries.len() as u64) as usize
    }
}

#[async_trait]
impl<T: EzApp> EzStorage<T> for Store<T> {
    async fn load(&mut self) -> io::Result<Loaded> {
        Ok(Loaded {
            meta: EzMeta::default(),
            snapshot: None,
        })
    }

    async fn persist(&mut self, operation: Persist<T>) -> io::Result<()> {
        match operation {
            Persist::LogEntry(entry) => {
                self.buffer(Record::Entry(&entry))?;
                self.entries.truncate(self.position(entry.log_id.1));
                self.entries.push_back(entry);
            }
            Persist::Meta(meta) => {
                self.buffer(Record::Meta(&meta))?;
                block_in_place(|| self.sync())?;
            }
            Persist::Snapshot(snapshot) => block_in_place(|| self.save_snapshot(&snapshot))?,
            // This needs no record, because ezraft has just persisted the log's new bounds in the metadata.
            Persist::DeleteLogs { from, to } => {
                self.entries.drain(self.position(from)..self.position(to));
            }
        }
        Ok(())
    }

    async fn read_logs(&mut self, start: u64, end: u64) -> io::Result<Vec<EzEntry<T>>> {
        if !self.unsynced.is_empty() {
            return Err(io::Error::other(
                "ezraft did not end a batch with `Persist::Meta`, so the batch was not synced",
            ));
        }
        let range = self.position(start)..self.position(end);
        if range.len() as u64 != end - start {
            return Err(io::Error::other(format!(
                "the log does not have all of the entries {start}..{end}"
            )));
        }
        Ok(self.entries.range(range).cloned().collect())
    }
}

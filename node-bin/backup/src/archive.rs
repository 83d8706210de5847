//! Reads the histories in a bucket. All calls block.

mod history;
mod prune;
mod replay;

use std::{
    collections::BTreeMap,
    io::{self, BufRead, Read},
    ops::ControlFlow,
    path::PathBuf,
    sync::Arc,
};

use bytes::{Buf, Bytes};
use tokio_util::sync::CancellationToken;
use transport_http::net::Connector;

pub use self::{
    history::{History, Target},
    prune::Removal,
    replay::{Exported, Verified},
};
use crate::{
    bucket::{self, Bucket, Environment, OBJECTS_MAX},
    envelope::{Identities, unseal},
    error::BackupError,
    info::Info,
    name::{HistoryId, Name, SegmentName},
    segment::{BYTES_MAX, Record, records},
};

const INFO_BYTES_MAX: usize = 1 << 20;
/// Bytes per request.
const READ_BYTES: u64 = 8 << 20;

/// News of long work.
pub enum Progress<'a> {
    /// A step with this name begins. It has about this many bytes.
    Step(&'a str, u64),
    /// This many more bytes are done.
    Done(u64),
    /// A base cannot be used, so an older one is tried.
    Skipped(&'a BackupError),
}

/// A bucket with histories.
pub struct Archive {
    bucket: Arc<dyn Bucket>,
    url: String,
    /// The keys for encrypted objects.
    pub identities: Identities,
    /// The directory for a copy of the database.
    pub scratch: PathBuf,
    /// Receives the news.
    pub progress: Box<dyn Fn(Progress<'_>)>,
}

impl Archive {
    /// Checks the settings, and opens no connection.
    pub fn open(
        url: &str,
        environment: Environment<'_>,
        network: Arc<dyn Connector>,
    ) -> Result<Archive, BackupError> {
        let bucket = bucket::open(url, environment, network, CancellationToken::new())?;
        bucket.check()?;
        Ok(Archive {
            bucket,
            url: url.trim_end_matches('/').into(),
            identities: Identities::default(),
            scratch: std::env::temp_dir(),
            progress: Box::new(|_| {}),
        })
    }

    /// All histories, as the names of their objects describe them.
    pub fn histories(&self) -> Result<Vec<History>, BackupError> {
        self.list(None)
    }

    /// One history.
    pub fn history(&self, id: HistoryId) -> Result<History, BackupError> {
        let found = self.list(Some(id))?.pop();
        found.ok_or_else(|| BackupError::NoHistory(id.to_string()))
    }

    fn list(&self, only: Option<HistoryId>) -> Result<Vec<History>, BackupError> {
        (self.progress)(Progress::Step(&format!("listing {}", self.url), 0));
        let (mut histories, mut objects) = (BTreeMap::new(), 0);
        let listed = self.bucket.list(only, &mut |name, bytes| {
            let id = name.history();
            let history = histories.entry(id).or_insert_with(|| History::new(id));
            history.add(name, bytes);
            objects += 1;
            objects <= OBJECTS_MAX
        });
        listed.map_err(|error| BackupError::bucket("list", &self.url, error))?;
        if objects > OBJECTS_MAX {
            return Err(BackupError::TooMany(OBJECTS_MAX));
        }
        Ok(histories.into_values().map(History::sorted).collect())
    }

    /// The description of a history.
    pub fn info(&self, history: &History) -> Result<Info, BackupError> {
        let name = Name::Info(history.id);
        let bytes = history.info_bytes;
        let bytes = bytes.ok_or_else(|| {
            BackupError::damaged(
                history.id,
                "its object `info` is missing, so it cannot be replayed; move it away, and open its bases with `age` and `gunzip`",
            )
        })?;
        Info::parse(name, &self.content(name, bytes, INFO_BYTES_MAX)?)
    }

    /// Visits the entries that were applied at `since_ms` or later. Fails at a gap.
    pub fn log(
        &self,
        history: &History,
        since_ms: u64,
        visit: &mut dyn FnMut(&Record) -> ControlFlow<()>,
    ) -> Result<(), BackupError> {
        self.info(history)?;
        let old = history
            .segments
            .iter()
            .take_while(|(name, _)| name.time_ms < since_ms);
        let (old, new) = history.segments.split_at(old.count());
        let mut last = old.last().map(|(name, _)| name.last);
        (self.progress)(Progress::Step(
            "reading entries",
            new.iter().map(|(_, bytes)| bytes).sum(),
        ));
        for segment in new {
            if let Some(last) = last
                .replace(segment.0.last)
                .filter(|last| last + 1 != segment.0.first)
            {
                return Err(BackupError::Gap(last + 1));
            }
            for record in self.segment(history, *segment)? {
                let record = record?;
                if record.time_ms >= since_ms && visit(&record).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn segment(
        &self,
        history: &History,
        (name, bytes): (SegmentName, u64),
    ) -> Result<impl Iterator<Item = Result<Record, BackupError>> + use<>, BackupError> {
        let content = self.content(Name::Segment(history.id, name), bytes, BYTES_MAX)?;
        Ok(records(history.id, name, content))
    }

    /// The checked content of an object, in memory.
    fn content(&self, name: Name, bytes: u64, bytes_max: usize) -> Result<Bytes, BackupError> {
        let mut content = Vec::new();
        self.download(name, bytes, &mut |piece| {
            if content.len() + piece.len() > bytes_max {
                return Err(BackupError::damaged(name, "it is too long"));
            }
            content.extend_from_slice(piece);
            Ok(())
        })?;
        Ok(content.into())
    }

    fn download(
        &self,
        name: Name,
        bytes: u64,
        take: &mut dyn FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut download = Download {
            archive: self,
            name,
            left: 0..bytes,
            piece: Bytes::new(),
            failure: None,
        };
        let outcome = unseal(name, &mut download, &self.identities, take);
        match download.failure {
            Some(error) => Err(self.failed("read", name, error)),
            None => outcome,
        }
    }

    fn failed(&self, doing: &'static str, name: Name, error: io::Error) -> BackupError {
        BackupError::bucket(doing, format!("{}/{name}", self.url), error)
    }
}

/// Reads an object in ranges.
struct Download<'a> {
    archive: &'a Archive,
    name: Name,
    left: std::ops::Range<u64>,
    piece: Bytes,
    /// Kept apart, so that a bucket that fails is not reported as a damaged object.
    failure: Option<io::Error>,
}

impl BufRead for Download<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.piece.is_empty() && !self.left.is_empty() {
            let end = self
                .left
                .end
                .min(self.left.start.saturating_add(READ_BYTES));
            let piece = self.archive.bucket.read(self.name, self.left.start..end);
            self.piece = piece.map_err(|error| {
                self.failure = Some(error);
                io::ErrorKind::Other
            })?;
            self.left.start = end;
            (self.archive.progress)(Progress::Done(self.piece.len() as u64));
        }
        Ok(&self.piece)
    }

    fn consume(&mut self, bytes: usize) {
        self.piece.advance(bytes);
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(buffer)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

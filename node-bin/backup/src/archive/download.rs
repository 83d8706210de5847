//! Downloads and verifies objects in order, with bounded read-ahead.

use std::{
    collections::VecDeque,
    io::{self, BufRead, Read},
    iter::Peekable,
    ops::Range,
};

use bytes::{Buf, Bytes};

use super::{
    Archive, Progress,
    requests::{IN_FLIGHT_MAX, Request},
};
use crate::{
    bucket::Bucket,
    envelope::unseal,
    error::BackupError,
    name::{HistoryId, Name, SegmentName},
    segment::{BYTES_MAX, Record, records},
};

/// Bytes per request.
const PIECE_BYTES: u64 = 8 << 20;
/// Maximum number of bytes requested but not yet consumed.
const AHEAD_BYTES_MAX: u64 = 4 * PIECE_BYTES;

type Pieces<'a> = Box<dyn Iterator<Item = (Name, Range<u64>)> + 'a>;

/// A sequence of in-flight downloads. The caller must consume them in order, and stop at the first error.
pub(super) struct Downloads<'a> {
    archive: &'a Archive,
    unsent: Peekable<Pieces<'a>>,
    /// Outstanding requests, each with its length.
    sent: VecDeque<(u64, Request<Bytes>)>,
}

impl Archive {
    pub(super) fn downloads<'a>(
        &'a self,
        objects: impl IntoIterator<Item = (Name, u64)> + 'a,
    ) -> Downloads<'a> {
        let pieces: Pieces<'a> = Box::new(objects.into_iter().flat_map(|(name, bytes)| {
            let starts = (0..bytes).step_by(PIECE_BYTES as usize);
            starts.map(move |at| (name, at..bytes.min(at.saturating_add(PIECE_BYTES))))
        }));
        Downloads {
            archive: self,
            unsent: pieces.peekable(),
            sent: VecDeque::new(),
        }
    }

    /// Downloads the segments and yields the records of each one. The caller must stop at the first error.
    pub(super) fn segments<'a>(
        &'a self,
        history: HistoryId,
        segments: impl Iterator<Item = (SegmentName, u64)> + Clone + 'a,
    ) -> impl Iterator<Item = Result<impl Iterator<Item = Result<Record, BackupError>>, BackupError>>
    {
        let named = move |(name, bytes)| (Name::Segment(history, name), bytes);
        let mut downloads = self.downloads(segments.clone().map(named));
        segments.map(move |(name, bytes)| {
            let content = downloads.content(Name::Segment(history, name), bytes, BYTES_MAX)?;
            Ok(records(history, name, content))
        })
    }
}

impl Downloads<'_> {
    /// Reads the content of the next object into memory.
    pub(super) fn content(
        &mut self,
        name: Name,
        bytes: u64,
        bytes_max: usize,
    ) -> Result<Bytes, BackupError> {
        let mut content = Vec::new();
        self.unseal(name, bytes, &mut |piece| {
            if content.len() + piece.len() > bytes_max {
                return Err(BackupError::damaged(
                    name,
                    "the download exceeds the maximum size for this kind of backup object",
                ));
            }
            content.extend_from_slice(piece);
            Ok(())
        })?;
        Ok(content.into())
    }

    /// Passes the content of the next object to `take`.
    pub(super) fn unseal(
        &mut self,
        name: Name,
        bytes: u64,
        take: &mut dyn FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let identities = &self.archive.identities;
        let mut object = Object {
            downloads: self,
            left: bytes,
            piece: Bytes::new(),
            failure: None,
        };
        let outcome = unseal(name, &mut object, identities, take);
        object.failure.map_or(outcome, Err)
    }

    /// Returns the next chunk and its requested length.
    fn next_piece(&mut self) -> Option<(u64, Result<Bytes, BackupError>)> {
        let mut ahead: u64 = self.sent.iter().map(|(bytes, _)| bytes).sum();
        while self.sent.len() < IN_FLIGHT_MAX
            && let Some((name, range)) = (self.unsent)
                .next_if(|(_, range)| ahead + (range.end - range.start) <= AHEAD_BYTES_MAX)
        {
            let bytes = range.end - range.start;
            let object = self.archive.url_of(name);
            let read = move |bucket: &dyn Bucket| bucket.read(name, range.clone());
            (self.sent).push_back((bytes, self.archive.send("read", object, read)));
            ahead += bytes;
        }
        let (bytes, request) = self.sent.pop_front()?;
        let piece = self.archive.wait(request);
        (self.archive.progress)(Progress::Done(bytes));
        Some((bytes, piece))
    }
}

/// The stored bytes of one object.
struct Object<'a, 'b> {
    downloads: &'a mut Downloads<'b>,
    left: u64,
    piece: Bytes,
    /// The download error, if any. It is kept separately so that a bucket failure is not reported as a corrupt object.
    failure: Option<BackupError>,
}

impl BufRead for Object<'_, '_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.piece.is_empty()
            && self.left > 0
            && let Some((bytes, piece)) = self.downloads.next_piece()
        {
            self.left -= bytes;
            self.piece = piece.map_err(|error| {
                self.failure = Some(error);
                self.left = 0;
                io::ErrorKind::Other
            })?;
        }
        Ok(&self.piece)
    }

    fn consume(&mut self, bytes: usize) {
        self.piece.advance(bytes);
    }
}

impl Read for Object<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(buffer)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

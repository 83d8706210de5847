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
    requests::{MAX_IN_FLIGHT, Request},
};
use crate::{
    bucket::Bucket,
    envelope::unseal,
    error::BackupError,
    name::{HistoryId, Name, SegmentName},
    segment::{MAX_SEGMENT_BYTES, Record, decode_records},
};

/// Bytes per request.
const CHUNK_BYTES: u64 = 8 << 20;
/// Maximum number of bytes requested but not yet consumed.
const MAX_READ_AHEAD_BYTES: u64 = 4 * CHUNK_BYTES;

type ChunkRanges<'a> = Box<dyn Iterator<Item = (Name, Range<u64>)> + 'a>;

/// A sequence of in-flight downloads. The caller must consume them in order, and stop at the first error.
pub(super) struct Downloads<'a> {
    archive: &'a Archive,
    unsent: Peekable<ChunkRanges<'a>>,
    /// Outstanding requests, each with its length.
    in_flight: VecDeque<(u64, Request<Bytes>)>,
}

impl Archive {
    pub(super) fn downloads<'a>(
        &'a self,
        objects: impl IntoIterator<Item = (Name, u64)> + 'a,
    ) -> Downloads<'a> {
        let chunks: ChunkRanges<'a> = Box::new(objects.into_iter().flat_map(|(name, bytes)| {
            let starts = (0..bytes).step_by(CHUNK_BYTES as usize);
            starts.map(move |offset| (name, offset..bytes.min(offset.saturating_add(CHUNK_BYTES))))
        }));
        Downloads {
            archive: self,
            unsent: chunks.peekable(),
            in_flight: VecDeque::new(),
        }
    }

    /// Downloads the segments and yields the records of each one. The caller must stop at the first error.
    pub(super) fn segments<'a>(
        &'a self,
        history: HistoryId,
        segments: impl Iterator<Item = (SegmentName, u64)> + Clone + 'a,
    ) -> impl Iterator<Item = Result<impl Iterator<Item = Result<Record, BackupError>>, BackupError>>
    {
        let to_object = move |(name, bytes)| (Name::Segment(history, name), bytes);
        let mut downloads = self.downloads(segments.clone().map(to_object));
        segments.map(move |(name, bytes)| {
            let content =
                downloads.read_content(Name::Segment(history, name), bytes, MAX_SEGMENT_BYTES)?;
            Ok(decode_records(history, name, content))
        })
    }
}

impl Downloads<'_> {
    /// Reads the content of the next object into memory.
    pub(super) fn read_content(
        &mut self,
        name: Name,
        bytes: u64,
        bytes_max: usize,
    ) -> Result<Bytes, BackupError> {
        let mut content = Vec::new();
        self.unseal(name, bytes, &mut |chunk| {
            if content.len() + chunk.len() > bytes_max {
                return Err(BackupError::corrupt(
                    name,
                    "the download exceeds the maximum size for this kind of backup object",
                ));
            }
            content.extend_from_slice(chunk);
            Ok(())
        })?;
        Ok(content.into())
    }

    /// Passes the content of the next object to `consume`.
    pub(super) fn unseal(
        &mut self,
        name: Name,
        bytes: u64,
        consume: &mut dyn FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let identities = &self.archive.identities;
        let mut object = ObjectReader {
            downloads: self,
            remaining: bytes,
            chunk: Bytes::new(),
            failure: None,
        };
        let outcome = unseal(name, &mut object, identities, consume);
        object.failure.map_or(outcome, Err)
    }

    /// Returns the next chunk and its requested length.
    fn next_chunk(&mut self) -> Option<(u64, Result<Bytes, BackupError>)> {
        let mut read_ahead_bytes: u64 = self.in_flight.iter().map(|(bytes, _)| bytes).sum();
        while self.in_flight.len() < MAX_IN_FLIGHT
            && let Some((name, range)) = (self.unsent).next_if(|(_, range)| {
                read_ahead_bytes + (range.end - range.start) <= MAX_READ_AHEAD_BYTES
            })
        {
            let bytes = range.end - range.start;
            let object = self.archive.object_url(name);
            let read = move |bucket: &dyn Bucket| bucket.read(name, range.clone());
            (self.in_flight).push_back((bytes, self.archive.send("read", object, read)));
            read_ahead_bytes += bytes;
        }
        let (bytes, request) = self.in_flight.pop_front()?;
        let chunk = self.archive.wait(request);
        (self.archive.progress)(Progress::Advanced(bytes));
        Some((bytes, chunk))
    }
}

/// The stored bytes of one object.
struct ObjectReader<'a, 'b> {
    downloads: &'a mut Downloads<'b>,
    remaining: u64,
    chunk: Bytes,
    /// The download error, if any. It is kept separately so that a bucket failure is not reported as a corrupt object.
    failure: Option<BackupError>,
}

impl BufRead for ObjectReader<'_, '_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.chunk.is_empty()
            && self.remaining > 0
            && let Some((bytes, chunk)) = self.downloads.next_chunk()
        {
            self.remaining -= bytes;
            self.chunk = chunk.map_err(|error| {
                self.failure = Some(error);
                self.remaining = 0;
                io::ErrorKind::Other
            })?;
        }
        Ok(&self.chunk)
    }

    fn consume(&mut self, bytes: usize) {
        self.chunk.advance(bytes);
    }
}

impl Read for ObjectReader<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(buffer)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

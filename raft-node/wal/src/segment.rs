//! WAL segment files: naming, and reading their frames.
//!
//! The reader distinguishes a torn write from corruption. An invalid frame is a torn write only if it is the last frame
//! of the last segment and one of the following holds:
//!
//! * One of its 512-byte sectors was never written and still reads as zeros.
//! * Its end was never written, and only zeros follow.
//! * The file ends within the frame, and etcd may have written it. This crate syncs a file's size before it writes there.
//!
//! Any other invalid frame is corruption, as is an apparently torn frame that is followed by a sync mark (see
//! `torn_tail`). etcd: server/storage/wal/decoder.go, `isTornEntry`; util.go.

use std::{
    fmt,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::{Bytes, BytesMut};

use super::{
    WalError,
    frame::{self, LENGTH_BYTES, Length, RecordLenError, RecordType},
    sync_mark::{Mark, SyncMarks},
};
use crate::disk::{Access, Disk, DiskContext, DiskError, DiskFile, read_full};

/// Sector writes are assumed to be atomic, as they are in etcd.
pub(crate) const SECTOR_BYTES: usize = 512;

/// Size of each read, in bytes. Payloads are slices of the read buffer, so each one may retain this much memory.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum size of the fields that precede a record's data.
const MAX_PREFIX_BYTES: usize = 32;

/// A segment file name, `%016x-%016x.wal`: the sequence number, and the index of the next entry when the segment was
/// created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub(crate) seq: u64,
    pub(crate) index: u64,
}

impl SegmentName {
    pub(crate) fn parse(name: &str) -> Option<SegmentName> {
        let (seq, index) = name.strip_suffix(".wal")?.split_once('-')?;
        if seq.len() != 16 || index.len() != 16 || name.contains('+') {
            return None;
        }
        Some(SegmentName {
            seq: u64::from_str_radix(seq, 16).ok()?,
            index: u64::from_str_radix(index, 16).ok()?,
        })
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}.wal", self.seq, self.index)
    }
}

/// An open segment.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) name: SegmentName,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
}

impl Segment {
    pub(crate) fn open(
        disk: &dyn Disk,
        dir: &Path,
        name: SegmentName,
        access: Access,
    ) -> Result<Segment, DiskError> {
        let path = dir.join(name.to_string());
        let file = disk.open(&path, access).context("open", &path)?.into();
        Ok(Segment { name, path, file })
    }

    pub(crate) fn lock(&self) -> Result<(), WalError> {
        if self.file.try_lock().context("lock", &self.path)? {
            return Ok(());
        }
        Err(WalError::Locked {
            file: self.path.clone(),
        })
    }

    /// Reads a range of the file, and passes each block with its offset to `visit`.
    pub(crate) fn for_each_block(
        &self,
        range: Range<u64>,
        mut visit: impl FnMut(&[u8], u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let mut block = vec![0; CHUNK_BYTES];
        for offset in range.clone().step_by(CHUNK_BYTES) {
            // At most the size of the block, so it fits.
            let len = (range.end - offset).min(CHUNK_BYTES as u64) as usize;
            let bytes_read =
                read_full(&*self.file, &mut block[..len], offset).context("read", &self.path)?;
            visit(&block[..bytes_read], offset)?;
        }
        Ok(())
    }
}

/// Opens the segments with these names.
pub(crate) fn open(
    disk: &dyn Disk,
    dir: &Path,
    names: &[SegmentName],
    access: Access,
) -> Result<Vec<Segment>, DiskError> {
    let open = |name: &SegmentName| Segment::open(disk, dir, *name, access);
    names.iter().map(open).collect()
}

/// Lists the segments in a directory, in order. Returns an empty list if the directory does not exist.
pub(crate) fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
    if !disk.exists(dir).context("look for", dir)? {
        return Ok(Vec::new());
    }
    let names = disk.list(dir).context("list", dir)?;
    let mut segments: Vec<_> = names
        .iter()
        .filter_map(|name| SegmentName::parse(name))
        .collect();
    segments.sort_unstable();
    Ok(segments)
}

/// Returns the position in `names` of the first segment needed to replay all entries after `index`.
pub(crate) fn select(names: &[SegmentName], dir: &Path, index: u64) -> Result<usize, WalError> {
    let first = names
        .iter()
        .rposition(|name| name.index <= index)
        .ok_or_else(|| WalError::SegmentNotFound {
            dir: dir.to_path_buf(),
            index,
        })?;
    for pair in names[first..].windows(2) {
        if pair[0].seq.checked_add(1) != Some(pair[1].seq) {
            return Err(WalError::SegmentMissing {
                file: dir.join(pair[0].to_string()),
            });
        }
    }
    Ok(first)
}

/// A record read from a segment. Its CRC has been verified, unless it is a CRC record, which the caller must verify.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) kind: RecordType,
    pub(crate) crc: u32,
    /// The kind of mark, if this record is one.
    pub(crate) mark: Option<Mark>,
    pub(crate) data: Bytes,
    pub(crate) offset: u64,
}

/// The result of [`SegmentReader::next`].
#[derive(Debug)]
pub(crate) enum Step {
    Record(Record),
    /// The end of the valid records. `torn` is set if a torn write follows instead of unused space.
    End {
        offset: u64,
        torn: Option<&'static str>,
    },
}

/// Reads the records of one segment in order. Its memory is bounded by one chunk and the largest frame.
pub(crate) struct SegmentReader<'a> {
    segment: &'a Segment,
    size: u64,
    is_last: bool,
    /// The running CRC. The caller sets it after a CRC record.
    pub(crate) crc: u32,
    /// The information needed to recognize this segment's sync marks, collected from the records read so far.
    pub(crate) marks: SyncMarks,
    /// Whether the next record belongs to a write of this crate, which starts with a mark and ends with any hard state.
    is_in_own_write: bool,
    window: BytesMut,
    offset: u64,
}

impl<'a> SegmentReader<'a> {
    /// Creates a reader. `is_last` indicates the last segment, which may end in a torn write.
    pub(crate) fn new(segment: &'a Segment, is_last: bool, crc: u32) -> Result<Self, DiskError> {
        Ok(SegmentReader {
            segment,
            size: segment.file.size().context("measure", &segment.path)?,
            is_last,
            crc,
            marks: SyncMarks::default(),
            is_in_own_write: false,
            window: BytesMut::new(),
            offset: 0,
        })
    }

    /// Creates a reader for the synced records from `offset` on. `crc` is the running CRC at that offset.
    pub(crate) fn resume(segment: &'a Segment, offset: u64, crc: u32) -> Result<Self, WalError> {
        let reader = SegmentReader::new(segment, false, crc)?;
        if offset > reader.size {
            return Err(reader.corrupt(offset, "the file became shorter while it was read"));
        }
        Ok(SegmentReader { offset, ..reader })
    }

    /// Returns the offset of the next record.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    pub(crate) fn corrupt(&self, offset: u64, reason: impl Into<String>) -> WalError {
        WalError::Corrupt {
            file: self.segment.path.clone(),
            offset,
            reason: reason.into(),
        }
    }

    pub(crate) fn next(&mut self) -> Result<Step, WalError> {
        if !self.fill(LENGTH_BYTES)? {
            // Fewer bytes than a length field remain. Zeros are normal here, because a segment's unused space can have
            // any length, and a crash can undo the truncation that removed that space.
            return if self.window.iter().all(|byte| *byte == 0) {
                Ok(self.end(None))
            } else {
                self.check_not_cut_off()?;
                self.torn("the file ends in the middle of a record's length field")
            };
        }
        let mut length = [0; LENGTH_BYTES];
        length.copy_from_slice(&self.window[..LENGTH_BYTES]);
        let (record, padding) = match frame::decode_length(length) {
            Length::Zero if self.valid_record_follows()? => {
                return Err(self.corrupt(self.offset, "a record's length field is zeroed"));
            }
            Length::Zero => return Ok(self.end(None)),
            Length::Invalid => return Err(self.corrupt(self.offset, "invalid frame length")),
            Length::Frame { record, padding } => (record, padding),
        };
        let remaining = self.size - self.offset - LENGTH_BYTES as u64;
        if record + padding > remaining {
            return self.handle_frame_past_eof(record, remaining);
        }
        // The frame is no larger than the file, so the casts cannot truncate.
        let record = record as usize;
        let padding = padding as usize;
        let frame_len = LENGTH_BYTES + record + padding;
        if !self.fill(frame_len)? {
            return self.torn("the file became shorter while it was read");
        }
        let body = &self.window[LENGTH_BYTES..LENGTH_BYTES + record];
        let Some((parsed, kind)) = self.decode_verified(body) else {
            return self.handle_invalid_frame(record, padding);
        };
        let crc = parsed.crc;
        let mut mark = None;
        if kind == RecordType::Crc {
            let tag = frame::parse_tag(body);
            self.marks.record_tag(self.offset, tag);
            mark = self.marks.classify(self.offset, tag);
            self.is_in_own_write = mark.is_some();
        } else {
            self.crc = crc;
            self.is_in_own_write &= kind != RecordType::State;
        }
        let frame = self.window.split_to(frame_len).freeze();
        let offset = self.offset;
        self.offset += frame_len as u64;
        let data = parsed.data.start + LENGTH_BYTES..parsed.data.end + LENGTH_BYTES;
        Ok(Step::Record(Record {
            kind,
            crc,
            mark,
            data: frame.slice(data),
            offset,
        }))
    }

    /// Decodes the record in `body`, if it is valid and continues the CRC chain.
    fn decode_verified(&self, body: &[u8]) -> Option<(frame::Record, RecordType)> {
        let record = frame::decode_record(body)?;
        let kind = RecordType::from_number(record.kind)?;
        let crc = crc32c::crc32c_append(self.crc, &body[record.data.clone()]);
        (kind == RecordType::Crc || crc == record.crc).then_some((record, kind))
    }

    fn end(&self, torn: Option<&'static str>) -> Step {
        Step::End {
            offset: self.offset,
            torn,
        }
    }

    fn torn(&self, reason: &'static str) -> Result<Step, WalError> {
        if self.is_last {
            Ok(self.end(Some(reason)))
        } else {
            Err(self.corrupt(self.offset, reason))
        }
    }

    /// Fails for a file that ends within the current frame, unless a crash can explain that.
    fn check_not_cut_off(&self) -> Result<(), WalError> {
        if self.is_in_own_write {
            let reason =
                "the file was truncated inside a record, so acknowledged entries may be missing";
            return Err(self.corrupt(self.offset, reason));
        }
        Ok(())
    }

    /// Handles a complete frame that is invalid.
    fn handle_invalid_frame(&mut self, record: usize, padding: usize) -> Result<Step, WalError> {
        let body = &self.window[LENGTH_BYTES..LENGTH_BYTES + record];
        let reason = match frame::decode_record(body) {
            None => "a record cannot be decoded",
            Some(parsed) if RecordType::from_number(parsed.kind).is_none() => "unknown record type",
            Some(_) => "crc mismatch",
        };
        match self.find_unwritten_part(record as u64, record + padding)? {
            Some(torn) => self.torn(torn),
            None => Err(self.corrupt(self.offset, reason)),
        }
    }

    /// Handles a frame that extends past the end of the file, which means that it is torn or its length is corrupt.
    fn handle_frame_past_eof(&mut self, record: u64, remaining: u64) -> Result<Step, WalError> {
        const REASON: &str = "a record extends past the end of the file";
        self.check_not_cut_off()?;
        // One chunk is enough, because a torn frame can be recognized from its first bytes.
        let peek_len = remaining.min(CHUNK_BYTES as u64) as usize;
        if !self.fill(LENGTH_BYTES + peek_len)? {
            return self.torn("the file became shorter while it was read");
        }
        let head = &self.window[LENGTH_BYTES..LENGTH_BYTES + peek_len.min(MAX_PREFIX_BYTES)];
        let declared_len = frame::record_len(head);
        if declared_len == Ok(record) || declared_len == Err(RecordLenError::Truncated) {
            return self.torn(REASON);
        }
        match self.find_unwritten_part(record, peek_len)? {
            Some(torn) => self.torn(torn),
            None => Err(self.corrupt(self.offset, REASON)),
        }
    }

    /// Looks for an unwritten part of the current frame within the first `body` bytes after its length field.
    fn find_unwritten_part(
        &mut self,
        record: u64,
        body: usize,
    ) -> Result<Option<&'static str>, WalError> {
        if self.is_length_corrupt(record)? {
            return Ok(None);
        }
        let start = self.offset + LENGTH_BYTES as u64;
        let body = &self.window[LENGTH_BYTES..LENGTH_BYTES + body];
        if has_empty_sector(body, start) {
            return Ok(Some("a sector of a record was never written"));
        }
        if body.ends_with(&[0; 8]) && self.is_unused_from(start + body.len() as u64)? {
            return Ok(Some("the end of a record was never written"));
        }
        Ok(None)
    }

    /// Returns whether the current frame has a corrupt length field but a valid record.
    fn is_length_corrupt(&mut self, record: u64) -> Result<bool, WalError> {
        match self.load_record()? {
            Some(declared_len) if declared_len as u64 != record => {
                let body = &self.window[LENGTH_BYTES..LENGTH_BYTES + declared_len];
                Ok(self.decode_verified(body).is_some())
            }
            _ => Ok(false),
        }
    }

    /// Returns the current record's length according to its leading fields, and loads the record into the read buffer
    /// (`window`). Returns `None` if those fields are invalid or the file is too short.
    fn load_record(&mut self) -> Result<Option<usize>, WalError> {
        let remaining = self.size - self.offset - LENGTH_BYTES as u64;
        let peek_len = remaining.min(MAX_PREFIX_BYTES as u64) as usize;
        if !self.fill(LENGTH_BYTES + peek_len)? {
            return Ok(None);
        }
        let head = &self.window[LENGTH_BYTES..LENGTH_BYTES + peek_len];
        let record = match frame::record_len(head) {
            Ok(record) if record <= remaining => record as usize,
            _ => return Ok(None),
        };
        Ok(self.fill(LENGTH_BYTES + record)?.then_some(record))
    }

    /// Returns whether the file contains only zeros from `offset` on.
    fn is_unused_from(&self, mut offset: u64) -> Result<bool, WalError> {
        let mut block = vec![0; CHUNK_BYTES];
        loop {
            let bytes_read = read_full(&*self.segment.file, &mut block, offset)
                .context("read", &self.segment.path)?;
            if block[..bytes_read].iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
            if bytes_read < block.len() {
                return Ok(true);
            }
            offset += bytes_read as u64;
        }
    }

    /// Returns whether a zero length field is followed by a valid record in the same sector. That never happens in
    /// unused space, so it means that the length field has lost its only set bit.
    fn valid_record_follows(&mut self) -> Result<bool, WalError> {
        let body_offset = self.offset + LENGTH_BYTES as u64;
        if body_offset.is_multiple_of(SECTOR_BYTES as u64) {
            return Ok(false);
        }
        self.is_length_corrupt(0)
    }

    /// Reads until the read buffer (`window`) holds at least `min_len` bytes. Returns false if the file ends first.
    fn fill(&mut self, min_len: usize) -> Result<bool, WalError> {
        let buffered = self.window.len();
        if buffered >= min_len {
            return Ok(true);
        }
        let remaining = usize::try_from(self.size - self.offset).unwrap_or(usize::MAX);
        let target_len = min_len.max(CHUNK_BYTES).min(remaining);
        if target_len <= buffered {
            return Ok(false);
        }
        self.window.resize(target_len, 0);
        let bytes_read = read_full(
            &*self.segment.file,
            &mut self.window[buffered..],
            self.offset + buffered as u64,
        )
        .context("read", &self.segment.path)?;
        self.window.truncate(buffered + bytes_read);
        Ok(self.window.len() >= min_len)
    }
}

/// Returns whether any sector in `bytes` contains only zeros. `bytes` is located at `offset` in the file, and may start
/// and end in the middle of a sector.
fn has_empty_sector(bytes: &[u8], offset: u64) -> bool {
    let head_len = SECTOR_BYTES - (offset % SECTOR_BYTES as u64) as usize;
    let (head, rest) = bytes.split_at(head_len.min(bytes.len()));
    std::iter::once(head)
        .chain(rest.chunks(SECTOR_BYTES))
        .any(|part| !part.is_empty() && part.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn segment_names_match_etcd() {
        let name = SegmentName {
            seq: 0x1f,
            index: 0x2b67,
        };
        assert_eq!(name.to_string(), "000000000000001f-0000000000002b67.wal");
        assert_eq!(SegmentName::parse(&name.to_string()), Some(name));
        for bad in [
            "0.tmp",
            "000000000000001f-0000000000002b67.wal.broken",
            "1f-2b67.wal",
            "+00000000000001f-0000000000002b67.wal",
            "000000000000001f_0000000000002b67.wal",
        ] {
            assert_eq!(SegmentName::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn select_returns_the_last_segment_that_starts_at_or_before_the_index() {
        let names: Vec<_> = [(3, 0), (4, 101), (5, 61)]
            .map(|(seq, index)| SegmentName { seq, index })
            .into();
        let dir = Path::new("wal");
        let first_segment = |index| select(&names, dir, index).expect("a segment");
        assert_eq!(
            [first_segment(60), first_segment(61), first_segment(200)],
            [0, 2, 2]
        );
        assert_matches!(
            select(&names[1..2], dir, 7),
            Err(WalError::SegmentNotFound { index: 7, .. })
        );
        let with_gap = [names[0], names[2]];
        assert_matches!(
            select(&with_gap, dir, 7),
            Err(WalError::SegmentMissing { .. })
        );
    }

    #[test]
    fn empty_sector_detection_aligns_to_file_offsets() {
        let mut bytes = vec![1; 1200];
        assert!(!has_empty_sector(&bytes, 8));
        bytes[504..1016].fill(0);
        assert!(has_empty_sector(&bytes, 8));
        assert!(!has_empty_sector(&bytes, 16), "no whole sector is empty");
        assert!(has_empty_sector(&[1, 0], 511));
    }
}

//! A cache of encoded entries, so that entries sent to several members are encoded only once.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::{
    Entry, Message,
    encode::{encode_prefixed_entry, entry_len, nested_len},
    shared::SharedEntries,
    target::{REFERENCE_BYTES_MIN, Target},
};

/// Maximum size of the cache, in bytes. When it is exceeded, the oldest entries are evicted, and are encoded again if a
/// slow member needs them.
pub const ENTRY_CACHE_BYTES: usize = 4 << 20;

/// Size range of the buffers that the cache allocates. Buffers get larger as the cache grows.
const CHUNK_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=64 << 10;

/// Caches the encoded form of a contiguous range of the most recent log entries.
///
/// A leader sends the same entries to every follower, sometimes slightly later to a slow one.
/// [`share`](EntryCache::share) encodes only the entries that are not cached yet.
///
/// Invariant: a cached entry is reused only if its term, index, type and data all match.
#[derive(Debug)]
pub struct EntryCache {
    /// Index of the first entry.
    first_index: u64,
    entries: VecDeque<CachedEntry>,
    runs: VecDeque<EncodedRun>,
    /// Sequence number of the first element of `runs`. Sequence numbers are never reused.
    first_run: u64,
    bytes: usize,
    bytes_max: usize,
    /// The buffer into which the next `EncodedRun` is written. It is empty between calls.
    buffer: BytesMut,
    encoded_count: u64,
}

/// A run of consecutive length-prefixed entries in a single buffer.
#[derive(Debug)]
struct EncodedRun {
    encoded_entries: Bytes,
    /// The last entry's data, if it is large enough to be referenced rather than copied.
    payload: Bytes,
}

impl EncodedRun {
    fn bytes(&self) -> usize {
        size_of::<EncodedRun>() + self.encoded_entries.len() + self.payload.len()
    }
}

/// A cached entry and the location of its bytes within an `EncodedRun`.
#[derive(Clone, Copy, Debug)]
struct CachedEntry {
    term: u64,
    entry_type: i32,
    run: u64,
    start: usize,
    end: usize,
    /// Length of the entry's data. Small data is copied into the `EncodedRun` and ends at offset `end`. Large data is
    /// referenced by its `payload` field.
    data_len: usize,
}

impl CachedEntry {
    /// Whether the entry's data is referenced by `EncodedRun::payload` rather than copied.
    fn is_referenced(&self) -> bool {
        self.data_len >= REFERENCE_BYTES_MIN
    }

    /// Length of the entry without its prefix.
    fn len(&self) -> usize {
        self.end - self.start - 8
            + if self.is_referenced() {
                self.data_len
            } else {
                0
            }
    }
}

/// An `EncodedRun` to which entries are still being added.
struct OpenRun<'a> {
    buffer: &'a mut BytesMut,
    payload: Bytes,
}

impl Target for OpenRun<'_> {
    fn reserve(&mut self, bytes: usize) {
        self.buffer.reserve(bytes);
    }

    fn put_slice(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    fn put_payload(&mut self, payload: &Bytes) {
        if payload.len() < REFERENCE_BYTES_MIN {
            self.buffer.extend_from_slice(payload);
        } else {
            self.payload = payload.clone();
        }
    }
}

impl EntryCache {
    /// Creates an empty cache limited to `bytes_max` bytes. This does not allocate.
    pub fn new(bytes_max: usize) -> Self {
        EntryCache {
            first_index: 0,
            entries: VecDeque::new(),
            runs: VecDeque::new(),
            first_run: 0,
            bytes: 0,
            bytes_max,
            buffer: BytesMut::new(),
            encoded_count: 0,
        }
    }

    /// Moves the entries out of a message and returns their encoded form.
    ///
    /// Returns `None` and leaves the message unchanged if it has no entries, if they do not directly follow the
    /// message's index, or if they start before the cached range. In that case, encode the entries with the message as
    /// usual.
    pub fn share(&mut self, message: &mut Message) -> Option<SharedEntries> {
        let entries = &message.entries[..];
        let first = entries.first()?;
        first.index.checked_add(entries.len() as u64)?;
        let mut indexes = (first.index..).zip(entries);
        if first.index != message.index.wrapping_add(1)
            || indexes.any(|(index, entry)| entry.index != index)
            || !self.prepare_for(first)
        {
            return None;
        }
        let cached_count = self.retain_matching(entries);
        for entry in &entries[cached_count..] {
            self.encode(entry);
        }
        self.close_run(Bytes::new());
        let shared = self.collect(first.index, entries.len());
        self.evict();
        if shared.is_some() {
            message.entries = Vec::new();
        }
        shared
    }

    /// Returns the number of entries encoded since the last call.
    pub fn take_encoded(&mut self) -> u64 {
        std::mem::take(&mut self.encoded_count)
    }

    /// Size of the cache, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Empties the cache and frees its memory.
    pub fn clear(&mut self) {
        *self = EntryCache {
            first_run: self.first_run + self.runs.len() as u64,
            encoded_count: self.encoded_count,
            ..EntryCache::new(self.bytes_max)
        };
    }

    /// Prepares the cache for entries starting at `entry`, clearing it if they would leave a gap. Returns false if
    /// `entry` precedes the cached range.
    fn prepare_for(&mut self, entry: &Entry) -> bool {
        let next = self.first_index + self.entries.len() as u64;
        // Terms never decrease along the log, so a lower index with a higher term means that the cached entries have
        // been overwritten.
        let is_replaced =
            |front: &CachedEntry| entry.index < self.first_index && front.term < entry.term;
        if entry.index > next || self.entries.front().is_none_or(is_replaced) {
            self.clear();
            self.first_index = entry.index;
        }
        entry.index >= self.first_index
    }

    /// Returns how many of the leading `entries` are already cached, and truncates the cache at the first mismatch.
    fn retain_matching(&mut self, entries: &[Entry]) -> usize {
        let offset = self.offset(entries[0].index);
        let pairs = self.entries.range(offset..).zip(entries);
        let matching_count = pairs
            .take_while(|(cached, entry)| self.is_same(cached, entry))
            .count();
        if matching_count < entries.len() {
            self.truncate(offset + matching_count);
        }
        matching_count
    }

    /// Position of the entry with this index in `entries`.
    fn offset(&self, index: u64) -> usize {
        (index - self.first_index) as usize
    }

    #[inline]
    fn is_same(&self, cached: &CachedEntry, entry: &Entry) -> bool {
        if cached.term != entry.term || cached.entry_type != entry.entry_type {
            return false;
        }
        let run = self.run(cached);
        if cached.data_len != entry.data.len() {
            return false;
        }
        if !cached.is_referenced() {
            return run.encoded_entries[cached.end - cached.data_len..cached.end] == entry.data[..];
        }
        // The cache keeps the payload alive, so the same address implies the same bytes.
        run.payload.as_ptr() == entry.data.as_ptr() || run.payload == entry.data
    }

    fn run(&self, cached: &CachedEntry) -> &EncodedRun {
        &self.runs[(cached.run - self.first_run) as usize]
    }

    fn encode(&mut self, entry: &Entry) {
        let length = entry_len(entry);
        let is_referenced = entry.data.len() >= REFERENCE_BYTES_MIN;
        let needed_bytes = 8 + length - if is_referenced { entry.data.len() } else { 0 };
        if self.buffer.capacity() - self.buffer.len() < needed_bytes {
            self.close_run(Bytes::new());
            let (min, max) = CHUNK_BYTES.into_inner();
            self.buffer = BytesMut::with_capacity(self.bytes.clamp(min, max).max(needed_bytes));
        }
        let start = self.buffer.len();
        let mut open_run = OpenRun {
            buffer: &mut self.buffer,
            payload: Bytes::new(),
        };
        encode_prefixed_entry(entry, &mut open_run);
        let payload = open_run.payload;
        debug_assert_eq!(self.buffer.len() - start, needed_bytes);
        self.entries.push_back(CachedEntry {
            term: entry.term,
            entry_type: entry.entry_type,
            run: self.first_run + self.runs.len() as u64,
            start,
            end: self.buffer.len(),
            data_len: entry.data.len(),
        });
        self.bytes += size_of::<CachedEntry>();
        self.encoded_count += 1;
        if is_referenced {
            self.close_run(payload);
        }
    }

    /// Stores the entries encoded in `buffer` as a new `EncodedRun`.
    fn close_run(&mut self, payload: Bytes) {
        if self.buffer.is_empty() {
            return;
        }
        let encoded_entries = self.buffer.split().freeze();
        let run = EncodedRun {
            encoded_entries,
            payload,
        };
        self.bytes += run.bytes();
        self.runs.push_back(run);
    }

    /// Returns the encoded form of `count` cached entries, starting at `index`.
    fn collect(&self, index: u64, count: usize) -> Option<SharedEntries> {
        let offset = self.offset(index);
        let mut entries = self.entries.range(offset..offset + count).peekable();
        let mut payload = None;
        let chunks = std::iter::from_fn(|| {
            if let Some(payload) = payload.take() {
                return Some((payload, 0));
            }
            let first = entries.next()?;
            let mut last = first;
            let mut nested = nested_len(first.len());
            while let Some(next) = entries.next_if(|next| next.run == first.run) {
                nested += nested_len(next.len());
                last = next;
            }
            let run = self.run(first);
            if last.is_referenced() {
                payload = Some(run.payload.clone());
            }
            Some((run.encoded_entries.slice(first.start..last.end), nested))
        });
        SharedEntries::new(chunks, count)
    }

    /// Keeps the first `count` entries and drops the rest, along with any buffers that no longer hold an entry.
    fn truncate(&mut self, count: usize) {
        if count == self.entries.len() {
            return;
        }
        self.bytes -= (self.entries.len() - count) * size_of::<CachedEntry>();
        self.entries.truncate(count);
        let runs_end = self
            .entries
            .back()
            .map_or(self.first_run, |last| last.run + 1);
        while self.first_run + self.runs.len() as u64 > runs_end
            && let Some(run) = self.runs.pop_back()
        {
            self.bytes -= run.bytes();
        }
    }

    /// Drops the oldest buffers, and the entries in them, until the cache is within its size limit.
    fn evict(&mut self) {
        while self.bytes > self.bytes_max
            && let Some(run) = self.runs.pop_front()
        {
            self.bytes -= run.bytes();
            while self
                .entries
                .front()
                .is_some_and(|front| front.run == self.first_run)
            {
                self.entries.pop_front();
                self.first_index += 1;
                self.bytes -= size_of::<CachedEntry>();
            }
            self.first_run += 1;
        }
    }
}

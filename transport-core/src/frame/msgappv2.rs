//! Framing for the `msgapp` stream, which carries appends and link heartbeats.
//!
//! The first byte of a frame is its type. All integers are 64-bit big-endian.
//!
//! | type | frame | content |
//! |---|---|---|
//! | 0 | link heartbeat | nothing |
//! | 1 | compact append | number of entries, length-prefixed entries, commit index |
//! | 2 | full message | length, message |
//!
//! The encoder and the decoder both track the term and index of the last entry. An append that continues from exactly
//! that position is sent in the compact form, because the receiver can reconstruct the omitted fields.
//!
//! etcd: rafthttp/msgappv2_codec.go.

use bytes::Bytes;

use super::{
    EncodeError, FRAME_BYTES_MAX, FrameError, check_frame, checked_len, input::Input,
    put_full_message,
};
use crate::{
    MemberId,
    raftpb::{
        DecodeError, ENTRIES_MAX, Entry, Message, MessageEntries, MessageType, SharedEntries,
        Target, encoded_len, full_append_len, nested_len,
    },
};

const LINK_HEARTBEAT: u8 = 0;
const COMPACT: u8 = 1;
const FULL: u8 = 2;

/// Term and index of the last entry on a stream. It starts at (0, 0), and both ends update it identically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Position {
    term: u64,
    index: u64,
}

impl Position {
    /// Returns the stream's position after `message` has been sent with `entries` in the full (non-compact) form.
    fn after<E: MessageEntries + ?Sized>(message: &Message, entries: &E) -> Position {
        Position {
            term: message.term,
            index: entries.last_index(message),
        }
    }

    /// Whether `message` can be sent in the compact form without losing a field.
    fn is_continued_by(self, message: &Message) -> bool {
        message.index == self.index
            && message.log_term == self.term
            && message.term == message.log_term
            && !message.reject
            && message.reject_hint == 0
            && message.snapshot.is_none()
            && message.context.is_empty()
    }
}

/// Encodes messages for a stream. Each connection needs its own encoder.
#[derive(Clone, Copy, Debug, Default)]
pub struct MsgAppEncoder {
    position: Position,
}

impl MsgAppEncoder {
    /// Creates an encoder for a new connection.
    pub fn new() -> Self {
        MsgAppEncoder::default()
    }

    /// Appends a frame to `dst`. Returns the length of the equivalent full message, which is what etcd's sent-bytes
    /// metric counts.
    pub fn encode(
        &mut self,
        message: &Message,
        dst: &mut impl Target,
    ) -> Result<usize, EncodeError> {
        if message.is_link_heartbeat() {
            dst.put_slice(&[LINK_HEARTBEAT]);
            return Ok(encoded_len(message));
        }
        self.encode_append(message, &message.entries[..], dst)
    }

    /// Like [`encode`](Self::encode), but takes the entries from `entries`. The message's own entry list must be empty.
    pub fn encode_shared(
        &mut self,
        message: &Message,
        entries: &SharedEntries,
        dst: &mut impl Target,
    ) -> Result<usize, EncodeError> {
        debug_assert!(
            message.entries.is_empty(),
            "the message has entries of its own"
        );
        self.encode_append(message, entries, dst)
    }

    fn encode_append<E: MessageEntries + ?Sized>(
        &mut self,
        message: &Message,
        entries: &E,
        dst: &mut impl Target,
    ) -> Result<usize, EncodeError> {
        if message.msg_type != MessageType::Append as i32 {
            // Wrapped appends use this stream too, so that all appends stay in order.
            return match message.route_kind() {
                Some(MessageType::Append) => self.encode_full(message, entries, dst),
                _ => Err(EncodeError::NotAppend(message.msg_type)),
            };
        }
        if self.position.is_continued_by(message) {
            self.encode_compact(message, entries, dst)
        } else {
            self.encode_full(message, entries, dst)
        }
    }

    fn encode_compact<E: MessageEntries + ?Sized>(
        &mut self,
        message: &Message,
        entries: &E,
        dst: &mut impl Target,
    ) -> Result<usize, EncodeError> {
        let lengths = entries.lengths();
        let frame_len = 17 + lengths.prefixed;
        check_frame(frame_len, lengths.count)?;
        dst.reserve(frame_len - lengths.referenced);
        dst.put_slice(&frame_header(COMPACT, lengths.count));
        entries.put_prefixed(dst);
        dst.put_slice(&message.commit.to_be_bytes());
        self.position.index = self.position.index.wrapping_add(lengths.count as u64);
        Ok(full_append_len(message, lengths.nested))
    }

    fn encode_full<E: MessageEntries + ?Sized>(
        &mut self,
        message: &Message,
        entries: &E,
        dst: &mut impl Target,
    ) -> Result<usize, EncodeError> {
        let length = put_full_message(message, entries, |length| frame_header(FULL, length), dst)?;
        self.position = Position::after(message, entries);
        Ok(length)
    }
}

/// Encodes a frame header: the frame type, followed by a length or an entry count.
#[inline]
fn frame_header(tag: u8, length_or_count: usize) -> [u8; 9] {
    let mut header = [tag; 9];
    header[1..].copy_from_slice(&(length_or_count as u64).to_be_bytes());
    header
}

/// Header size of a single-entry compact frame: frame type, entry count and entry length.
const SINGLE_ENTRY_HEADER_BYTES: usize = 17;

/// Returns the entry length and the commit index if `bytes` starts with a complete single-entry compact frame.
#[inline]
fn single_entry_frame(bytes: &[u8]) -> Option<(usize, u64)> {
    let rest = bytes.strip_prefix(&frame_header(COMPACT, 1))?;
    let (length, rest) = rest.split_first_chunk()?;
    let length = checked_len(u64::from_be_bytes(*length), FRAME_BYTES_MAX - 8).ok()?;
    let commit = rest.get(length..)?.first_chunk()?;
    Some((length, u64::from_be_bytes(*commit)))
}

/// The part of a frame that the decoder expects next.
#[derive(Debug)]
enum FramePart {
    Tag,
    FullLength,
    Full(usize),
    Count,
    EntryLength,
    Entry(usize),
    Commit,
}

/// Decodes the messages of a stream. Each connection needs its own decoder.
#[derive(Debug)]
pub struct MsgAppDecoder {
    input: Input,
    local: MemberId,
    remote: MemberId,
    position: Position,
    next_part: FramePart,
    /// Entries of the current compact frame.
    entries: Vec<Entry>,
    /// Number of entries still to be read.
    remaining_entries: u64,
    /// Encoded size, in bytes, that the entries read so far would have in a full (non-compact) message.
    nested_bytes: usize,
    /// Bytes left before the current frame exceeds the size limit.
    budget: u64,
    failed: Option<FrameError>,
}

impl MsgAppDecoder {
    /// Creates a decoder for a new stream from `remote` to `local`. Compact frames omit the member IDs, so the decoder
    /// fills them in.
    pub fn new(local: MemberId, remote: MemberId) -> Self {
        MsgAppDecoder {
            input: Input::default(),
            local,
            remote,
            position: Position::default(),
            next_part: FramePart::Tag,
            entries: Vec::new(),
            remaining_entries: 0,
            nested_bytes: 0,
            budget: FRAME_BYTES_MAX,
            failed: None,
        }
    }

    /// Adds a chunk of the body. Afterwards, call [`next`](MsgAppDecoder::next) until it returns `None`.
    pub fn feed(&mut self, chunk: Bytes) {
        if self.failed.is_none() {
            self.input.feed(chunk);
        }
    }

    /// Returns the next message, or `None` if more input is needed. After a failure, every call returns the same error.
    #[allow(clippy::should_implement_trait)] // not an iterator: `None` only means "not yet"
    pub fn next(&mut self) -> Result<Option<Message>, FrameError> {
        Ok(self.next_sized()?.map(|(message, _)| message))
    }

    /// Like [`next`](Self::next), but also returns the length of the equivalent full message, which is what etcd's
    /// received-bytes metric counts.
    pub fn next_sized(&mut self) -> Result<Option<(Message, usize)>, FrameError> {
        let mut message = Message::default();
        let length = self.decode_in_place(&mut message)?;
        Ok(length.map(|length| (message, length)))
    }

    /// Like [`next_sized`](Self::next_sized), but appends the message to `messages` instead of returning it.
    #[inline]
    pub fn next_into(&mut self, messages: &mut Vec<Message>) -> Result<Option<usize>, FrameError> {
        let next = self.decode_in_place(messages.push_mut(const { Message::empty() }));
        if !matches!(next, Ok(Some(_))) {
            messages.pop();
        }
        next
    }

    /// Decodes the next message in place, because moving a message is not cheap.
    #[inline]
    fn decode_in_place(&mut self, message: &mut Message) -> Result<Option<usize>, FrameError> {
        if self.failed.is_none()
            && let Some(length) = self
                .decode_single_entry(message)
                .or_else(|| self.decode_next(message))
        {
            return Ok(Some(length));
        }
        match self.failed {
            None => Ok(None),
            Some(error) => Err(error),
        }
    }

    /// Call this at the end of the body. It fails if the body ended in the middle of a frame.
    pub fn finish(&self) -> Result<(), FrameError> {
        match (self.failed, &self.next_part) {
            (Some(error), _) => Err(error),
            (None, FramePart::Tag) if self.input.is_empty() => Ok(()),
            _ => Err(FrameError::Truncated),
        }
    }

    /// Fast path for the most common case: a single-entry compact frame that lies entirely within the current chunk.
    #[inline]
    fn decode_single_entry(&mut self, message: &mut Message) -> Option<usize> {
        let FramePart::Tag = self.next_part else {
            return None;
        };
        let (length, commit) = single_entry_frame(self.input.current())?;
        let frame = self.input.take(SINGLE_ENTRY_HEADER_BYTES + length + 8)?;
        let mut entries = vec![Entry::default()];
        let decoded = frame
            .trimmed(SINGLE_ENTRY_HEADER_BYTES, 8)
            .decode_entry(&mut entries[0]);
        self.ok_or_fail(decoded)?;
        self.reconstruct_append(message, entries, commit);
        Some(full_append_len(message, nested_len(length)))
    }

    /// Decodes the next message. Returns `None` if more input is needed or decoding failed. The error is stored in
    /// `failed` rather than returned, because an `Option` fits in registers and a `Result` does not.
    fn decode_next(&mut self, message: &mut Message) -> Option<usize> {
        loop {
            match self.next_part {
                FramePart::Tag => {
                    let tag = self.input.take_u8()?;
                    self.budget = FRAME_BYTES_MAX;
                    self.next_part = match tag {
                        LINK_HEARTBEAT => {
                            *message = Message::link_heartbeat();
                            return Some(encoded_len(message));
                        }
                        COMPACT => FramePart::Count,
                        FULL => FramePart::FullLength,
                        other => return self.fail(FrameError::UnknownTag(other)),
                    };
                }
                FramePart::FullLength => {
                    let length = self.input.take_u64()?;
                    self.next_part = FramePart::Full(self.charge_budget(length)?);
                }
                FramePart::Full(length) => {
                    let decoded = self.input.take(length)?.decode_message();
                    *message = self.ok_or_fail(decoded)?;
                    self.position = Position::after(message, &message.entries[..]);
                    self.next_part = FramePart::Tag;
                    return Some(length);
                }
                FramePart::Count => {
                    let count = self.input.take_u64()?;
                    // Every entry takes at least the 8 bytes of its length prefix.
                    let bytes = self.charge_budget(count.saturating_mul(8))?;
                    if count > ENTRIES_MAX as u64 {
                        let count = bytes / 8;
                        let error = DecodeError::TooManyEntries { count, bytes };
                        return self.fail(error.into());
                    }
                    self.remaining_entries = count;
                    self.nested_bytes = 0;
                    self.expect_entry();
                }
                FramePart::EntryLength => {
                    let length = self.input.take_u64()?;
                    self.next_part = FramePart::Entry(self.charge_budget(length)?);
                }
                FramePart::Entry(length) => {
                    self.reserve_entries();
                    let element = self.input.take(length)?;
                    let decoded = element.decode_entry(self.entries.push_mut(Entry::default()));
                    self.ok_or_fail(decoded)?;
                    self.nested_bytes += nested_len(length);
                    self.remaining_entries -= 1;
                    self.expect_entry();
                }
                FramePart::Commit => {
                    let commit = self.input.take_u64()?;
                    self.next_part = FramePart::Tag;
                    let entries = std::mem::take(&mut self.entries);
                    self.reconstruct_append(message, entries, commit);
                    return Some(full_append_len(message, self.nested_bytes));
                }
            }
        }
    }

    #[inline]
    fn ok_or_fail<T>(&mut self, result: Result<T, FrameError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => self.fail(error),
        }
    }

    /// Records an error in `failed` and releases the buffered input.
    #[cold]
    fn fail<T>(&mut self, error: FrameError) -> Option<T> {
        self.failed = Some(error);
        self.input = Input::default();
        self.entries = Vec::new();
        None
    }

    fn expect_entry(&mut self) {
        self.next_part = if self.remaining_entries == 0 {
            FramePart::Commit
        } else {
            FramePart::EntryLength
        };
    }

    /// Charges `length` bytes against the current frame's size limit.
    #[inline]
    fn charge_budget(&mut self, length: u64) -> Option<usize> {
        let bytes = self.ok_or_fail(checked_len(length, self.budget))?;
        self.budget -= length;
        Some(bytes)
    }

    /// If the entry list is full, grows it by as many entries as the current chunk could hold, or by 25% if that is
    /// more. The list never grows beyond the number of entries that the frame declares.
    fn reserve_entries(&mut self) {
        let len = self.entries.len();
        if len == self.entries.capacity() {
            let max_in_chunk = 1 + self.input.available() / 8;
            let growth = max_in_chunk.max(len / 4) as u64;
            let additional = growth.min(self.remaining_entries) as usize;
            if len == 0 {
                // Most frames have one entry, and allocating a new vector is faster than growing an empty one.
                self.entries = Vec::with_capacity(additional);
            } else {
                self.entries.reserve_exact(additional);
            }
        }
    }

    /// Reconstructs the full append from a compact frame.
    #[inline]
    fn reconstruct_append(&mut self, message: &mut Message, entries: Vec<Entry>, commit: u64) {
        let Position { term, index } = self.position;
        message.msg_type = MessageType::Append as i32;
        message.to = self.local.0;
        message.from = self.remote.0;
        message.term = term;
        message.log_term = term;
        message.index = index;
        message.entries = entries;
        message.commit = commit;
        self.position.index = index.wrapping_add(message.entries.len() as u64);
    }
}

#[cfg(test)]
mod tests;

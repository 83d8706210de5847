//! The framings of messages on a connection: two for streams, and two for snapshots.
//!
//! Feed a decoder the pieces of an HTTP body, and it returns whole messages. Entry data are slices of these pieces,
//! except for an entry that spans two pieces.
//!
//! Invariant: a decoder reserves no memory for bytes that have not arrived. After an error it returns no more messages,
//! and its connection must be closed.

pub mod block;
mod input;
mod message;
mod msgappv2;
pub mod snapshot;

pub use message::{MessageDecoder, MessageEncoder};
pub use msgappv2::{MsgAppDecoder, MsgAppEncoder};

use crate::raftpb::{
    DecodeError, ENTRIES_MAX, Message, MessageEntries, Target, copied_len, encode_with_entries,
    message_len,
};

/// Longest frame of a stream, in bytes. Beyond it, the stream ends with [`FrameError::TooLong`].
///
/// etcd: rafthttp/message.go, `readBytesLimit`. etcd has no limit for `msgappv2` frames.
pub const FRAME_BYTES_MAX: u64 = 512 << 20;

/// Why a stream cannot be decoded further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// A length exceeds the limit of the framing. Peers see the text, which is etcd's.
    #[error("rafthttp: error limit exceeded")]
    TooLong {
        /// The announced length, in bytes.
        length: u64,
        /// The limit, in bytes.
        limit: u64,
    },
    /// The type of a `msgappv2` frame is unknown.
    #[error("unknown frame type {0}")]
    UnknownTag(u8),
    /// The content of a frame is malformed.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The body ended inside a frame.
    #[error("unexpected EOF")]
    Truncated,
    /// The block that should begin at this byte of a database has another offset, or a wrong length or checksum.
    #[error("the block at byte {0} is damaged or out of place")]
    Block(u64),
}

/// Why a message cannot be encoded for a stream. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// The message exceeds [`FRAME_BYTES_MAX`].
    #[error("message of {0} bytes exceeds the frame limit")]
    TooLong(usize),
    /// The message has more than [`ENTRIES_MAX`] entries.
    #[error("{0} entries are more than a message may have")]
    TooManyEntries(usize),
    /// The `msgappv2` framing is for appends and link heartbeats only.
    #[error("message type {0} does not belong on the append stream")]
    NotAppend(i32),
}

/// Checks a received length against the limit.
#[inline]
fn checked_len(length: u64, limit: u64) -> Result<usize, FrameError> {
    match usize::try_from(length) {
        Ok(bytes) if length <= limit => Ok(bytes),
        _ => Err(FrameError::TooLong { length, limit }),
    }
}

/// Checks that peers accept a frame of this size.
#[inline]
fn check_frame(bytes: usize, entries: usize) -> Result<(), EncodeError> {
    if bytes as u64 > FRAME_BYTES_MAX {
        return Err(EncodeError::TooLong(bytes));
    }
    if entries > ENTRIES_MAX {
        return Err(EncodeError::TooManyEntries(entries));
    }
    Ok(())
}

/// Appends a complete message after its `head`, which depends on the message's length. Returns the length.
fn put_whole<E: MessageEntries + ?Sized, H: AsRef<[u8]>>(
    message: &Message,
    entries: &E,
    head: impl FnOnce(usize) -> H,
    to: &mut impl Target,
) -> Result<usize, EncodeError> {
    let lengths = entries.lengths();
    let length = message_len(message, lengths.nested);
    check_frame(length, lengths.count)?;
    let head = head(length);
    let head = head.as_ref();
    to.reserve(head.len() + copied_len(message, length, lengths.kept));
    to.put_slice(head);
    encode_with_entries(message, entries, to);
    Ok(length)
}

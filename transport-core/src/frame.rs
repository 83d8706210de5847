//! Message framing: two wire formats for streams and two for snapshots.
//!
//! A decoder takes the chunks of an HTTP body and returns complete messages. Entry data is sliced from those chunks
//! without copying, unless the entry spans a chunk boundary.
//!
//! Invariant: a decoder never allocates memory for bytes that have not arrived yet. After an error it returns no
//! further messages, and the connection must be closed.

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

/// Maximum size of a stream frame, in bytes. A larger frame fails the stream with [`FrameError::TooLong`].
///
/// etcd: rafthttp/message.go, `readBytesLimit`. etcd has no limit for `msgappv2` frames.
pub const FRAME_BYTES_MAX: u64 = 512 << 20;

/// An error that prevents any further decoding of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// A declared length exceeds the size limit. The error message is sent to peers, so its wording matches etcd's.
    #[error("rafthttp: error limit exceeded")]
    TooLong {
        /// The declared length, in bytes.
        length: u64,
        /// The limit, in bytes.
        limit: u64,
    },
    /// A `msgappv2` frame has an unknown type.
    #[error("the peer sent an unknown frame type {0}")]
    UnknownTag(u8),
    /// The frame's content is malformed.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The body ended in the middle of a frame.
    #[error("unexpected EOF")]
    Truncated,
    /// The block expected at this database offset has the wrong offset, length or checksum.
    #[error("the snapshot block at byte {0} is corrupt or out of order")]
    Block(u64),
}

/// An error from encoding a message for a stream. Nothing has been written to the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// The message exceeds [`FRAME_BYTES_MAX`].
    #[error("message of {0} bytes exceeds the frame limit")]
    TooLong(usize),
    /// The message has more than [`ENTRIES_MAX`] entries.
    #[error("a Raft message has too many entries ({0})")]
    TooManyEntries(usize),
    /// The message is neither an append nor a link heartbeat, the only types that the `msgappv2` framing carries.
    #[error(
        "Raft message type {0} cannot be sent on a msgappv2 stream, which carries only log replication (MsgApp) \
     messages"
    )]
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

/// Checks that a frame of this size is within the limits that peers enforce.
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

/// Writes a frame header followed by the full message, and returns the message's length. `header` builds the header
/// from that length.
fn put_full_message<E: MessageEntries + ?Sized, H: AsRef<[u8]>>(
    message: &Message,
    entries: &E,
    header: impl FnOnce(usize) -> H,
    dst: &mut impl Target,
) -> Result<usize, EncodeError> {
    let lengths = entries.lengths();
    let length = message_len(message, lengths.nested);
    check_frame(length, lengths.count)?;
    let header = header(length);
    let header = header.as_ref();
    dst.reserve(header.len() + copied_len(message, length, lengths.referenced));
    dst.put_slice(header);
    encode_with_entries(message, entries, dst);
    Ok(length)
}

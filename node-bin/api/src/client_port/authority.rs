//! Accepts HTTP/2 clients that send an invalid `:authority`.
//!
//! `clientv3` 3.4 sends the URL of the member there, and 3.5.0 a list of URLs. Go's server ignores the value, but h2
//! refuses such requests. So an invalid value is replaced before h2 reads it.
//!
//! Invariant: once the first request of a connection has a valid value or none, the rest passes through unexamined.

use super::hpack;

/// Length of the client's connection preface.
const PREFACE_BYTES: usize = 24;
/// Length of a frame header: length, type, flags and stream id.
const FRAME_HEADER_BYTES: usize = 9;
/// Largest frame that h2 accepts.
const FRAME_BYTES_MAX: usize = 16 * 1024;
/// Type of the frames that start a request.
const HEADERS: u8 = 1;
/// Flags of these frames. With `PADDED`, the padding length comes first; with `PRIORITY`, a priority precedes the
/// headers.
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// Result of examining the first request. It holds for the whole connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstAuthority {
    Unknown,
    Valid,
    Invalid,
}

/// Position in the sequence of frames.
pub(super) struct Frames {
    /// Number of bytes to skip.
    skipped: usize,
    authority: FirstAuthority,
}

impl Frames {
    /// The start of a connection.
    pub(super) fn new() -> Frames {
        Frames {
            skipped: PREFACE_BYTES,
            authority: FirstAuthority::Unknown,
        }
    }

    /// Whether the rest of the connection needs no examination.
    pub(super) fn are_valid(&self) -> bool {
        self.authority == FirstAuthority::Valid
    }

    /// Examines the complete frames at the start of `bytes`, which follow the frames examined before. Returns their
    /// total length.
    pub(super) fn check(&mut self, bytes: &mut [u8]) -> usize {
        let mut checked = 0;
        while self.authority != FirstAuthority::Valid {
            let skipped = self.skipped.min(bytes.len() - checked);
            self.skipped -= skipped;
            checked += skipped;
            let rest = &mut bytes[checked..];
            let Some((header, rest)) = rest.split_first_chunk_mut::<FRAME_HEADER_BYTES>() else {
                return checked;
            };
            let [high, middle, low, kind, flags, ..] = *header;
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            if kind == HEADERS && length <= FRAME_BYTES_MAX {
                let Some(payload) = rest.get_mut(..length) else {
                    return checked;
                };
                // `:authority` is always in this frame: it precedes the other headers, which may be in CONTINUATION
                // frames.
                let replaced =
                    headers(flags, payload).is_some_and(hpack::replace_invalid_authority);
                if replaced {
                    self.authority = FirstAuthority::Invalid;
                } else if self.authority == FirstAuthority::Unknown {
                    self.authority = FirstAuthority::Valid;
                }
            }
            self.skipped = FRAME_HEADER_BYTES + length;
        }
        bytes.len()
    }
}

/// The header block in a frame's payload.
fn headers(flags: u8, payload: &mut [u8]) -> Option<&mut [u8]> {
    let mut start = 0;
    let mut end = payload.len();
    if flags & PADDED != 0 {
        start = 1;
        end = end.checked_sub(usize::from(*payload.first()?))?;
    }
    if flags & PRIORITY != 0 {
        start += PRIORITY_BYTES;
    }
    payload.get_mut(start..end)
}

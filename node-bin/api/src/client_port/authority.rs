//! A compatibility shim for HTTP/2 clients that send an invalid `:authority` header.
//!
//! `clientv3` 3.4 sends the member's URL as the authority, and 3.5.0 sends a list of URLs. etcd ignores the value, but
//! h2 rejects such requests, so this module rewrites an invalid value before h2 sees it.
//!
//! Invariant: if a connection's first request has a valid authority or none at all, the rest of the connection passes
//! through without inspection.

use super::hpack;

/// Length of the client's connection preface.
const PREFACE_BYTES: usize = 24;
/// Length of a frame header: length, type, flags and stream ID.
const FRAME_HEADER_BYTES: usize = 9;
/// Maximum frame size that h2 accepts.
const MAX_FRAME_BYTES: usize = 16 * 1024;
/// The frame type that starts a request.
const HEADERS: u8 = 1;
/// `HEADERS` frame flags. With `PADDED`, the payload starts with the padding length; with `PRIORITY`, priority fields
/// precede the header block.
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// The result of inspecting the first request, which applies to the whole connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstAuthority {
    Unknown,
    Valid,
    Invalid,
}

/// Tracks the position in a connection's sequence of frames.
pub(super) struct FrameInspector {
    /// Number of upcoming bytes that can be passed on without inspection.
    bytes_to_skip: usize,
    authority: FirstAuthority,
}

impl FrameInspector {
    /// Creates the state for the start of a connection.
    pub(super) fn new() -> FrameInspector {
        FrameInspector {
            bytes_to_skip: PREFACE_BYTES,
            authority: FirstAuthority::Unknown,
        }
    }

    /// Whether the rest of the connection can pass through without inspection.
    pub(super) fn is_passthrough(&self) -> bool {
        self.authority == FirstAuthority::Valid
    }

    /// Inspects the frames at the start of `bytes`, which must continue where the previous call left off. Returns how
    /// many bytes can be passed on.
    pub(super) fn inspect(&mut self, bytes: &mut [u8]) -> usize {
        let mut checked_len = 0;
        while self.authority != FirstAuthority::Valid {
            let skipped_len = self.bytes_to_skip.min(bytes.len() - checked_len);
            self.bytes_to_skip -= skipped_len;
            checked_len += skipped_len;
            let rest = &mut bytes[checked_len..];
            let Some((header, rest)) = rest.split_first_chunk_mut::<FRAME_HEADER_BYTES>() else {
                return checked_len;
            };
            let [high, middle, low, kind, flags, ..] = *header;
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            if kind == HEADERS && length <= MAX_FRAME_BYTES {
                let Some(payload) = rest.get_mut(..length) else {
                    return checked_len;
                };
                // `:authority` is always in this frame, because it precedes the regular headers. Only those may spill
                // over into CONTINUATION frames.
                let was_replaced =
                    header_block(flags, payload).is_some_and(hpack::replace_invalid_authority);
                if was_replaced {
                    self.authority = FirstAuthority::Invalid;
                } else if self.authority == FirstAuthority::Unknown {
                    self.authority = FirstAuthority::Valid;
                }
            }
            self.bytes_to_skip = FRAME_HEADER_BYTES + length;
        }
        bytes.len()
    }
}

/// Extracts the header block from a frame's payload.
fn header_block(flags: u8, payload: &mut [u8]) -> Option<&mut [u8]> {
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

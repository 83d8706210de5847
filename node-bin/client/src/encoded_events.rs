//! Separates the events of a watch response without decoding them, which would take up to ten times their size.

use bytes::Bytes;
use kvstore_pb::etcdserverpb::WatchResponse;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use crate::{Error, Result, rpc::decode};

/// The number of `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;
/// A part holds at most this many bytes, or a single event.
const PART_BYTES: usize = 1 << 20;

/// The events of a watch response, as the member has encoded them.
#[derive(Debug, Default)]
pub struct EncodedEvents {
    /// Each part is a valid `WatchResponse` that has nothing but events.
    pub parts: Vec<Bytes>,
    /// Number of events.
    pub count: usize,
    /// The revision of the first event.
    pub first_revision: Option<i64>,
}

impl EncodedEvents {
    /// Adds the events of a message without copying them. Returns the message with only its last event.
    ///
    /// # Errors
    /// Fails if the message is malformed.
    pub fn append(&mut self, message: &Bytes) -> Result<WatchResponse> {
        let mut other_fields = Vec::new();
        let mut part = 0..0;
        let mut last_event = 0..0;
        let mut rest = &message[..];
        while !rest.is_empty() {
            let start = message.len() - rest.len();
            let (number, wire_type) = decode_key(&mut rest).map_err(Error::malformed)?;
            skip_field(wire_type, number, &mut rest, DecodeContext::default())
                .map_err(Error::malformed)?;
            let field = start..message.len() - rest.len();
            if number != EVENTS_FIELD {
                other_fields.extend_from_slice(&message[field]);
                continue;
            }
            if self.count == 0 {
                let first = decode::<WatchResponse>(message.slice(field.clone()))?
                    .events
                    .pop();
                self.first_revision = first.and_then(|event| Some(event.kv?.mod_revision));
            }
            self.count += 1;
            if part.end != field.start || field.end - part.start > PART_BYTES {
                self.parts
                    .extend((!part.is_empty()).then(|| message.slice(part)));
                part = field.clone();
            }
            part.end = field.end;
            last_event = field;
        }
        self.parts
            .extend((!part.is_empty()).then(|| message.slice(part)));
        Ok(WatchResponse {
            events: decode::<WatchResponse>(message.slice(last_event))?.events,
            ..decode(other_fields.into())?
        })
    }
}

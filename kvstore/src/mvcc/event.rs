//! Watch events. An event describes a single change to a key.
//!
//! An event shares the bytes of its row. The row is already an encoded `KeyValue`, so it can be sent to any number of
//! watchers without being encoded again.

use bytes::{BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{
    revision::{Revision, RowKey},
    row::{self, RowHead},
    view::ReadView,
};
use crate::{
    error::ApplyError,
    fields::{Value, field_len, next_field},
    pb::mvccpb::{self, KeyValue},
};

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    /// The key was written. It was created if the record's version is 1.
    Put,
    /// The key was deleted, either by a request or because its lease expired or was revoked.
    Delete,
}

impl EventKind {
    pub(crate) fn of_row(row_key: RowKey) -> EventKind {
        if row_key.tombstone {
            EventKind::Delete
        } else {
            EventKind::Put
        }
    }
}

/// A single change to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    kind: EventKind,
    /// The parts of the revision. A nested `Revision` would add 8 bytes of padding to each event of a large delete.
    main: i64,
    sub: u32,
    row: Bytes,
    /// The row that this change replaced or deleted.
    pub(super) previous: Option<Bytes>,
    /// Whether `previous` still needs to be looked up.
    needs_previous: bool,
}

/// Protobuf tags (field number and wire type) of `mvccpb.Event` and `mvccpb.KeyValue`.
const TYPE: u8 = 1 << 3;
const KV: u8 = 2 << 3 | 2;
const PREV_KV: u8 = 3 << 3 | 2;
const MOD_REVISION: u8 = 3 << 3;
/// The tag of `WatchResponse.events`.
const EVENTS: u8 = 11 << 3 | 2;

impl Event {
    pub(crate) fn new(kind: EventKind, revision: Revision, row: Bytes) -> Self {
        Event {
            kind,
            main: revision.main,
            sub: revision.sub,
            row,
            previous: None,
            needs_previous: true,
        }
    }

    /// Looks up the row that this change replaced or deleted. There is none if the change created the key, or if
    /// compaction has removed it. Returns `false` if the row is not in memory and `may_block` does not allow a disk
    /// read.
    pub(crate) fn find_previous(
        &mut self,
        view: &ReadView<'_>,
        may_block: bool,
    ) -> Result<bool, ApplyError> {
        if let Some(previous) = view.put_before(self.revision(), &self.row) {
            self.previous = if may_block {
                // Bypass the cache, because history is rarely read twice.
                Some(view.row(previous, false)?)
            } else {
                view.row_in_memory(previous)
            };
            if self.previous.is_none() {
                return Ok(false);
            }
        }
        self.needs_previous = false;
        Ok(true)
    }

    /// Starts the disk reads that [`Self::find_previous`] needs for these events.
    pub(crate) fn prefetch_previous<'e>(
        view: &ReadView<'_>,
        events: impl Iterator<Item = &'e Event>,
    ) {
        let puts = events.filter_map(|event| view.put_before(event.revision(), &event.row));
        view.read_state().prefetch(puts);
    }

    /// Returns `true` until [`Self::find_previous`] has succeeded.
    pub(crate) fn needs_previous(&self) -> bool {
        self.needs_previous
    }

    /// Returns the key.
    pub(crate) fn key(&self) -> &[u8] {
        // The row was checked when it was read or written.
        RowHead::parse(&self.row).map_or(&[], |head| head.key)
    }

    /// Returns the key and the event's encoded size. This runs for every event that is sent, so it parses only the
    /// row's first field.
    #[doc(hidden)]
    pub fn key_and_size(&self, with_previous: bool) -> (&[u8], usize) {
        let key = match next_field(&mut &self.row[..]) {
            Some((1, Value::Bytes(key))) => key,
            _ => self.key(),
        };
        (key, self.encoded_len(with_previous))
    }

    /// Returns whether the event is a put or a delete.
    pub fn kind(&self) -> EventKind {
        self.kind
    }

    /// Returns the revision of the change.
    pub fn revision(&self) -> Revision {
        Revision::new(self.main, self.sub)
    }

    /// Returns the key-value pair. For a delete, only the key and `mod_revision` are set.
    pub fn key_value(&self) -> KeyValue {
        // The row was checked when it was read or written.
        let mut kv = row::decode(self.row.clone()).unwrap_or_default();
        kv.mod_revision = self.main;
        kv
    }

    /// Converts the event to the protobuf message that the watch API sends.
    pub fn to_pb(&self, with_previous: bool) -> mvccpb::Event {
        let kind = match self.kind {
            EventKind::Put => mvccpb::event::EventType::Put,
            EventKind::Delete => mvccpb::event::EventType::Delete,
        };
        let previous = self.previous.clone().filter(|_| with_previous);
        mvccpb::Event {
            r#type: kind as i32,
            kv: Some(self.key_value()),
            prev_kv: previous.map(|row| row::decode(row).unwrap_or_default()),
        }
    }

    /// Returns the memory in bytes that the event keeps alive.
    pub(crate) fn weight(&self) -> usize {
        size_of::<Event>() + self.row.len() + self.previous.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the encoded length of the `mvccpb.Event`.
    pub(crate) fn encoded_len(&self, with_previous: bool) -> usize {
        let previous = self.previous.as_ref().filter(|_| with_previous);
        encoded_len(
            self.kind,
            self.main,
            self.row.len(),
            previous.map(Bytes::len),
        )
    }

    /// Writes the event as an element of `WatchResponse.events`.
    pub(crate) fn encode_field(&self, with_previous: bool, out: &mut impl BufMut) {
        self.encode_field_with(with_previous, out, |out, row| out.put_slice(row));
    }

    /// Like [`Self::encode_field`], but passes the rows to `put_row`, which can avoid copying them.
    pub(crate) fn encode_field_with<B: BufMut>(
        &self,
        with_previous: bool,
        out: &mut B,
        mut put_row: impl FnMut(&mut B, &Bytes),
    ) {
        out.put_u8(EVENTS);
        encode_varint(self.encoded_len(with_previous) as u64, out);
        if self.kind == EventKind::Delete {
            out.put_slice(&[TYPE, mvccpb::event::EventType::Delete as u8]);
        }
        out.put_u8(KV);
        encode_varint(record_len(self.kind, self.main, self.row.len()) as u64, out);
        put_row(out, &self.row);
        if self.kind == EventKind::Delete {
            out.put_u8(MOD_REVISION);
            encode_varint(self.main as u64, out);
        }
        if let Some(row) = self.previous.as_ref().filter(|_| with_previous) {
            out.put_u8(PREV_KV);
            encode_varint(row.len() as u64, out);
            put_row(out, row);
        }
    }
}

/// Returns the encoded length of an event in main revision `main`, given the lengths of its rows.
pub(super) fn encoded_len(
    kind: EventKind,
    main: i64,
    row: usize,
    previous: Option<usize>,
) -> usize {
    let kind_len = match kind {
        EventKind::Put => 0,
        EventKind::Delete => 2,
    };
    kind_len + field_len(record_len(kind, main, row)) + previous.map_or(0, field_len)
}

/// Returns the encoded length of the `KeyValue`. For a delete, this includes the `mod_revision` field, which is not
/// stored in a tombstone row.
fn record_len(kind: EventKind, main: i64, row: usize) -> usize {
    match kind {
        EventKind::Put => row,
        EventKind::Delete => row + 1 + encoded_len_varint(main as u64),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::mvcc::row::{Put, Row};

    #[test]
    fn event_encoding_matches_the_protobuf_message() {
        let row_key = |main, tombstone| RowKey {
            revision: Revision::new(main, 0),
            tombstone,
        };
        let put = Row::put(
            row_key(300, false),
            &Put {
                key: b"k",
                value: &[7; 200],
                create: 2,
                version: 4,
                lease: 5,
            },
        );
        let deletion = Row::tombstone(row_key(301, true), b"k");
        let cases = [
            (EventKind::Put, 300, &put, None),
            (EventKind::Put, 300, &put, Some(put.value.clone())),
            (EventKind::Delete, 301, &deletion, Some(put.value.clone())),
            (EventKind::Delete, 301, &deletion, None),
        ];
        for (kind, main, row, previous) in cases {
            let revision = Revision::new(main, 0);
            let mut event = Event::new(kind, revision, row.value.clone());
            event.previous = previous;
            for with_previous in [false, true] {
                let mut encoded = Vec::new();
                event.encode_field(with_previous, &mut encoded);
                let expected = event.to_pb(with_previous);
                assert_eq!(encoded[0], EVENTS);
                assert_eq!(encoded[1..], expected.encode_length_delimited_to_vec());
                assert_eq!(expected.encoded_len(), event.encoded_len(with_previous));
                assert_eq!(expected.kv.unwrap().mod_revision, main);
            }
        }
    }
}

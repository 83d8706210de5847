//! Incrementally converts a protobuf message to JSON as its chunks arrive.
//!
//! Invariant: the output is identical to that of [`to_json::write`](super::to_json::write), regardless of where the
//! chunk boundaries fall. Between chunks, at most one partial string or number is buffered.

use node_schema::{Field, Kind, Message};
use prost::encoding::{WireType, decode_key, decode_varint};

use super::to_json::{Malformed, begin_field, end_message, write_base64, write_field};

/// Maximum size of a field header: its key plus a varint value or length.
const MAX_FIELD_HEADER_BYTES: usize = 15;

/// The state of a conversion.
#[derive(Default)]
pub(super) struct Converter {
    /// The stack of messages being converted, outermost first.
    stack: Vec<OpenMessage>,
    has_started: bool,
    /// The start of a field that was cut off at the end of the previous chunk.
    partial_field: Vec<u8>,
    /// Number of bytes that have yet to be converted of a key or value whose conversion has started.
    open_bytes: usize,
}

struct OpenMessage {
    message: &'static Message,
    /// Number of bytes in this message that belong to fields whose conversion has not started yet.
    remaining: usize,
    previous_field: Option<&'static Field>,
}

impl Converter {
    /// Starts converting a `message` of `length` bytes.
    pub(super) fn new(message: &'static Message, length: usize) -> Converter {
        Converter {
            stack: vec![OpenMessage {
                message,
                remaining: length,
                previous_field: None,
            }],
            ..Converter::default()
        }
    }

    /// Converts the next chunk and returns the resulting JSON.
    pub(super) fn convert(&mut self, chunk: &[u8]) -> Result<Vec<u8>, Malformed> {
        let mut joined = std::mem::take(&mut self.partial_field);
        let mut bytes = chunk;
        if !joined.is_empty() {
            joined.extend_from_slice(chunk);
            bytes = &joined;
        }
        let mut json = Vec::with_capacity(bytes.len() + bytes.len() / 2);
        if !std::mem::replace(&mut self.has_started, true) {
            json.push(b'{');
        }
        while let Some(current) = self.stack.last_mut() {
            if self.open_bytes > 0 {
                // Base64 encodes groups of three bytes.
                let is_complete = self.open_bytes <= bytes.len();
                let length = if is_complete {
                    self.open_bytes
                } else {
                    bytes.len() / 3 * 3
                };
                write_base64(&bytes[..length], &mut json);
                bytes = &bytes[length..];
                self.open_bytes -= length;
                if !is_complete {
                    break;
                }
                json.push(b'"');
            }
            if current.remaining == 0 {
                end_message(current.previous_field, &mut json);
                self.stack.pop();
                continue;
            }
            let Some((number, header_len, value_len)) = parse_field_header(bytes)? else {
                break;
            };
            let length = header_len.checked_add(value_len).ok_or(Malformed)?;
            let remaining = current.remaining.checked_sub(length).ok_or(Malformed)?;
            if length <= bytes.len() {
                current.remaining = remaining;
                write_field(
                    current.message,
                    &mut current.previous_field,
                    &mut bytes,
                    &mut json,
                )?;
                continue;
            }
            let mut fields = current.message.0.iter();
            let field = fields.find(|field| field.number == number);
            let Some(field) =
                field.filter(|field| matches!(field.kind, Kind::Message(_) | Kind::Bytes))
            else {
                break;
            };
            current.remaining = remaining;
            begin_field(current.previous_field.replace(field), field, &mut json);
            bytes = &bytes[header_len..];
            if let Kind::Message(message) = field.kind {
                json.push(b'{');
                self.stack.push(OpenMessage {
                    message,
                    remaining: value_len,
                    previous_field: None,
                });
            } else {
                json.push(b'"');
                self.open_bytes = value_len;
            }
        }
        self.partial_field = bytes.to_vec();
        Ok(json)
    }
}

/// Parses the first field's header, returning the field number, the header length and the length of the data that
/// follows. Returns `None` if the header is incomplete.
fn parse_field_header(bytes: &[u8]) -> Result<Option<(u32, usize, usize)>, Malformed> {
    let mut rest = bytes;
    let header = decode_key(&mut rest).and_then(|key| Ok((key, decode_varint(&mut rest)?)));
    let (number, value_len) = match header {
        Ok(((number, WireType::Varint), _)) => (number, 0),
        Ok(((number, WireType::LengthDelimited), length)) => (number, length),
        Err(_) if bytes.len() < MAX_FIELD_HEADER_BYTES => return Ok(None),
        _ => return Err(Malformed),
    };
    let value_len = usize::try_from(value_len).map_err(|_| Malformed)?;
    Ok(Some((number, bytes.len() - rest.len(), value_len)))
}

#[cfg(test)]
mod tests {
    use kvstore::pb::{
        etcdserverpb::{
            DeleteRangeResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
            response_op::Response,
        },
        mvccpb::KeyValue,
    };
    use prost::Message;

    use super::*;
    use crate::gateway::{routes::method, to_json};

    const MAX_VALUE_BYTES: usize = 300;

    fn txn(results: Vec<Option<Response>>) -> TxnResponse {
        TxnResponse {
            header: Some(ResponseHeader {
                cluster_id: u64::MAX,
                ..Default::default()
            }),
            succeeded: true,
            responses: (results.into_iter())
                .map(|response| ResponseOp { response })
                .collect(),
        }
    }

    #[test]
    fn the_json_does_not_depend_on_chunk_boundaries() {
        let record = |bytes| KeyValue {
            key: "key".into(),
            value: vec![7; bytes].into(),
            lease: -1,
            ..Default::default()
        };
        let kvs = [0, 1, MAX_VALUE_BYTES, 2].map(record).to_vec();
        let range = Response::ResponseRange(RangeResponse {
            kvs: kvs.clone(),
            more: true,
            count: 1000,
            ..Default::default()
        });
        let delete = Response::ResponseDeleteRange(DeleteRangeResponse {
            prev_kvs: kvs,
            ..Default::default()
        });
        let empty = Response::ResponseRange(RangeResponse::default());
        let nested = Response::ResponseTxn(txn(vec![Some(range.clone()), Some(delete)]));
        let encoded = txn(vec![Some(range), None, Some(empty), Some(nested)]).encode_to_vec();
        let message = method("kv/txn").unwrap().response;
        let mut expected = Vec::new();
        to_json::write(message, &encoded, &mut expected).unwrap();
        for size in 1..=encoded.len() {
            let mut converter = Converter::new(message, encoded.len());
            let mut json = Vec::new();
            for chunk in encoded.chunks(size) {
                json.extend(converter.convert(chunk).unwrap());
                assert!(converter.partial_field.len() < MAX_FIELD_HEADER_BYTES);
            }
            assert_eq!(str::from_utf8(&json), str::from_utf8(&expected), "{size}");
        }
    }

    #[test]
    fn a_field_that_exceeds_its_message_is_malformed() {
        let message = method("kv/range").unwrap().response;
        let mut converter = Converter::new(message, 4);
        assert_eq!(converter.convert(b"\x12\x03\x0a"), Err(Malformed));
    }
}

//! Converts protobuf messages to the JSON format of etcd's gateway.
//!
//! Field names are taken from the .proto files, 64-bit integers become strings, bytes become base64, and zero values
//! are omitted.
//!
//! Invariant: fields appear in the same order as in the encoded message.

use std::io::Write;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Buf;
use node_schema::{Field, Kind, Message};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The bytes are not a message of the expected type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed message")]
pub(crate) struct Malformed;

impl From<prost::DecodeError> for Malformed {
    fn from(_: prost::DecodeError) -> Self {
        Malformed
    }
}

/// Decodes `bytes` as a `message` and appends it to `json`.
///
/// # Errors
/// Returns `Malformed` if the bytes cannot be decoded, in which case `json` may contain partial output.
pub(crate) fn write(
    message: &Message,
    mut bytes: &[u8],
    json: &mut Vec<u8>,
) -> Result<(), Malformed> {
    let mut previous: Option<&Field> = None;
    json.push(b'{');
    while !bytes.is_empty() {
        write_field(message, &mut previous, &mut bytes, json)?;
    }
    end_message(previous, json);
    Ok(())
}

/// Consumes the next field of a `message` from `bytes` and appends it to `json`. `previous` is the previously written
/// field.
pub(super) fn write_field<'m>(
    message: &'m Message,
    previous: &mut Option<&'m Field>,
    bytes: &mut &[u8],
    json: &mut Vec<u8>,
) -> Result<(), Malformed> {
    let (number, wire_type) = decode_key(bytes)?;
    let Some(field) = message.0.iter().find(|field| field.number == number) else {
        return Ok(skip_field(
            wire_type,
            number,
            bytes,
            DecodeContext::default(),
        )?);
    };
    begin_field(previous.replace(field), field, json);
    write_values(field, wire_type, bytes, json)
}

/// Appends the punctuation that follows the `previous` field, and the name of the next one, `field`.
pub(super) fn begin_field(previous: Option<&Field>, field: &Field, json: &mut Vec<u8>) {
    let continues_list =
        field.is_repeated && previous.is_some_and(|previous| previous.number == field.number);
    if !continues_list {
        end_list(previous, json);
    }
    if previous.is_some() {
        json.push(b',');
    }
    if !continues_list {
        // Names need no escaping: they consist of letters, digits and underscores.
        json.push(b'"');
        json.extend_from_slice(field.name.as_bytes());
        json.extend_from_slice(if field.is_repeated { b"\":[" } else { b"\":" });
    }
}

/// Closes a message's JSON object after its `last` field.
pub(super) fn end_message(last: Option<&Field>, json: &mut Vec<u8>) {
    end_list(last, json);
    json.push(b'}');
}

fn end_list(field: Option<&Field>, json: &mut Vec<u8>) {
    if field.is_some_and(|field| field.is_repeated) {
        json.push(b']');
    }
}

/// Writes the value that follows a field key: either a single element or a packed list of numbers.
fn write_values(
    field: &Field,
    wire_type: WireType,
    bytes: &mut &[u8],
    json: &mut Vec<u8>,
) -> Result<(), Malformed> {
    if wire_type == WireType::Varint {
        write_number(field, decode_varint(bytes)?, json);
        return Ok(());
    }
    if wire_type != WireType::LengthDelimited {
        return Err(Malformed);
    }
    let length = usize::try_from(decode_varint(bytes)?).map_err(|_| Malformed)?;
    let (mut value, rest) = bytes.split_at_checked(length).ok_or(Malformed)?;
    *bytes = rest;
    match field.kind {
        Kind::Message(message) => write(message, value, json)?,
        Kind::Bytes => {
            json.push(b'"');
            write_base64(value, json);
            json.push(b'"');
        }
        Kind::String => {
            let text = std::str::from_utf8(value).map_err(|_| Malformed)?;
            // Writing to memory cannot fail.
            let _ = serde_json::to_writer(json, text);
        }
        _ => {
            while value.has_remaining() {
                write_number(field, decode_varint(&mut value)?, json);
                if value.has_remaining() {
                    json.push(b',');
                }
            }
        }
    }
    Ok(())
}

fn write_number(field: &Field, value: u64, json: &mut Vec<u8>) {
    // Writing to memory cannot fail.
    let _ = match field.kind {
        Kind::Bool => write!(json, "{}", value != 0),
        Kind::Uint32 => write!(json, "{}", value as u32),
        Kind::Int64 => write!(json, "\"{}\"", value as i64),
        Kind::Enum(enum_type) => match enum_type.name(value as i32) {
            Some(name) => write!(json, "\"{name}\""),
            None => write!(json, "{}", value as i32),
        },
        _ => write!(json, "\"{value}\""),
    };
}

pub(super) fn write_base64(bytes: &[u8], json: &mut Vec<u8>) {
    let start = json.len();
    // Base64 has four characters for three bytes; the last group is padded.
    json.resize(start + bytes.len().div_ceil(3) * 4, b'=');
    let written = STANDARD.encode_slice(bytes, &mut json[start..]);
    debug_assert_eq!(written, Ok(json.len() - start));
}

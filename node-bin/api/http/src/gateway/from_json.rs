//! Converts JSON requests to protobuf, following the same rules as etcd's gateway.
//!
//! The result is an encoded message, so it goes through the same validation as a gRPC request.
//!
//! Invariant: memory use is at most a small multiple of the input size.

use std::fmt;

use base64::{
    Engine,
    alphabet::STANDARD,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use bytes::Bytes;
use go_fmt::quoted;
use node_schema::{Field, Kind, Message};
use prost::encoding::{WireType, encode_varint, encoded_len_varint};
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};

/// Converts the first JSON document and ignores anything after it. Empty input yields an empty message.
///
/// # Errors
/// Fails if the JSON is invalid or does not match the message type. The error includes the line and column.
pub(crate) fn read(message: &'static Message, json: &[u8]) -> Result<Bytes, serde_json::Error> {
    let mut writer = Writer::default();
    if !json.trim_ascii().is_empty() {
        let mut json = serde_json::Deserializer::from_slice(json);
        let writer = &mut writer;
        json.deserialize_map(FieldsVisitor { message, writer })?;
    }
    Ok(writer.finish())
}

/// Encodes a message in a single pass. A nested message is prefixed with its length, which is not known until its end,
/// so `finish` inserts the lengths afterwards.
#[derive(Default)]
struct Writer {
    /// The message without the lengths of nested messages.
    bytes: Vec<u8>,
    /// For each nested message: the position of its length in `bytes`, and the length.
    nested: Vec<(usize, usize)>,
    /// Total size of the varint length prefixes of the nested messages that have been completed so far.
    prefix_bytes: usize,
}

impl Writer {
    fn varint(&mut self, value: u64) {
        encode_varint(value, &mut self.bytes);
    }

    fn key(&mut self, field: &Field, wire_type: WireType) {
        self.varint(u64::from(field.number) << 3 | wire_type as u64);
    }

    fn bytes(&mut self, field: &Field, bytes: &[u8]) {
        self.key(field, WireType::LengthDelimited);
        self.varint(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    /// Encodes a nested message whose content is produced by `write`.
    fn nested_message<E>(
        &mut self,
        write: impl FnOnce(&mut Writer) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.bytes.len();
        let prefix_bytes_before = self.prefix_bytes;
        let index = self.nested.len();
        self.nested.push((start, 0));
        write(self)?;
        let length = self.bytes.len() - start + self.prefix_bytes - prefix_bytes_before;
        self.nested[index].1 = length;
        self.prefix_bytes += encoded_len_varint(length as u64);
        Ok(())
    }

    fn finish(self) -> Bytes {
        if self.nested.is_empty() {
            return self.bytes.into();
        }
        let mut message = Vec::with_capacity(self.bytes.len() + self.prefix_bytes);
        let mut copied_len = 0;
        for (position, length) in self.nested {
            message.extend_from_slice(&self.bytes[copied_len..position]);
            encode_varint(length as u64, &mut message);
            copied_len = position;
        }
        message.extend_from_slice(&self.bytes[copied_len..]);
        message.into()
    }
}

/// Deserializes a JSON object as the fields of a message.
struct FieldsVisitor<'a> {
    message: &'static Message,
    writer: &'a mut Writer,
}

impl<'de> Visitor<'de> for FieldsVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut set_fields: Vec<&Field> = Vec::new();
        while let Some(name) = map.next_key::<String>()? {
            let mut fields = self.message.0.iter();
            let Some(field) = fields.find(|field| field.is_called(&name)) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let value = ValueVisitor {
                field,
                writer: &mut *self.writer,
                is_list: field.is_repeated,
            };
            if !map.next_value_seed(value)? {
                continue;
            }
            let is_set = |other: &&Field| other.number == field.number;
            if set_fields.iter().any(is_set) {
                return Err(Error::custom(format!(
                    "duplicate field {}",
                    quoted(field.name)
                )));
            }
            let group = field.one_of;
            if group.is_some() && set_fields.iter().any(|other| other.one_of == group) {
                let message = format!(
                    "{}: another field of its oneof is already set",
                    quoted(field.name)
                );
                return Err(Error::custom(message));
            }
            set_fields.push(field);
        }
        Ok(())
    }
}

/// Deserializes a field's value. Yields false if the field remains unset, for example because the value is null.
struct ValueVisitor<'a> {
    field: &'static Field,
    writer: &'a mut Writer,
    /// Whether to read a whole list or one element.
    is_list: bool,
}

impl ValueVisitor<'_> {
    fn varint<E: Error>(self, value: u64) -> Result<bool, E> {
        // Protobuf omits zero values, except in a repeated field or a oneof.
        if value != 0 || self.field.is_repeated || self.field.one_of.is_some() {
            self.writer.key(self.field, WireType::Varint);
            self.writer.varint(value);
        }
        Ok(true)
    }

    fn bytes<E: Error>(self, value: &[u8]) -> Result<bool, E> {
        if !value.is_empty() || self.field.is_repeated || self.field.one_of.is_some() {
            self.writer.bytes(self.field, value);
        }
        Ok(true)
    }

    fn integer<E: Error>(self, value: i128, unexpected: Unexpected<'_>) -> Result<bool, E> {
        let range = match self.field.kind {
            _ if self.is_list => None,
            Kind::Enum(_) => Some((i32::MIN.into(), i32::MAX.into())),
            Kind::Int64 => Some((i64::MIN.into(), i64::MAX.into())),
            Kind::Uint32 => Some((0, u32::MAX.into())),
            Kind::Uint64 => Some((0, u64::MAX.into())),
            _ => None,
        };
        match range {
            Some((min, max)) if (min..=max).contains(&value) => self.varint(value as u64),
            _ => self.reject(unexpected),
        }
    }

    fn reject<E: Error>(self, unexpected: Unexpected<'_>) -> Result<bool, E> {
        Err(E::invalid_value(unexpected, &self))
    }
}

impl<'de> DeserializeSeed<'de> for ValueVisitor<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueVisitor<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.field.kind {
            _ if self.is_list => "a list",
            Kind::Bool => "a bool",
            Kind::Int64 | Kind::Uint32 | Kind::Uint64 => "an integer in range",
            Kind::String => "a string",
            Kind::Bytes => "base64",
            Kind::Enum(_) => "a name or a number",
            Kind::Message(_) => "an object",
        };
        write!(f, "{kind} for field {}", self.field.name)
    }

    fn visit_unit<E: Error>(self) -> Result<bool, E> {
        if self.field.is_repeated && !self.is_list {
            return self.reject(Unexpected::Unit);
        }
        Ok(false)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<bool, E> {
        match self.field.kind {
            Kind::Bool if !self.is_list => self.varint(value.into()),
            _ => self.reject(Unexpected::Bool(value)),
        }
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<bool, E> {
        self.integer(value.into(), Unexpected::Unsigned(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<bool, E> {
        self.integer(value.into(), Unexpected::Signed(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<bool, E> {
        let unexpected = Unexpected::Float(value);
        // A number outside the range of i128 saturates, and no field accepts the saturated value.
        if value.fract() == 0.0 {
            self.integer(value as i128, unexpected)
        } else {
            self.reject(unexpected)
        }
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<bool, E> {
        let unexpected = Unexpected::Str(value);
        match self.field.kind {
            _ if self.is_list => self.reject(unexpected),
            Kind::String => self.bytes(value.as_bytes()),
            Kind::Bytes => match base64(value) {
                Ok(bytes) => self.bytes(&bytes),
                Err(_) => self.reject(unexpected),
            },
            Kind::Enum(enum_type) => match enum_type.number(value) {
                Some(number) => self.varint(number as u64),
                // etcd ignores unknown enum names, just as it ignores unknown fields.
                None => Ok(false),
            },
            Kind::Int64 | Kind::Uint32 | Kind::Uint64 => {
                let number = serde_json::from_str::<serde_json::Number>(value).ok();
                let exact = number.as_ref().and_then(serde_json::Number::as_i128);
                match (exact, number.and_then(|number| number.as_f64())) {
                    (Some(exact), _) => self.integer(exact, unexpected),
                    (None, Some(float)) if float.fract() == 0.0 => {
                        self.integer(float as i128, unexpected)
                    }
                    _ => self.reject(unexpected),
                }
            }
            Kind::Bool | Kind::Message(_) => self.reject(unexpected),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        if !self.is_list {
            return self.reject(Unexpected::Seq);
        }
        let field = self.field;
        let is_list = false;
        while (list.next_element_seed(ValueVisitor {
            field,
            writer: &mut *self.writer,
            is_list,
        })?)
        .is_some()
        {}
        Ok(true)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<bool, A::Error> {
        let Kind::Message(message) = self.field.kind else {
            return self.reject(Unexpected::Map);
        };
        if self.is_list {
            return self.reject(Unexpected::Map);
        }
        self.writer.key(self.field, WireType::LengthDelimited);
        self.writer
            .nested_message(|writer| FieldsVisitor { message, writer }.visit_map(map))?;
        Ok(true)
    }
}

/// Decodes base64 as etcd 3.6 does, accepting the standard and URL-safe alphabets, optional padding and line breaks.
fn base64(text: &str) -> Result<Vec<u8>, base64::DecodeError> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &STANDARD,
        GeneralPurposeConfig::new()
            .with_decode_padding_mode(DecodePaddingMode::Indifferent)
            .with_decode_allow_trailing_bits(true),
    );
    if !text.contains(['-', '_', '\r', '\n']) {
        return LENIENT.decode(text);
    }
    let standard = text.bytes().filter_map(|byte| match byte {
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        b'\r' | b'\n' => None,
        other => Some(other),
    });
    LENIENT.decode(standard.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests;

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
    let mut to = Writer::default();
    if !json.trim_ascii().is_empty() {
        let mut json = serde_json::Deserializer::from_slice(json);
        let to = &mut to;
        json.deserialize_map(Fields { message, to })?;
    }
    Ok(to.finish())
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
    lengths: usize,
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
    fn nest<E>(&mut self, write: impl FnOnce(&mut Writer) -> Result<(), E>) -> Result<(), E> {
        let begin = self.bytes.len();
        let lengths = self.lengths;
        let place = self.nested.len();
        self.nested.push((begin, 0));
        write(self)?;
        let length = self.bytes.len() - begin + self.lengths - lengths;
        self.nested[place].1 = length;
        self.lengths += encoded_len_varint(length as u64);
        Ok(())
    }

    fn finish(self) -> Bytes {
        if self.nested.is_empty() {
            return self.bytes.into();
        }
        let mut whole = Vec::with_capacity(self.bytes.len() + self.lengths);
        let mut copied = 0;
        for (place, length) in self.nested {
            whole.extend_from_slice(&self.bytes[copied..place]);
            encode_varint(length as u64, &mut whole);
            copied = place;
        }
        whole.extend_from_slice(&self.bytes[copied..]);
        whole.into()
    }
}

/// Deserializes a JSON object as the fields of a message.
struct Fields<'a> {
    message: &'static Message,
    to: &'a mut Writer,
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut set: Vec<&Field> = Vec::new();
        while let Some(name) = map.next_key::<String>()? {
            let mut fields = self.message.0.iter();
            let Some(field) = fields.find(|field| field.is_called(&name)) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let value = Value {
                field,
                to: &mut *self.to,
                is_list: field.is_repeated,
            };
            if !map.next_value_seed(value)? {
                continue;
            }
            let is_set = |other: &&Field| other.number == field.number;
            if set.iter().any(is_set) {
                return Err(Error::custom(format!("duplicate field {:?}", field.name)));
            }
            let group = field.one_of;
            if group.is_some() && set.iter().any(|other| other.one_of == group) {
                let text = format!(
                    "{:?}: another field of its oneof is already set",
                    field.name
                );
                return Err(Error::custom(text));
            }
            set.push(field);
        }
        Ok(())
    }
}

/// Deserializes a field's value. Yields false if the field remains unset, for example because the value is null.
struct Value<'a> {
    field: &'static Field,
    to: &'a mut Writer,
    /// Whether to read a whole list or one element.
    is_list: bool,
}

impl Value<'_> {
    fn varint<E: Error>(self, value: u64) -> Result<bool, E> {
        // Protobuf omits zero values, except in a repeated field or a oneof.
        if value != 0 || self.field.is_repeated || self.field.one_of.is_some() {
            self.to.key(self.field, WireType::Varint);
            self.to.varint(value);
        }
        Ok(true)
    }

    fn bytes<E: Error>(self, value: &[u8]) -> Result<bool, E> {
        if !value.is_empty() || self.field.is_repeated || self.field.one_of.is_some() {
            self.to.bytes(self.field, value);
        }
        Ok(true)
    }

    fn integer<E: Error>(self, value: i128, shown: Unexpected<'_>) -> Result<bool, E> {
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
            _ => self.refuse(shown),
        }
    }

    fn refuse<E: Error>(self, shown: Unexpected<'_>) -> Result<bool, E> {
        Err(E::invalid_value(shown, &self))
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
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
            return self.refuse(Unexpected::Unit);
        }
        Ok(false)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<bool, E> {
        match self.field.kind {
            Kind::Bool if !self.is_list => self.varint(value.into()),
            _ => self.refuse(Unexpected::Bool(value)),
        }
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<bool, E> {
        self.integer(value.into(), Unexpected::Unsigned(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<bool, E> {
        self.integer(value.into(), Unexpected::Signed(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<bool, E> {
        let shown = Unexpected::Float(value);
        // A number outside the range of i128 saturates, and no field accepts the saturated value.
        if value.fract() == 0.0 {
            self.integer(value as i128, shown)
        } else {
            self.refuse(shown)
        }
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<bool, E> {
        let shown = Unexpected::Str(value);
        match self.field.kind {
            _ if self.is_list => self.refuse(shown),
            Kind::String => self.bytes(value.as_bytes()),
            Kind::Bytes => match base64(value) {
                Ok(bytes) => self.bytes(&bytes),
                Err(_) => self.refuse(shown),
            },
            Kind::Enum(choice) => match choice.number(value) {
                Some(number) => self.varint(number as u64),
                // etcd ignores unknown enum names, just as it ignores unknown fields.
                None => Ok(false),
            },
            Kind::Int64 | Kind::Uint32 | Kind::Uint64 => {
                let number = serde_json::from_str::<serde_json::Number>(value).ok();
                let exact = number.as_ref().and_then(serde_json::Number::as_i128);
                match (exact, number.and_then(|number| number.as_f64())) {
                    (Some(exact), _) => self.integer(exact, shown),
                    (None, Some(float)) if float.fract() == 0.0 => {
                        self.integer(float as i128, shown)
                    }
                    _ => self.refuse(shown),
                }
            }
            Kind::Bool | Kind::Message(_) => self.refuse(shown),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        if !self.is_list {
            return self.refuse(Unexpected::Seq);
        }
        let field = self.field;
        let is_list = false;
        while (list.next_element_seed(Value {
            field,
            to: &mut *self.to,
            is_list,
        })?)
        .is_some()
        {}
        Ok(true)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<bool, A::Error> {
        let Kind::Message(message) = self.field.kind else {
            return self.refuse(Unexpected::Map);
        };
        if self.is_list {
            return self.refuse(Unexpected::Map);
        }
        self.to.key(self.field, WireType::LengthDelimited);
        self.to.nest(|to| Fields { message, to }.visit_map(map))?;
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
    let standard = text.bytes().filter_map(|letter| match letter {
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        b'\r' | b'\n' => None,
        other => Some(other),
    });
    LENIENT.decode(standard.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests;

//! Detection of command fields that this version of the application does not know. Serde silently ignores such fields,
//! which would make this member apply a different command than the others.
//!
//! The proposer marks a command to enable this check. Unmarked commands are not checked, so entries written by earlier
//! releases decode as before. The mark consists of encoding the length of the command's outermost map or array in 32
//! bits, even though it fits in 16. Every MessagePack decoder accepts this, including the one in older members.

use std::{
    collections::{HashMap, HashSet},
    hash::{DefaultHasher, Hash, Hasher},
    io,
};

use go_fmt::quoted;
use rmpv::Value;

use crate::codec::{Codec, decode_all, invalid_data};

const MAP32: u8 = 0xdf;
const ARRAY32: u8 = 0xdd;
/// Maximum number of distinct fields in one command that `FieldSearch::is_skipped` probes. Each probe decodes the entire
/// command.
const MAX_PROBES: usize = 64;

/// Fails if a custom codec enables the check for unknown fields but does not produce MessagePack. Marking a command in
/// any other format would corrupt it.
pub(crate) fn require_message_pack<C: Codec>(bytes: &[u8]) -> io::Result<()> {
    let is_one_value =
        |mut rest: &[u8]| rmpv::decode::read_value_ref(&mut rest).is_ok() && rest.is_empty();
    if C::CHECKS_FIELDS && !C::IS_SERDE && !is_one_value(bytes) {
        return Err(invalid_data(
            "the command's `Codec` sets `CHECKS_FIELDS`, but did not encode exactly one MessagePack value",
        ));
    }
    Ok(())
}

/// Marks the encoded command at `data[start..]`, so that members check it for unknown fields. `decoded` is the decoded
/// command. The command stays unmarked if even this version loses fields when it decodes and re-encodes it.
pub(crate) fn mark<C: Codec>(data: &mut Vec<u8>, start: usize, decoded: &C) {
    let (kind, length, header_len) = match data[start..] {
        _ if !C::CHECKS_FIELDS => return,
        [byte @ 0x80..=0x8f, ..] => (MAP32, [0, byte & 0xf], 1),
        [byte @ 0x90..=0x9f, ..] => (ARRAY32, [0, byte & 0xf], 1),
        [0xde, high, low, ..] => (MAP32, [high, low], 3),
        [0xdc, high, low, ..] => (ARRAY32, [high, low], 3),
        _ => return,
    };
    if matches!(find_unknown_field(&data[start..], decoded, &[]), Ok(None)) {
        data.splice(
            start..start + header_len,
            [kind, 0, 0, length[0], length[1]],
        );
    }
}

/// Fails if the encoded command `bytes` is marked and has a field that was lost when it was decoded into `decoded`. Fields
/// listed in `dropped` are exempt.
pub(crate) fn check<C: Codec>(bytes: &[u8], decoded: &C, dropped: &[String]) -> io::Result<()> {
    if !C::CHECKS_FIELDS || !matches!(bytes, [MAP32 | ARRAY32, 0, 0, ..]) {
        return Ok(());
    }
    match find_unknown_field(bytes, decoded, dropped)? {
        None => Ok(()),
        Some(path) => Err(invalid_data(format!(
            "the field {} is unknown to this version of the application (if you removed the field on purpose, \
             list it in `dropped_fields`)",
            quoted(&path)
        ))),
    }
}

/// Returns the path of a non-nil field in `bytes` that the type ignores, if there is one.
fn find_unknown_field<C: Codec>(
    bytes: &[u8],
    decoded: &C,
    dropped: &[String],
) -> io::Result<Option<String>> {
    let mut reencoded = Vec::with_capacity(bytes.len());
    decoded.encode(&mut reencoded)?;
    if strip_header(bytes) == strip_header(&reencoded) {
        return Ok(None);
    }
    let parse = |mut bytes: &[u8]| rmpv::decode::read_value(&mut bytes).map_err(io::Error::from);
    let original = parse(bytes)?;
    let reencoded = parse(&reencoded)?;
    let mut search = FieldSearch {
        original: &original,
        decodes: |bytes| decode_all::<C>(bytes).is_ok(),
        dropped,
        known: HashSet::new(),
        positions: Vec::new(),
    };
    Ok(search.walk(&original, Some(&reencoded), 0))
}

/// Walks a command alongside its re-encoded form, to find fields that were lost in decoding.
struct FieldSearch<'a> {
    original: &'a Value,
    decodes: fn(&[u8]) -> bool,
    dropped: &'a [String],
    /// The fields that a probe has shown the command type to recognize. Each field is identified by a hash of its own
    /// name and the names of its ancestors and siblings.
    known: HashSet<u64>,
    /// The path from `original` to the current value.
    positions: Vec<usize>,
}

impl FieldSearch<'_> {
    /// Returns the dotted path from `value` to an ignored field. The recursion depth is bounded by rmpv's decoder.
    fn walk(
        &mut self,
        value: &Value,
        reencoded: Option<&Value>,
        parent_hash: u64,
    ) -> Option<String> {
        if reencoded == Some(value) {
            return None;
        } else if let Value::Array(items) = value {
            return items.iter().enumerate().find_map(|(index, item)| {
                let reencoded = reencoded
                    .and_then(Value::as_array)
                    .and_then(|items| items.get(index));
                self.with_position(index, |search| search.walk(item, reencoded, parent_hash))
            });
        }
        let pairs = value.as_map()?;
        let reencoded = reencoded.and_then(Value::as_map).into_iter().flatten();
        let reencoded: HashMap<_, _> = reencoded
            .map(|(key, value)| (encode_value(key), value))
            .collect();
        let siblings_hash = hash((
            parent_hash,
            Vec::from_iter(pairs.iter().map(|(key, _)| key.as_str())),
        ));
        pairs.iter().enumerate().find_map(|(index, (key, value))| {
            let name = key.as_str();
            let reencoded = reencoded.get(&encode_value(key)).copied();
            if value.is_nil() || self.dropped.iter().any(|dropped| Some(&**dropped) == name) {
                return None;
            }
            let field_id = hash((siblings_hash, name));
            self.with_position(index, |search| match name {
                Some(name) if reencoded.is_none() && search.is_skipped(field_id) => {
                    Some(name.into())
                }
                Some(name) => Some(format!(
                    "{name}.{}",
                    search.walk(value, reencoded, field_id)?
                )),
                None => search.walk(value, reencoded, field_id),
            })
        })
    }

    fn with_position<T>(&mut self, position: usize, visit: impl FnOnce(&mut Self) -> T) -> T {
        self.positions.push(position);
        let result = visit(self);
        self.positions.pop();
        result
    }

    /// Tests whether the command type really ignores the current field. A field that the type recognizes can also be
    /// missing after re-encoding, because it has an alias or is omitted when empty. To tell the two cases apart, this
    /// replaces the field's value with one that no type accepts. Decoding then succeeds only if the field is ignored.
    fn is_skipped(&mut self, field_id: u64) -> bool {
        if self.known.len() >= MAX_PROBES || !self.known.insert(field_id) {
            return false;
        }
        let mut probe = self.original.clone();
        let field = self
            .positions
            .iter()
            .fold(&mut probe, |value, index| match value {
                Value::Array(items) => &mut items[*index],
                Value::Map(pairs) => &mut pairs[*index].1,
                other => other,
            });
        *field = Value::Ext(0, Vec::new());
        (self.decodes)(&encode_value(&probe))
    }
}

fn encode_value(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, value).expect("a vector takes all bytes");
    bytes
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Strips the length header of the outermost map or array.
fn strip_header(bytes: &[u8]) -> &[u8] {
    match bytes {
        [MAP32 | ARRAY32, _, _, _, _, rest @ ..]
        | [0xde | 0xdc, _, _, rest @ ..]
        | [0x80..=0x9f, rest @ ..] => rest,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize)]
    enum OldCommand {
        Pay { amount: u64 },
    }

    #[derive(Serialize, Deserialize)]
    enum NewCommand {
        Pay { amount: u64, fee: Option<u64> },
    }

    fn encode_marked<C: Codec>(command: &C) -> Vec<u8> {
        let mut bytes = Vec::new();
        command.encode(&mut bytes).unwrap();
        let decoded = decode_all::<C>(&bytes).unwrap();
        mark(&mut bytes, 0, &decoded);
        bytes
    }

    fn read_as<C: Codec>(bytes: &[u8], dropped: &[String]) -> Result<(), String> {
        let decoded = decode_all::<C>(bytes).unwrap();
        check(bytes, &decoded, dropped).map_err(|error| error.to_string())
    }

    #[test]
    fn an_unknown_field_is_an_error_unless_nil_listed_as_dropped_or_in_the_old_format() {
        let pay = |fee| NewCommand::Pay { amount: 5, fee };
        let error = read_as::<OldCommand>(&encode_marked(&pay(Some(1))), &[]).unwrap_err();
        assert!(error.contains("\"Pay.fee\""), "{error}");
        read_as::<Vec<OldCommand>>(&encode_marked(&vec![pay(None), pay(Some(1))]), &[])
            .unwrap_err();
        read_as::<(NewCommand, OldCommand)>(&encode_marked(&(pay(Some(1)), pay(Some(1)))), &[])
            .unwrap_err();
        read_as::<OldCommand>(&encode_marked(&pay(None)), &[]).unwrap();
        read_as::<OldCommand>(&encode_marked(&pay(Some(1))), &["fee".into()]).unwrap();
        read_as::<NewCommand>(&encode_marked(&OldCommand::Pay { amount: 5 }), &[]).unwrap();
        read_as::<OldCommand>(&rmp_serde::to_vec_named(&pay(Some(1))).unwrap(), &[]).unwrap();
    }

    #[test]
    fn a_custom_codec_can_enable_the_unknown_field_check() {
        struct CustomCodec<T>(T);
        impl<T: Codec> Codec for CustomCodec<T> {
            const CHECKS_FIELDS: bool = true;

            fn encode(&self, writer: &mut dyn io::Write) -> io::Result<()> {
                self.0.encode(writer)
            }

            fn decode(reader: &mut dyn io::Read) -> io::Result<Self> {
                T::decode(reader).map(CustomCodec)
            }
        }
        let pay = |fee| encode_marked(&CustomCodec(NewCommand::Pay { amount: 5, fee }));
        read_as::<CustomCodec<OldCommand>>(&pay(None), &[]).unwrap();
        let error = read_as::<CustomCodec<OldCommand>>(&pay(Some(1)), &[]).unwrap_err();
        assert!(error.contains("Pay.fee"), "{error}");
        require_message_pack::<CustomCodec<OldCommand>>(&pay(None)).unwrap();
        require_message_pack::<CustomCodec<OldCommand>>(br#"{"amount":5}"#).unwrap_err();
    }

    #[test]
    fn aliases_skipped_fields_and_map_order_are_not_reported_as_unknown_fields() {
        #[derive(Serialize, Deserialize)]
        enum Renamed {
            #[serde(alias = "Pay")]
            Send {
                #[serde(alias = "amount", default, skip_serializing)]
                sum: u64,
            },
        }
        read_as::<Renamed>(&encode_marked(&OldCommand::Pay { amount: 5 }), &[]).unwrap();
        let fee = Some(1);
        let mut commands =
            Vec::from_iter((0..500).map(|amount| NewCommand::Pay { amount, fee: None }));
        read_as::<Vec<Renamed>>(&encode_marked(&commands), &[]).unwrap();
        commands.push(NewCommand::Pay { amount: 5, fee });
        read_as::<Vec<Renamed>>(&encode_marked(&commands), &[]).unwrap_err();
        read_as::<Renamed>(&encode_marked(&NewCommand::Pay { amount: 5, fee }), &[]).unwrap_err();
        let map: HashMap<String, u64> = (0..500).map(|key| (key.to_string(), key)).collect();
        let bytes = encode_marked(&map);
        assert_eq!(bytes[0], MAP32);
        read_as::<HashMap<String, u64>>(&bytes, &[]).unwrap();
    }

    #[test]
    fn an_unknown_field_is_detected_in_types_that_serde_buffers() {
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "kind")]
        enum Tagged {
            Pay { amount: String },
        }
        let fields = [("kind", "Pay"), ("amount", "5"), ("fee", "1")];
        let original = HashMap::from(fields.map(|(key, value)| (key.to_owned(), value.to_owned())));
        read_as::<Tagged>(&encode_marked(&original), &[]).unwrap_err();
    }
}

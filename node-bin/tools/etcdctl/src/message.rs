//! Renders responses in the `json` and `fields` formats, using the message descriptors in [`schema`](node_schema).

use std::fmt::Write;

use base64::{Engine, engine::general_purpose::STANDARD};
use go_fmt::quoted;
use kvstore::{
    methods::Method as _,
    pb::etcdserverpb::{
        AuthEnableResponse, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest,
        LeaseTimeToLiveRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
        MemberRemoveRequest, MemberUpdateRequest, WatchRequest,
    },
};
use node_schema::{Field, Kind, Message, generated::api};
use prost::{
    DecodeError, Message as _,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};

/// The fields of a response, each with its JSON name. A name that starts with `0x` marks an ID that is printed as a
/// hexadecimal string, and one that ends in `?` marks a field that is omitted if it is empty.
type Names = &'static [(&'static str, &'static str)];

/// Responses whose JSON is derived from the Go client's types instead of the protobuf messages. Exactly these fields
/// are printed, even if they are zero. A header with an empty name is flattened into its parent.
#[rustfmt::skip]
const CLIENT_TYPES: &[(&str, Names)] = &[
    (LeaseGrantRequest::PATH, &[("header", ""), ("ID", "ID"), ("TTL", "TTL"), ("error", "Error")]),
    (LeaseKeepAliveRequest::PATH, &[("header", ""), ("ID", "ID"), ("TTL", "TTL")]),
    (LeaseTimeToLiveRequest::PATH, &[
        ("header", ""), ("ID", "id"), ("TTL", "ttl"), ("grantedTTL", "granted-ttl"), ("keys", "keys"),
    ]),
    (LeaseLeasesRequest::PATH, &[("header", ""), ("leases", "leases"), ("ID", "id")]),
    (WatchRequest::PATH, &[
        ("header", "Header"), ("events", "Events"), ("compact_revision", "CompactRevision"), ("canceled", "Canceled"),
        ("created", "Created"),
    ]),
];
/// The JSON fields of the member list when `--hex` is set. etcdctl 3.7 added `isLearner`. It also omits empty fields,
/// but scripts written for 3.6 rely on them.
#[rustfmt::skip]
const HEX_MEMBERS: Names = &[
    ("header", "header"), ("cluster_id", "0xcluster_id"), ("member_id", "0xmember_id"), ("raft_term", "raft_term"),
    ("members", "members"), ("ID", "0xID"), ("name", "name"), ("peerURLs", "peerURLs"), ("clientURLs", "clientURLs"),
    ("isLearner", "isLearner?"),
];
/// The JSON fields of a membership change when `--hex` is set, as in etcdctl 3.7.
#[rustfmt::skip]
const HEX_CHANGE: Names = &[
    ("header", "header"), ("cluster_id", "0xcluster_id"), ("member_id", "0xmember_id"), ("revision", "revision?"),
    ("raft_term", "raft_term?"), ("member", "member"), ("members", "members"), ("ID", "0xID"), ("name", "name?"),
    ("peerURLs", "peerURLs?"), ("clientURLs", "clientURLs?"), ("isLearner", "isLearner?"),
];

fn names(path: &str) -> Names {
    let entry = CLIENT_TYPES.iter().find(|(entry, _)| *entry == path);
    entry.map_or(&[], |(_, names)| names)
}

/// Fields omitted from the `fields` format.
const OMITTED_FIELDS: [&str; 7] = [
    "error",
    "watch_id",
    "created",
    "canceled",
    "compact_revision",
    "cancel_reason",
    "fragment",
];

/// The fields that are present in a message, in wire order. Nested messages are decoded only when they are written.
struct Decoded<'a>(Vec<(u32, Value<'a>)>);

enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> Decoded<'a> {
    fn new(message: &Message, mut bytes: &'a [u8]) -> Result<Decoded<'a>, DecodeError> {
        let mut fields = Vec::with_capacity(message.0.len());
        while !bytes.is_empty() {
            let (number, wire_type) = decode_key(&mut bytes)?;
            let field = message.0.iter().find(|field| field.number == number);
            let value = match (field, wire_type) {
                (Some(_), WireType::Varint) => Value::Number(decode_varint(&mut bytes)?),
                (Some(_), WireType::LengthDelimited) => {
                    let length = decode_varint(&mut bytes)? as usize;
                    // The bytes come from an encoder, so they are never truncated.
                    let (value, rest) = bytes.split_at_checked(length).unwrap_or((bytes, &[]));
                    bytes = rest;
                    Value::Bytes(value)
                }
                _ => {
                    skip_field(wire_type, number, &mut bytes, DecodeContext::default())?;
                    continue;
                }
            };
            fields.push((number, value));
        }
        Ok(Decoded(fields))
    }

    /// Decodes a field that holds a message. It comes from an encoder, so it is valid.
    fn nested(message: &Message, value: Option<&Value<'a>>) -> Decoded<'a> {
        Decoded::new(message, as_bytes(value)).unwrap_or(Decoded(Vec::new()))
    }

    fn values(&self, field: &Field) -> impl Iterator<Item = &Value<'a>> {
        let number = field.number;
        let matching = self.0.iter().filter(move |(other, _)| *other == number);
        matching.map(|(_, value)| value)
    }
}

fn decode_response<'a>(path: &str, bytes: &'a [u8]) -> Option<(&'static Message, Decoded<'a>)> {
    let method = api::METHODS.iter().find(|method| method.path == path)?;
    let message = method.response;
    Some((message, Decoded::new(message, bytes).ok()?))
}

/// Formats an RPC response as a JSON object. Returns `None` if the method is unknown or the bytes cannot be decoded.
pub(crate) fn json(path: &str, bytes: &[u8], is_hex: bool) -> Option<String> {
    let (message, decoded) = decode_response(path, bytes)?;
    let names = match path {
        MemberListRequest::PATH if is_hex => HEX_MEMBERS,
        MemberAddRequest::PATH
        | MemberPromoteRequest::PATH
        | MemberRemoveRequest::PATH
        | MemberUpdateRequest::PATH
            if is_hex =>
        {
            HEX_CHANGE
        }
        _ => names(path),
    };
    // Base64 takes a third more, and the names of the fields take the rest.
    let mut json = String::with_capacity(2 * bytes.len());
    json.push('{');
    write_object(message, &decoded, names, &mut json);
    json.push('}');
    Some(json)
}

/// Formats an RPC response in etcdctl's `protobuf` format.
pub(crate) fn protobuf(path: &str, bytes: Vec<u8>) -> Vec<u8> {
    if !names(path).contains(&("header", "")) {
        return bytes;
    }
    // For this response, upstream etcdctl prints only the encoded header. Extract it by decoding the bytes as a message
    // type that has no other fields.
    let response = AuthEnableResponse::decode(&*bytes).unwrap_or_default();
    response.header.unwrap_or_default().encode_to_vec()
}

/// Writes the fields of an object.
fn write_object(message: &Message, decoded: &Decoded, names: &[(&str, &str)], json: &mut String) {
    let start = json.len();
    // For the Go client's types, the table determines the field order.
    let named = names.iter().filter_map(|(name, json_name)| {
        let field = message.0.iter().find(|field| field.name == *name)?;
        Some((field, Some(*json_name)))
    });
    let has_names = named.clone().next().is_some();
    let unnamed = message.0.iter().filter(|_| !has_names);
    for (field, name) in named.chain(unnamed.map(|field| (field, None))) {
        let mut values = decoded.values(field).peekable();
        if values.peek().is_none() && name.is_none_or(|name| name.ends_with('?')) {
            continue;
        }
        if json.len() > start {
            json.push(',');
        }
        if name == Some("") {
            if let Kind::Message(header) = field.kind {
                write_object(header, &Decoded::nested(header, values.next()), &[], json);
            }
            continue;
        }
        let name = name.unwrap_or(field.name).trim_end_matches('?');
        if let Some(name) = name.strip_prefix("0x") {
            *json += &format!("\"{name}\":\"{:x}\"", as_number(values.next()));
            continue;
        }
        // Go wraps a `oneof` field in an extra object.
        if let Some(group) = field.one_of {
            json.extend(["\"", &capitalized(group), "\":{"]);
        }
        json.extend(["\"", name, "\":"]);
        if field.is_repeated && values.peek().is_none() {
            // Upstream etcdctl prints an empty list of messages as `[]`, because the Go client allocates those lists
            // itself. Any other empty list is nil in Go, and is printed as `null`.
            *json += if matches!(field.kind, Kind::Message(_)) {
                "[]"
            } else {
                "null"
            };
        } else if field.is_repeated {
            for (index, value) in values.enumerate() {
                json.push(if index == 0 { '[' } else { ',' });
                write_json_value(field.kind, Some(value), names, json);
            }
            json.push(']');
        } else {
            write_json_value(field.kind, values.next(), names, json);
        }
        json.extend(field.one_of.map(|_| '}'));
    }
}

fn write_json_value(kind: Kind, value: Option<&Value>, names: &[(&str, &str)], json: &mut String) {
    match (kind, value) {
        (Kind::Message(message), Some(_)) => {
            json.push('{');
            write_object(message, &Decoded::nested(message, value), names, json);
            json.push('}');
        }
        (Kind::Message(_), _) => *json += "{}",
        (Kind::Bytes, value) => {
            json.push('"');
            STANDARD.encode_string(as_bytes(value), json);
            json.push('"');
        }
        (Kind::String, value) => *json += &quoted_json(&String::from_utf8_lossy(as_bytes(value))),
        (Kind::Enum(_), value) => *json += &(as_number(value) as i32).to_string(),
        // Writing to a string cannot fail.
        (Kind::Int64, value) => _ = write!(json, "{}", as_number(value) as i64),
        (kind, value) => *json += &format_number(kind, as_number(value)),
    }
}

fn as_bytes<'a>(value: Option<&Value<'a>>) -> &'a [u8] {
    match value {
        Some(Value::Bytes(bytes)) => bytes,
        _ => &[],
    }
}

fn as_number(value: Option<&Value>) -> u64 {
    match value {
        Some(Value::Number(number)) => *number,
        _ => 0,
    }
}

fn format_number(kind: Kind, value: u64) -> String {
    match kind {
        Kind::Bool => (value != 0).to_string(),
        Kind::Int64 => (value as i64).to_string(),
        Kind::Enum(enum_type) => match enum_type.name(value as i32) {
            Some(name) => name.into(),
            None => (value as i32).to_string(),
        },
        _ => value.to_string(),
    }
}

/// Encodes a JSON string with HTML-safe escaping, as Go does.
pub(crate) fn quoted_json(text: &str) -> String {
    let mut json = serde_json::Value::from(text).to_string();
    for ch in ['<', '>', '&', '\u{2028}', '\u{2029}'] {
        if json.contains(ch) {
            json = json.replace(ch, &format!("\\u{:04x}", u32::from(ch)));
        }
    }
    json
}

/// Formats an RPC response in the `fields` format, with hexadecimal IDs if `is_hex` is set. Returns `None` in the same
/// cases as [`json`].
pub(crate) fn fields(path: &str, bytes: &[u8], is_hex: bool) -> Option<String> {
    let (message, decoded) = decode_response(path, bytes)?;
    let mut lines = String::new();
    write_fields(message, &decoded, "", is_hex, &mut lines);
    Some(lines)
}

fn write_fields(
    message: &Message,
    decoded: &Decoded,
    prefix: &str,
    is_hex: bool,
    lines: &mut String,
) {
    let mut fields: Vec<&Field> = message.0.iter().collect();
    // The previous key-value pair is printed before the new one.
    fields.sort_by_key(|field| field.name == "kv");
    for field in fields {
        let name = format!("{prefix}{}", line_name(field.name));
        let mut values = decoded.values(field);
        match field.kind {
            _ if OMITTED_FIELDS.contains(&field.name) => {}
            Kind::Message(inner) => {
                let prefix = if field.name.starts_with("prev_") {
                    "Prev"
                } else {
                    ""
                };
                for value in values {
                    write_fields(
                        inner,
                        &Decoded::nested(inner, Some(value)),
                        prefix,
                        is_hex,
                        lines,
                    );
                    if ["members", "alarms"].contains(&field.name) {
                        lines.push('\n');
                    }
                }
            }
            _ if field.name == "roles" => {
                *lines += "\"Roles\" :";
                values.for_each(|role| *lines += &format!(" {}", quoted(as_bytes(Some(role)))));
                lines.push('\n');
            }
            Kind::Bytes | Kind::String if field.is_repeated => {
                for value in values {
                    *lines += &format!("\"{name}\" : {}\n", quoted(as_bytes(Some(value))));
                }
            }
            Kind::Bytes | Kind::String => {
                *lines += &format!("\"{name}\" : {}\n", quoted(as_bytes(values.next())));
            }
            kind => {
                let value = as_number(values.next());
                // Membership responses have no revision.
                if field.name == "revision" && value == 0 {
                    continue;
                }
                let value = match (is_hex, field.name) {
                    (true, "cluster_id" | "member_id" | "memberID") => format!("{value:x}"),
                    (true, "ID") if matches!(kind, Kind::Uint64) => format!("{value:x}"),
                    (true, "ID" | "lease") => format!("{value:016x}"),
                    (_, "permType") => format!(" {}", format_number(kind, value)),
                    _ => format_number(kind, value),
                };
                *lines += &format!("\"{name}\" : {value}\n");
            }
        }
    }
}

/// Returns a field's name in the `fields` format.
fn line_name(name: &str) -> String {
    match name {
        "cluster_id" => "ClusterID".into(),
        "member_id" => "MemberID".into(),
        "peerURLs" => "PeerURL".into(),
        "clientURLs" => "ClientURL".into(),
        "keys" => "Key".into(),
        "alarm" => "AlarmType".into(),
        _ => name.split('_').map(capitalized).collect(),
    }
}

fn capitalized(word: &str) -> String {
    let mut chars = word.chars();
    let first = chars.next().map(|ch| ch.to_ascii_uppercase());
    first.into_iter().chain(chars).collect()
}

#[cfg(test)]
mod tests;

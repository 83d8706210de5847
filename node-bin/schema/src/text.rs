//! Formats protobuf messages for logging, in the same style as etcd: `key:"foo" value_size:3`.
//!
//! Invariant: values, passwords and tokens are always replaced by their sizes, and the output length is bounded.

use std::fmt::Write;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::{Field, Kind, Message, generated::api};

/// Length at which the output is truncated. The last value may exceed this limit, for example because of escape
/// sequences.
const MAX_TEXT_LEN: usize = 4096;
/// Marks truncated output.
const ELLIPSIS: &str = "...";

/// Formats an encoded request for the gRPC method at `path`.
pub fn request(path: &str, message: &[u8]) -> String {
    let method = api::METHODS.iter().find(|method| method.path == path);
    method.map_or_else(String::new, |method| {
        format_message(method.request, message)
    })
}

/// Formats the request contained in a Raft log entry.
pub fn entry(data: &[u8]) -> String {
    format_message(api::ENTRY, data)
}

fn format_message(message: &Message, bytes: &[u8]) -> String {
    let mut text = String::new();
    if write_fields(message, bytes, &mut text).is_none() {
        text.push_str(ELLIPSIS);
    }
    text.truncate(text.trim_end().len());
    text
}

/// Writes each field followed by a space, with the `header` field first. Returns `None` if the output limit is reached
/// or the input ends in the middle of a field.
fn write_fields(message: &Message, mut bytes: &[u8], text: &mut String) -> Option<()> {
    let message_start = text.len();
    while !bytes.is_empty() {
        let field_start = text.len();
        let (number, wire_type) = decode_key(&mut bytes).ok()?;
        let Some(field) = message.0.iter().find(|field| field.number == number) else {
            skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
            continue;
        };
        if text.len() > MAX_TEXT_LEN {
            return None;
        }
        match wire_type {
            WireType::Varint => write_varint_field(field, decode_varint(&mut bytes).ok()?, text),
            WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                let (value, rest) = match bytes.split_at_checked(length) {
                    Some((value, rest)) => (value, Some(rest)),
                    None => (bytes, None),
                };
                if is_secret(field.name) {
                    // Writing to a string cannot fail.
                    let _ = write!(text, "{}_size:{length} ", field.name);
                } else {
                    write_delimited_field(field, value, text)?;
                }
                bytes = rest?;
            }
            _ => return None,
        }
        if field.name == "header" {
            let header = text.split_off(field_start);
            text.insert_str(message_start, &header);
        }
    }
    Some(())
}

/// Whether a field holds user data or a secret.
fn is_secret(name: &str) -> bool {
    // `Val` and `PrevValue` are fields of etcd v2 requests.
    ["value", "Val", "PrevValue"].contains(&name)
        || name.ends_with("assword")
        || name.ends_with("token")
}

fn write_varint_field(field: &Field, value: u64, text: &mut String) {
    let name = field.name;
    let _ = match field.kind {
        Kind::Bool => write!(text, "{name}:{} ", value != 0),
        Kind::Int64 => write!(text, "{name}:{} ", value as i64),
        Kind::Enum(enum_type) => match enum_type.name(value as i32) {
            Some(value) => write!(text, "{name}:{value} "),
            None => write!(text, "{name}:{} ", value as i32),
        },
        _ => write!(text, "{name}:{value} "),
    };
}

fn write_delimited_field(field: &Field, mut value: &[u8], text: &mut String) -> Option<()> {
    match field.kind {
        Kind::Message(message) => {
            let _ = write!(text, "{}:<", field.name);
            let complete = write_fields(message, value, text);
            text.push_str("> ");
            complete?;
        }
        Kind::Bytes | Kind::String => {
            let _ = write!(text, "{}:\"", field.name);
            let truncated = value.get(..MAX_TEXT_LEN);
            write_escaped(truncated.unwrap_or(value), text);
            text.push_str(if truncated.is_some() { "...\" " } else { "\" " });
        }
        // A packed list.
        _ => {
            while !value.is_empty() {
                if text.len() > MAX_TEXT_LEN {
                    return None;
                }
                write_varint_field(field, decode_varint(&mut value).ok()?, text);
            }
        }
    }
    Some(())
}

/// Escapes bytes the way Go's protobuf text format does.
fn write_escaped(bytes: &[u8], text: &mut String) {
    for byte in bytes {
        match byte {
            b'\n' => text.push_str("\\n"),
            b'\r' => text.push_str("\\r"),
            b'\t' => text.push_str("\\t"),
            b'"' | b'\\' => text.extend(['\\', char::from(*byte)]),
            b' '..=b'~' => text.push(char::from(*byte)),
            _ => {
                let _ = write!(text, "\\{byte:03o}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvstore_pb::etcdserverpb::{
        AuthUserAddRequest, Compare, InternalAuthenticateRequest, InternalRaftRequest, PutRequest,
        RangeRequest, RequestHeader, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
        compare::TargetUnion, request_op::Request, watch_request::RequestUnion,
    };
    use prost::Message;

    use super::*;

    fn put(key: &'static [u8], value: &'static str) -> PutRequest {
        PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        }
    }

    #[test]
    fn keys_are_shown_and_values_are_not() {
        let range = RangeRequest {
            key: "/a\"\n\u{e9}".into(),
            range_end: "/b".into(),
            limit: 500,
            serializable: true,
            ..Default::default()
        };
        let txn = TxnRequest {
            compare: vec![Compare {
                target: 3,
                key: "k".into(),
                target_union: Some(TargetUnion::Value("secret".into())),
                ..Default::default()
            }],
            success: vec![RequestOp {
                request: Some(Request::RequestPut(put(b"k", "secret"))),
            }],
            failure: vec![],
        };
        let cases = [
            (
                request("/etcdserverpb.KV/Range", &range.encode_to_vec()),
                r#"key:"/a\"\n\303\251" range_end:"/b" limit:500 serializable:true"#,
            ),
            (
                request("/etcdserverpb.KV/Txn", &txn.encode_to_vec()),
                r#"compare:<target:VALUE key:"k" value_size:6 > success:<request_put:<key:"k" value_size:6 > >"#,
            ),
            (request("/grpc.health.v1.Health/Check", b"\x0a\x01x"), ""),
        ];
        for (text, expected) in cases {
            assert_eq!(text, expected);
        }
    }

    #[test]
    fn an_entry_shows_its_user_but_no_secrets() {
        let header = Some(RequestHeader {
            id: 7,
            username: "root".into(),
            ..Default::default()
        });
        let entries = [
            InternalRaftRequest {
                header: header.clone(),
                put: Some(put(b"k", "secret")),
                ..Default::default()
            },
            InternalRaftRequest {
                header: header.clone(),
                authenticate: Some(InternalAuthenticateRequest {
                    name: "u".into(),
                    simple_token: "secret".into(),
                    ..Default::default()
                }),
                ..Default::default()
            },
            InternalRaftRequest {
                header,
                auth_user_add: Some(AuthUserAddRequest {
                    name: "u".into(),
                    password: "secret".into(),
                    hashed_password: "secret".into(),
                    ..Default::default()
                }),
                ..Default::default()
            },
        ];
        let texts = entries.map(|request| entry(&request.encode_to_vec()));
        for text in &texts {
            let has_header = text.starts_with(r#"header:<ID:7 username:"root" > "#);
            assert!(has_header && !text.contains("secret"), "{text}");
        }
        assert!(texts[0].ends_with(r#" put:<key:"k" value_size:6 >"#));
        assert!(texts[2].contains("hashedPassword_size:6"), "{}", texts[2]);
    }

    #[test]
    fn long_or_incomplete_messages_are_truncated() {
        let mut large = put(b"k", "").encode_to_vec();
        // The value's length prefix says 1000 bytes, but only two follow.
        large.extend([0x12, 0xe8, 0x07, b'x', b'x']);
        let text = request("/etcdserverpb.KV/Put", &large);
        assert_eq!(text, r#"key:"k" value_size:1000 ..."#);

        let range = RangeRequest {
            key: vec![0; 1 << 20].into(),
            range_end: vec![0; 1 << 20].into(),
            ..Default::default()
        };
        let text = request("/etcdserverpb.KV/Range", &range.encode_to_vec());
        assert!(text.len() < 5 * MAX_TEXT_LEN && text.ends_with("...\" ..."));
        assert_eq!(entry(b"\xff\xff"), ELLIPSIS);
    }

    #[test]
    fn a_long_packed_list_is_truncated() {
        let create = WatchCreateRequest {
            filters: vec![0; 10_000],
            ..Default::default()
        };
        let watch = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let text = request("/etcdserverpb.Watch/Watch", &watch.encode_to_vec());
        assert!(
            text.len() < 2 * MAX_TEXT_LEN && text.ends_with(ELLIPSIS),
            "{text}"
        );
    }
}

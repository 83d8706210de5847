//! The JSON encoding of members, byte-for-byte compatible with etcd. It is used in the `members` bucket, in the context
//! of configuration changes, and in `/members` responses.
//!
//! The output is compact, has a fixed field order, omits the same empty fields as etcd, and uses the same escapes as
//! Go's `encoding/json`. The input may contain unknown fields and `null` values (etcd:
//! server/etcdserver/api/membership/member.go).

use std::io::{self, Write};

use serde::{Deserialize, Serialize};
use serde_json::{Serializer, ser::Formatter};
use transport_core::MemberId;

use super::member::Member;

/// The context of a configuration change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context {
    /// The affected member. For a promotion, only the ID is set.
    pub member: Member,
    /// Whether the change promotes a learner.
    pub is_promote: bool,
}

/// Encodes a member for the `members` bucket, or for the context of a change that adds or updates it.
pub fn member(member: &Member) -> Vec<u8> {
    encode(&Fields::from_member(member))
}

/// Encodes the response of `/members`, with its trailing newline.
pub fn members<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<u8> {
    let fields: Vec<Fields> = members.into_iter().map(Fields::from_member).collect();
    let mut out = encode(&fields);
    out.push(b'\n');
    out
}

/// Encodes the context of a change that promotes a learner.
pub fn promotion(id: MemberId) -> Vec<u8> {
    encode(&Fields {
        id: Some(id.0),
        peer_urls: Some(None),
        is_promote: Some(true),
        ..Fields::default()
    })
}

/// Encodes the attributes that raft needs, for the v2store document.
pub fn raft_attributes(member: &Member) -> Vec<u8> {
    encode(&Fields::raft_only(member))
}

/// Encodes the attributes that a member publishes, for the v2store document and v2 requests.
pub fn attributes(member: &Member) -> Vec<u8> {
    encode(&Fields {
        id: None,
        peer_urls: None,
        is_learner: None,
        ..Fields::from_member(member)
    })
}

/// Encodes a value in the same way as Go's `encoding/json`.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::new();
    // Writing to memory cannot fail, and all keys are strings.
    let _ = value.serialize(&mut Serializer::with_formatter(&mut out, GoFormatter));
    out
}

/// Encodes a JSON string with the same escapes as Go's `encoding/json`.
pub fn text(text: &str) -> String {
    to_string_lossy(&encode(&text))
}

/// Escapes the additional characters that Go escapes although JSON does not require it.
struct GoFormatter;

impl Formatter for GoFormatter {
    fn write_string_fragment<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        text: &str,
    ) -> io::Result<()> {
        for c in text.chars() {
            match c {
                '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                    write!(writer, "\\u{:04x}", u32::from(c))?
                }
                c => writer.write_all(c.encode_utf8(&mut [0; 4]).as_bytes())?,
            }
        }
        Ok(())
    }
}

/// Converts bytes to a string as Go's `encoding/json` does, replacing each invalid byte with U+FFFD.
pub(crate) fn to_string_lossy(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text += chunk.valid();
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

/// All JSON fields that a member can have. Each encoding omits some of them.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Fields {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
    /// etcd encodes an empty list as `null`.
    #[serde(rename = "peerURLs", skip_serializing_if = "Option::is_none")]
    peer_urls: Option<Option<Vec<String>>>,
    #[serde(rename = "isLearner", skip_serializing_if = "Option::is_none")]
    is_learner: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(rename = "clientURLs", skip_serializing_if = "Option::is_none")]
    client_urls: Option<Vec<String>>,
    #[serde(rename = "isPromote", skip_serializing_if = "Option::is_none")]
    is_promote: Option<bool>,
}

impl Fields {
    fn raft_only(member: &Member) -> Fields {
        let peer_urls = Some(member.peer_urls.clone());
        Fields {
            peer_urls: Some(peer_urls.filter(|urls| !urls.is_empty())),
            is_learner: member.is_learner.then_some(true),
            ..Fields::default()
        }
    }

    fn from_member(member: &Member) -> Fields {
        Fields {
            id: Some(member.id.0),
            name: Some(member.name.clone()).filter(|name| !name.is_empty()),
            client_urls: Some(member.client_urls.clone()).filter(|urls| !urls.is_empty()),
            ..Fields::raft_only(member)
        }
    }
}

impl From<Fields> for Context {
    fn from(fields: Fields) -> Context {
        Context {
            member: Member {
                id: MemberId(fields.id.unwrap_or_default()),
                peer_urls: fields.peer_urls.flatten().unwrap_or_default(),
                is_learner: fields.is_learner.unwrap_or_default(),
                name: fields.name.unwrap_or_default(),
                client_urls: fields.client_urls.unwrap_or_default(),
            },
            is_promote: fields.is_promote.unwrap_or_default(),
        }
    }
}

/// Parses a member from any of the encodings above. Missing fields default to empty.
pub fn parse_member(json: &[u8]) -> Result<Member, serde_json::Error> {
    parse_context(json).map(|context| context.member)
}

/// Parses the context of a configuration change.
pub fn parse_context(json: &[u8]) -> Result<Context, serde_json::Error> {
    serde_json::from_slice::<Fields>(json).map(Context::from)
}

/// Parses the response of `/members`.
pub fn parse_members(json: &[u8]) -> Result<Vec<Member>, serde_json::Error> {
    let fields_list: Option<Vec<Fields>> = serde_json::from_slice(json)?;
    let members = fields_list.unwrap_or_default().into_iter();
    Ok(members.map(|fields| Context::from(fields).member).collect())
}

/// The downgrade row in the `cluster` bucket.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Downgrade {
    #[serde(rename = "target-version")]
    target: Option<String>,
    enabled: Option<bool>,
}

/// Encodes the downgrade row. A `target` of `None` means that no downgrade is in progress.
pub(super) fn encode_downgrade(target: Option<&str>) -> Vec<u8> {
    encode(&Downgrade {
        target: Some(target.unwrap_or_default().into()),
        enabled: Some(target.is_some()),
    })
}

/// Parses the downgrade row, and returns the target version if a downgrade is in progress.
pub(super) fn parse_downgrade(json: &[u8]) -> Result<Option<String>, serde_json::Error> {
    let row: Downgrade = serde_json::from_slice(json)?;
    Ok(row.target.filter(|_| row.enabled == Some(true)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(json: Vec<u8>) -> String {
        String::from_utf8(json).unwrap()
    }

    #[test]
    fn encodings_match_etcd() {
        let mut sample = Member {
            id: MemberId(6_239_388_654_910_770_402),
            peer_urls: vec!["http://127.0.0.1:41301".into()],
            name: "n0".into(),
            ..Default::default()
        };
        assert_eq!(
            text(member(&sample)),
            r#"{"id":6239388654910770402,"peerURLs":["http://127.0.0.1:41301"],"name":"n0"}"#
        );
        sample.client_urls = vec!["http://h/?a=1&b=<2>".into(), "u".into()];
        sample.is_learner = true;
        assert_eq!(
            text(member(&sample)),
            "{\"id\":6239388654910770402,\"peerURLs\":[\"http://127.0.0.1:41301\"],\"isLearner\":true,\
             \"name\":\"n0\",\"clientURLs\":[\"http://h/?a=1\\u0026b=\\u003c2\\u003e\",\"u\"]}"
        );
        sample.name = String::new();
        assert_eq!(
            text(attributes(&sample)),
            r#"{"clientURLs":["http://h/?a=1\u0026b=\u003c2\u003e","u"]}"#
        );
        assert_eq!(
            text(raft_attributes(&sample)),
            r#"{"peerURLs":["http://127.0.0.1:41301"],"isLearner":true}"#
        );
        assert_eq!(text(attributes(&Member::default())), "{}");
        assert_eq!(
            text(promotion(MemberId(u64::MAX))),
            r#"{"id":18446744073709551615,"peerURLs":null,"isPromote":true}"#
        );
        assert_eq!(
            text(encode_downgrade(Some("3.5.0"))),
            r#"{"target-version":"3.5.0","enabled":true}"#
        );
        assert_eq!(
            text(encode_downgrade(None)),
            r#"{"target-version":"","enabled":false}"#
        );
        let two_members = [
            Member {
                id: MemberId(1),
                ..Default::default()
            },
            Member {
                id: MemberId(2),
                ..Default::default()
            },
        ];
        assert_eq!(
            text(members(&two_members)),
            "[{\"id\":1,\"peerURLs\":null},{\"id\":2,\"peerURLs\":null}]\n"
        );
        assert_eq!(text(members([])), "[]\n");
    }

    #[test]
    fn special_characters_are_escaped_as_in_go() {
        let out = encode(&"q\"b\\n\n\r\t\u{8}\u{c}\u{1}\u{7f}é\u{2028}\u{2029}😀");
        let expected = "\"q\\\"b\\\\n\\n\\r\\t\\b\\f\\u0001\u{7f}é\\u2028\\u2029😀\"";
        assert_eq!(text(out), expected);
    }

    #[test]
    fn unknown_and_missing_fields_are_accepted_but_wrong_types_are_not() {
        let context =
            parse_context(br#"{"x":[1],"peerURLs":null,"id":7,"isPromote":true}"#).unwrap();
        assert_eq!((context.member.id, context.is_promote), (MemberId(7), true));
        assert_eq!(parse_context(b"{}").unwrap(), Context::default());
        for bad in [
            "",
            "{",
            "7",
            r#"{"id":-1}"#,
            r#"{"id":"7"}"#,
            r#"{"peerURLs":"u"}"#,
        ] {
            assert!(parse_context(bad.as_bytes()).is_err(), "{bad}");
        }
        assert_eq!(parse_members(b"null\n").unwrap(), []);
        assert!(parse_members(b"{}").is_err());
        assert_eq!(
            parse_downgrade(br#"{"target-version":"3.5.0","enabled":false}"#).unwrap(),
            None
        );
        assert_eq!(
            parse_downgrade(br#"{"target-version":"3.5.0","enabled":true}"#)
                .unwrap()
                .as_deref(),
            Some("3.5.0")
        );
    }

    fn any_member() -> impl Strategy<Value = Member> {
        let list = || proptest::collection::vec(any::<String>(), 0..3);
        (any::<u64>(), list(), any::<bool>(), any::<String>(), list()).prop_map(
            |(id, peer_urls, is_learner, name, client_urls)| Member {
                id: MemberId(id),
                peer_urls,
                is_learner,
                name,
                client_urls,
            },
        )
    }

    proptest! {
        #[test]
        fn members_round_trip(samples in proptest::collection::vec(any_member(), 0..3)) {
            prop_assert_eq!(&parse_members(&members(&samples)).unwrap(), &samples);
            for sample in samples {
                prop_assert_eq!(parse_member(&member(&sample)).unwrap(), sample);
            }
        }

        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            drop(parse_context(&bytes));
            drop(parse_members(&bytes));
            drop(parse_downgrade(&bytes));
        }
    }
}

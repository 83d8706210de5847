//! Compares the JSON gateway with recorded responses of etcd 3.6.16.

use std::collections::BTreeMap;

use kvstore::pb::etcdserverpb::StatusRequest;
use serde::Deserialize;
use testkit::http_client::Response;

use crate::member::{MemberProcess, eventually, send};

/// Recorded requests and responses of a new member, in order.
const RECORDED_EXCHANGES: &str = include_str!("../fixtures/gateway-3.6.16.jsonl");

/// Fields whose values differ between members.
const VARYING_FIELDS: [&str; 7] = [
    // For past events, node-bin returns the revision of the last event; etcd returns that of the store.
    "revision",
    "raftIndex",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "hash",
    "TTL",
];

/// Values that the member generates, and the paths of the responses that contain them.
const GENERATED_FIELDS: [(&str, &str); 4] = [
    ("cluster_id", "/v3/"),
    ("member_id", "/v3/"),
    ("token", "/v3/auth/authenticate"),
    ("key", "/v3/lock/lock"),
];

/// Extra requests that accompany a recorded exchange. They are sent before it or, if it is an open stream, after its
/// first response.
const EXTRA_REQUESTS: [(&str, &str, &str); 3] = [
    (
        "range of a key with empty value",
        "/v3/kv/put",
        "{\"key\": \"ZW1wdHk=\"}",
    ),
    (
        "watch: created, then one event",
        "/v3/kv/put",
        "{\"key\": \"dw==\", \"value\": \"MQ==\"}",
    ),
    (
        "election campaign",
        "/v3/lease/grant",
        "{\"ID\": 77, \"TTL\": 600}",
    ),
];

#[derive(Deserialize)]
struct Exchange {
    name: String,
    method: String,
    path: String,
    headers: BTreeMap<String, String>,
    body: String,
    response: RecordedResponse,
}

#[derive(Deserialize)]
struct RecordedResponse {
    status: u16,
    headers: BTreeMap<String, String>,
    body: String,
    /// Whether the server ended the body.
    ends: bool,
}

/// Masks the values that differ and keeps their format.
fn mask_varying(json: &str) -> String {
    let mut masked = String::new();
    let mut rest = json;
    while let Some((before, after)) = rest.split_once("\":") {
        let name = before.rsplit('"').next().unwrap_or_default();
        masked += before;
        masked += "\":";
        rest = after;
        if VARYING_FIELDS.contains(&name) {
            let quote = if after.starts_with('"') { "\"" } else { "" };
            let end = after.find([',', '}']).unwrap_or(after.len());
            masked += &format!("{quote}*{quote}");
            rest = &after[end..];
        }
    }
    masked + rest
}

/// Replays the recorded requests against a member.
struct Replay {
    member: MemberProcess,
    /// Recorded values and their equivalents on this member.
    substitutions: Vec<(String, String)>,
}

impl Replay {
    /// Replaces the recorded values in `text` with those of this member.
    fn substitute(&self, text: &str) -> String {
        let substitutions = self.substitutions.iter();
        substitutions.fold(text.to_owned(), |text, (recorded, actual)| {
            text.replace(recorded, actual)
        })
    }

    fn replay(&self, exchange: &Exchange) -> Response {
        let headers = exchange.headers.iter();
        let headers: Vec<_> = headers
            .map(|(name, value)| (name.as_str(), self.substitute(value)))
            .collect();
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        let Exchange {
            method, path, body, ..
        } = exchange;
        send(self.member.ports.client, method, path, &headers, body)
    }

    /// Stores the values that this member has generated in place of the recorded ones.
    fn learn_substitutions(&mut self, path: &str, recorded: &str, actual: &str) {
        for (name, _) in GENERATED_FIELDS
            .iter()
            .filter(|(_, path_prefix)| path.starts_with(path_prefix))
        {
            let value = |text: &str| {
                let (_, after) = text.split_once(&format!("\"{name}\":\""))?;
                Some(after.split_once('"')?.0.to_owned())
            };
            if let (Some(recorded), Some(actual)) = (value(recorded), value(actual)) {
                self.substitutions.push((recorded, actual));
            }
        }
    }

    fn compare(&mut self, exchange: &Exchange) {
        let Exchange {
            name,
            response: recorded,
            ..
        } = exchange;
        let extra = EXTRA_REQUESTS.iter().find(|(extra, ..)| extra == name);
        let port = self.member.ports.client;
        let send_extra = || extra.map(|(_, path, body)| send(port, "POST", path, &[], body).text());
        if recorded.ends {
            send_extra();
        }
        let mut response = self.replay(exchange);
        let text = if recorded.ends || response.status != 200 {
            response.text()
        } else {
            let lines = recorded.body.lines().enumerate();
            let chunks = lines.map(|(index, _)| {
                if index == 1 {
                    send_extra();
                }
                response.line().expect("the stream has ended")
            });
            chunks.collect()
        };
        assert_eq!(response.status, recorded.status, "{name}: {text}");
        for (header, value) in &recorded.headers {
            let actual = response.headers.get(&header.to_lowercase());
            assert_eq!(actual, Some(value), "{name}: {header}");
        }
        self.learn_substitutions(&exchange.path, &recorded.body, &text);
        // The texts of syntax errors also differ between releases of etcd.
        if !recorded.body.contains("\"proto: ") && !recorded.body.contains("unexpected EOF") {
            let expected = self.substitute(&recorded.body);
            assert_eq!(mask_varying(&text), mask_varying(&expected), "{name}");
        }
    }
}

#[test]
fn responses_match_those_recorded_from_etcd() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    // A new member may serve before the cluster's version is decided.
    eventually("versioned", || {
        let status = member.call(StatusRequest {}).unwrap();
        !status.storage_version.is_empty()
    });
    let url = |port| format!("\"http://127.0.0.1:{port}\"");
    let substitutions = vec![
        ("3.6.16".into(), node_config::version::ANNOUNCED.to_string()),
        (url(33300), url(member.ports.client)),
        (url(33301), url(member.ports.peer)),
        ("\"g36\"".into(), "\"m\"".into()),
    ];
    let mut replay = Replay {
        member,
        substitutions,
    };
    for line in RECORDED_EXCHANGES.lines() {
        let exchange: Exchange = serde_json::from_str(line).unwrap();
        replay.compare(&exchange);
    }
}

#[test]
fn requests_have_the_size_limit_of_grpc() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let put = |value_len: usize| {
        let body = format!(
            "{{\"key\":\"Ymln\",\"value\":\"{}\"}}",
            "eHh4".repeat(value_len / 3)
        );
        let mut response = send(member.ports.client, "POST", "/v3/kv/put", &[], &body);
        (response.status, response.text())
    };
    assert_eq!(put(1_200_000).0, 200);
    let error_body =
        |code: i32, message: &str| format!("{{\"code\":{code},\"message\":\"{message}\"}}");
    let too_large = error_body(3, "etcdserver: request is too large");
    assert_eq!(put(1_600_000), (400, too_large));
    let message = "grpc: received message larger than max (2200009 vs. 2097152)";
    assert_eq!(put(2_199_999), (429, error_body(8, message)));
}

#[test]
fn the_gateway_can_be_turned_off() {
    let member = MemberProcess::start_in_temp_dir(&["--enable-grpc-gateway=false"]);
    let mut response = send(member.ports.client, "POST", "/v3/kv/put", &[], "{}");
    assert_eq!(
        (response.status, &*response.text()),
        (404, "404 page not found\n")
    );
}

#[test]
fn a_request_may_have_long_headers() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let headers = [("cookie", &*"x".repeat(300 << 10))];
    let response = send(
        member.ports.client,
        "POST",
        "/v3/kv/put",
        &headers,
        r#"{"key":"aw=="}"#,
    );
    assert_eq!(response.status, 200);
}

#[test]
fn a_web_page_reaches_the_gateway_only_from_a_listed_or_its_own_origin() {
    let requests = [
        ("127.0.0.1:1", "https://other.example"),
        ("127.0.0.1:1", "null"),
        ("127.0.0.1:1", "http://127.0.0.1:2"),
        ("named.example:1", "http://named.example:1"),
        ("127.0.0.1:1", "http://127.0.0.1:1"),
        ("[::1]", "http://[::1]"),
        ("localhost:1", "http://localhost:1"),
    ];
    for (flag, statuses) in [
        ("--host-whitelist=*", [403, 403, 403, 403, 200, 200, 200]),
        ("--cors=*", [200; 7]),
        (
            "--cors=https://other.example:443",
            [200, 403, 403, 403, 200, 200, 200],
        ),
        (
            "--host-whitelist=*,named.example",
            [403, 403, 403, 200, 200, 200, 200],
        ),
    ] {
        let member = MemberProcess::start_in_temp_dir(&[flag]);
        let put = |headers: &[(&str, &str)]| {
            send(
                member.ports.client,
                "POST",
                "/v3/kv/put",
                headers,
                r#"{"key":"YQ=="}"#,
            )
            .status
        };
        let actual = requests.map(|(host, origin)| put(&[("host", host), ("origin", origin)]));
        assert_eq!(actual, statuses, "{flag}");
        assert_eq!(put(&[("host", "named.example:1")]), 200, "a program");
    }
}

/// Some clients parse each chunk as one JSON document.
#[test]
fn each_message_of_a_stream_is_one_chunk() {
    use std::io::{BufRead, BufReader, Write};

    let member = MemberProcess::start_in_temp_dir(&[]);
    let mut socket = std::net::TcpStream::connect(("127.0.0.1", member.ports.client)).unwrap();
    socket
        .set_read_timeout(Some(crate::member::WAIT_TIMEOUT))
        .unwrap();
    let body = r#"{"create_request":{"key":"aw=="}}"#;
    let length = body.len();
    write!(
        socket,
        "POST /v3/watch HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    let mut lines = BufReader::new(socket).lines().map(Result::unwrap);
    lines.find(String::is_empty);
    for expected in ["created", "events", "events"] {
        let [size, message, end] = [(); 3].map(|()| lines.next().unwrap());
        assert_eq!(usize::from_str_radix(&size, 16), Ok(message.len() + 1));
        assert!(message.contains(expected) && end.is_empty(), "{message}");
        member.put("k", "v").unwrap();
    }
}

//! The JSON gateway over a WebSocket.

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use serde_json::Value;
use tokio_tungstenite::tungstenite::{
    Message, WebSocket,
    protocol::{Role, frame::coding::CloseCode},
};

use crate::{
    large_deletes,
    member::{MemberProcess, WAIT_TIMEOUT, eventually, send},
};

/// Watches the key `k`.
const WATCH: &str = r#"{"create_request":{"key":"aw=="}}"#;

struct Socket {
    /// The status line and headers of the handshake response.
    head: String,
    messages: WebSocket<TcpStream>,
}

impl Socket {
    fn open(member: &MemberProcess, path: &str, headers: &str) -> Socket {
        let mut stream = TcpStream::connect(("127.0.0.1", member.ports.client)).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: member\r\nUpgrade: WebSocket\r\nConnection: keep-alive, Upgrade\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n{headers}\r\n"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            head.push(byte[0].into());
        }
        let messages = WebSocket::from_raw_socket(stream, Role::Client, None);
        Socket { head, messages }
    }

    fn round_trip(&mut self, request: &str) -> Value {
        self.messages.send(request.into()).unwrap();
        self.next()
    }

    fn next(&mut self) -> Value {
        let text = self.messages.read().unwrap().into_text().unwrap();
        assert!(!text.ends_with('\n'));
        serde_json::from_str(&text).unwrap()
    }

    fn read_close_code(&mut self) -> CloseCode {
        match self.messages.read().unwrap() {
            Message::Close(Some(frame)) => frame.code,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_watch_delivers_events_of_any_size_and_closes_with_its_client_or_its_member() {
    let mut member = MemberProcess::start_in_temp_dir(&[]);
    let mut socket = Socket::open(&member, "/v3/watch", "");
    // The example from RFC 6455.
    assert!(socket.head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
    assert_eq!(socket.round_trip(WATCH)["result"]["created"], true);
    for bytes in [3, 900_000, 6] {
        member.put("k", &"v".repeat(bytes)).unwrap();
        let value = &socket.next()["result"]["events"][0]["kv"]["value"];
        assert_eq!(value.as_str().unwrap().len(), bytes / 3 * 4);
    }
    let progress = socket.round_trip(r#"{"progress_request":{}}"#);
    assert_eq!(progress["result"]["header"]["revision"], "4");
    socket.messages.send(Message::Ping("?".into())).unwrap();
    assert_eq!(socket.messages.read().unwrap(), Message::Pong("?".into()));
    socket.messages.close(None).unwrap();
    assert!(socket.messages.read().unwrap().is_close());
    let watchers = || member.metric("etcd_debugging_mvcc_watcher_total");
    eventually("without watchers", || watchers() == Some(0.0));

    let mut socket = Socket::open(&member, "/v3/watch", "");
    socket.round_trip(WATCH);
    member.terminate();
    assert_eq!(socket.next()["error"]["code"], 14);
    assert_eq!(socket.read_close_code(), CloseCode::Normal);
}

#[test]
fn a_unary_rpc_is_one_message_each_way_and_a_large_request_is_rejected() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    for key in ["a", "b", "c", "d"] {
        member.put(key, &"v".repeat(1 << 20)).unwrap();
    }
    let mut socket = Socket::open(&member, "/v3/kv/range", "");
    let response = socket.round_trip(r#"{"key":"YQ==","range_end":"eg=="}"#);
    assert_eq!(response["kvs"].as_array().unwrap().len(), 4);
    assert_eq!(socket.read_close_code(), CloseCode::Normal);

    let mut socket = Socket::open(&member, "/v3/kv/put", "");
    socket.messages.send(" ".repeat(70_000).into()).unwrap();
    assert_eq!(socket.read_close_code(), CloseCode::Size);
    let mut socket = Socket::open(&member, "/v3/watch", "");
    assert_eq!(socket.round_trip("nonsense")["error"]["code"], 3);
}

#[test]
fn tokens_hosts_and_origins_are_checked_as_for_other_requests() {
    let flags = ["--bcrypt-cost=4", "--cors=https://page.example:8443"];
    let member = MemberProcess::start_in_temp_dir(&flags);
    member.etcdctl("user add root:secret");
    member.etcdctl("auth enable");
    let login = r#"{"name":"root","password":"secret"}"#;
    let mut login = send(
        member.ports.client,
        "POST",
        "/v3/auth/authenticate",
        &[],
        login,
    );
    let login: Value = serde_json::from_str(&login.text()).unwrap();
    let token = login["token"].as_str().unwrap();
    for (header, is_allowed) in [
        (format!("Sec-WebSocket-Protocol: Bearer,{token}"), true),
        (
            format!("Authorization: Basic YTpi\r\nCookie: a=b; token={token}"),
            true,
        ),
        (format!("Authorization: {token}"), true),
        ("Origin: https://page.example:8443".into(), false),
    ] {
        let mut socket = Socket::open(&member, "/v3/kv/range", &format!("{header}\r\n"));
        let has_protocol_header = socket.head.contains("sec-websocket-protocol: Bearer\r\n");
        assert_eq!(has_protocol_header, header.contains("Bearer"));
        let response = socket.round_trip(r#"{"key":"aw=="}"#);
        assert_eq!(
            response["header"].is_object(),
            is_allowed,
            "{header}: {response}"
        );
    }
    // The second origin is the same as the request's, but its name could have been rebound.
    for origin in ["https://other.example", "http://member"] {
        let foreign = Socket::open(&member, "/v3/watch", &format!("Origin: {origin}\r\n"));
        assert!(foreign.head.starts_with("HTTP/1.1 403"));
    }
    let allowlisted_member =
        MemberProcess::start_in_temp_dir(&["--host-whitelist=localhost,127.0.0.1"]);
    assert!(
        Socket::open(&allowlisted_member, "/v3/watch", "")
            .head
            .starts_with("HTTP/1.1 421")
    );
}

#[test]
fn a_websocket_that_has_sent_no_request_is_notified_of_shutdown() {
    let mut member = MemberProcess::start_in_temp_dir(&[]);
    let mut socket = Socket::open(&member, "/v3/kv/range", "");
    member.terminate();
    assert_eq!(socket.next()["message"], "etcdserver: server stopped");
}

#[test]
fn a_large_revision_is_one_message() {
    let member = large_deletes::member_after_large_delete(&[]);
    let mut socket = Socket::open(&member, "/v3/watch", "");
    assert_eq!(
        socket.round_trip(large_deletes::JSON_WATCH)["result"]["created"],
        true
    );
    large_deletes::check_json_events(&socket.next());
}

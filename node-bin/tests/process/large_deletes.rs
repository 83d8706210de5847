//! Tests a delete whose watch events are too large to be held in memory, through each interface.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
};

use kvstore::pb::etcdserverpb::WatchCreateRequest;
use serde_json::Value;
use testkit::request;

use crate::{
    client::client,
    member::{MemberProcess, WAIT_TIMEOUT},
    proxy_watches::{RawWatch, start_grpc_proxy},
};

pub(crate) const KEYS: usize = 60;
const VALUE_BYTES: usize = 99_999;
const DELETE_REVISION: i64 = KEYS as i64 + 2;
/// Watches the keys from `k` to `l` with their previous values, starting at the delete.
pub(crate) const JSON_WATCH: &str =
    r#"{"create_request":{"key":"aw==","range_end":"bA==","prev_kv":true,"start_revision":62}}"#;

pub(crate) fn member_after_large_delete(flags: &[&str]) -> MemberProcess {
    let member = MemberProcess::start_in_temp_dir(flags);
    for number in 0..KEYS {
        member
            .put(&format!("k/{number}"), &"v".repeat(VALUE_BYTES))
            .unwrap();
    }
    member.call(request::delete("k", "l")).unwrap();
    member
}

pub(crate) fn check_json_events(line: &Value) {
    let events = line["result"]["events"].as_array().unwrap();
    let lengths = events
        .iter()
        .map(|event| event["prev_kv"]["value"].as_str().unwrap().len());
    assert_eq!(lengths.collect::<Vec<_>>(), [VALUE_BYTES / 3 * 4; KEYS]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_and_a_proxy_send_one_message_or_fragments() {
    let member = tokio::task::block_in_place(|| member_after_large_delete(&[]));
    let (_proxy, proxy_client) = start_grpc_proxy(&[member.ports.client], &[]);
    for client in [client([member.ports.client]), proxy_client] {
        for fragment in [false, true] {
            let request = WatchCreateRequest {
                prev_kv: true,
                fragment,
                ..request::watch("k", "l", DELETE_REVISION)
            };
            let mut stream = RawWatch::open(&client, request).await;
            let mut responses = vec![stream.next().await.unwrap()];
            while responses.last().unwrap().fragment {
                responses.push(stream.next().await.unwrap());
            }
            assert_eq!(responses.len() > 1, fragment);
            let events = responses.into_iter().flat_map(|response| response.events);
            let lengths = events.map(|event| event.prev_kv.unwrap().value.len());
            assert_eq!(lengths.collect::<Vec<_>>(), [VALUE_BYTES; KEYS]);
        }
    }
}

#[test]
fn a_json_line_is_one_chunk_unless_the_memory_budget_has_no_room() {
    for (flags, is_one_chunk) in [
        (&["--max-in-flight-bytes=536870912"], true),
        (&["--max-in-flight-bytes=33554432"], false),
    ] {
        let member = member_after_large_delete(flags);
        let mut socket = TcpStream::connect(("127.0.0.1", member.ports.client)).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let length = JSON_WATCH.len();
        write!(
            socket,
            "POST /v3/watch HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{JSON_WATCH}"
        )
        .unwrap();
        let mut socket = BufReader::new(socket);
        while !socket.by_ref().lines().next().unwrap().unwrap().is_empty() {}
        let mut next_line = || {
            let mut line = Vec::new();
            let mut chunk_count = 0;
            while !line.ends_with(b"\n") {
                let size = socket.by_ref().lines().next().unwrap().unwrap();
                let mut chunk = vec![0; usize::from_str_radix(&size, 16).unwrap() + 2];
                socket.read_exact(&mut chunk).unwrap();
                line.extend(chunk.strip_suffix(b"\r\n").unwrap());
                chunk_count += 1;
            }
            (serde_json::from_slice::<Value>(&line).unwrap(), chunk_count)
        };
        assert_eq!(next_line().0["result"]["created"], true);
        let (line, chunk_count) = next_line();
        check_json_events(&line);
        assert_eq!(chunk_count == 1, is_one_chunk);
        member.put("k", "").unwrap();
        assert_eq!(next_line().0["result"]["events"][0]["kv"]["key"], "aw==");
    }
}

//! The memory budget for requests over HTTP/1.

use super::*;

/// Puts a value that is valid base64 through the gateway, and returns the whole response.
pub(super) async fn gateway_put(server: &Server, value: &str) -> String {
    let body = format!(r#"{{"key":"aw==","value":"{value}"}}"#);
    gateway_post(server, "kv/put", &body).await
}

async fn gateway_post(server: &Server, path: &str, body: &str) -> String {
    let mut socket = TcpStream::connect(server.address).await.unwrap();
    let length = body.len();
    let head = format!("POST /v3/{path} HTTP/1.1\r\nhost: a\r\nconnection: close");
    let request = format!("{head}\r\ncontent-length: {length}\r\n\r\n{body}");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn the_in_flight_limit_delays_http1_puts_but_not_idle_clients_or_urgent_rpcs() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    let window_permits = server.exhaust_budget(Kind::Proposal);
    let other_requests = async {
        until(|| server.in_flight("waiting", "proposal") == 1).await;
        server.client().await.put("k", "quiet").await.unwrap();
        let unlock_response = gateway_post(&server, "lock/unlock", r#"{"key":"bA=="}"#).await;
        assert_eq!(server.in_flight("waiting", "proposal"), 1);
        drop(window_permits);
        unlock_response
    };
    let (put, unlock_response) = tokio::join!(gateway_put(&server, "dg=="), other_requests);
    for response in [put, unlock_response] {
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    server.stop_when_drained().await;
}

#[tokio::test]
async fn large_gateway_requests_wait_for_memory() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    server.hold_proposals();
    let _reserved = server.reserve_most_of_budget();
    let value = large_value();
    let puts = futures_util::future::join_all((0..20).map(|_| gateway_put(&server, &value)));
    let (responses, ()) = tokio::join!(puts, async {
        server.wait_until_throttled(20).await;
        server.member.gate.add_permits(1);
    });
    assert!(responses.iter().all(|text| text.contains(" 200 OK")));
    server.stop_when_drained().await;
}

/// Starts a server that can spare 4 MiB for joining responses, and that stores these values.
async fn server_with_keys(keys: usize, value: &str) -> Server {
    let budget = InFlightOptions {
        bytes: 32 << 20,
        ..InFlightOptions::default()
    };
    let server = Server::with_budget("simple", service_options(), server_options(), budget).await;
    let puts = (0..keys).map(|key| request::put(format!("k{key}"), value));
    let fill_request = testkit::internal!(txn = request::txn(puts));
    server.member.apply(fill_request).unwrap();
    server
}

/// Reads the keys from `k0` to `range_end`, and returns the response's chunks.
async fn range_chunks(server: &Server, range_end: &str) -> Vec<String> {
    let request = format!(r#"{{"key":"azA=","range_end":"{range_end}"}}"#);
    let response = gateway_post(server, "kv/range", &request).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("transfer-encoding: chunked"), "{head}");
    let chunks = body.split("\r\n").skip(1).step_by(2);
    chunks
        .filter(|chunk| !chunk.is_empty())
        .map(String::from)
        .collect()
}

#[tokio::test]
async fn a_large_response_is_one_chunk_unless_the_budget_is_low() {
    let server = server_with_keys(20, &large_value()).await;
    assert_eq!(range_chunks(&server, "").await.len(), 1);
    let joined = range_chunks(&server, "bA==").await;
    assert_eq!(joined.len(), 1);
    let permit = server
        .in_flight
        .local_account()
        .charge(Kind::Retained, 2 << 20);
    let chunked = range_chunks(&server, "bA==").await;
    assert!(chunked.len() > 1);
    assert!(chunked.concat() == joined[0]);
    drop(permit);
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_response_that_outgrows_the_spare_memory_continues_in_further_chunks() {
    const KEYS: usize = 50_000;
    // The JSON of such small records is much larger than estimated.
    let server = server_with_keys(KEYS, "0123456789").await;
    let chunks = range_chunks(&server, "bA==").await;
    assert!(chunks.len() > 1);
    assert!((2 << 20..=4 << 20).contains(&chunks[0].len()));
    assert_eq!(chunks.concat().matches("\"key\"").count(), KEYS);
    assert_eq!(server.in_flight("bytes", "whole"), 0);
    server.stop_when_drained().await;
}

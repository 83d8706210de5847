//! The memory budget for requests over HTTP/1.

use super::*;

/// Puts a value that is valid base64 through the gateway, and returns the whole response.
pub(super) async fn gateway_put(server: &Server, value: &str) -> String {
    let body = format!(r#"{{"key":"aw==","value":"{value}"}}"#);
    gateway_call(server, "kv/put", &body).await
}

async fn gateway_call(server: &Server, path: &str, body: &str) -> String {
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
async fn a_put_over_http1_waits_for_the_window_but_no_quiet_or_urgent_call() {
    let server = Server::small(NEVER, NEVER).await;
    let window = server.use_up(Kind::Proposal);
    let others = async {
        until(|| server.in_flight("waiting", "proposal") == 1).await;
        server.client().await.put("k", "quiet").await.unwrap();
        let unlocked = gateway_call(&server, "lock/unlock", r#"{"key":"bA=="}"#).await;
        assert_eq!(server.in_flight("waiting", "proposal"), 1);
        drop(window);
        unlocked
    };
    let (put, unlocked) = tokio::join!(gateway_put(&server, "dg=="), others);
    for response in [put, unlocked] {
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    server.stop_empty().await;
}

#[tokio::test]
async fn large_requests_of_the_gateway_wait_for_memory() {
    let server = Server::small(NEVER, NEVER).await;
    server.hold_proposals();
    let (_most, value) = (server.use_most(), value());
    let puts = futures_util::future::join_all((0..20).map(|_| gateway_put(&server, &value)));
    let (responses, ()) = tokio::join!(puts, async {
        server.until_held_back(20).await;
        server.member.gate.add_permits(1);
    });
    assert!(responses.iter().all(|text| text.contains(" 200 OK")));
    server.stop_empty().await;
}

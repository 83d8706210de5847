//! Tests of the client port: protocols, limits and shutdown.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use node_api::client_port::ServerOptions;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::Semaphore,
    task::JoinSet,
};

use transport_http::ConnectionLimit;

use super::{Server, server_options, service_options, until};

/// Sends `request` in chunks of `size` bytes and reads until the connection is closed.
async fn exchange(server: &Server, request: &str, size: usize) -> String {
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    for chunk in request.as_bytes().chunks(size) {
        stream.write_all(chunk).await.unwrap();
        tokio::task::yield_now().await;
    }
    let mut response = String::new();
    let read = stream.read_to_string(&mut response);
    tokio::time::timeout(Duration::from_secs(20), read)
        .await
        .unwrap()
        .unwrap();
    response
}

#[tokio::test]
async fn http_and_grpc_share_the_port() {
    let server = Server::start().await;
    let request = "GET /version HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    for size in [1, request.len()] {
        let response = exchange(&server, request, size).await;
        assert!(
            response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("\r\n\r\nthree"),
            "{response}"
        );
    }
    let not_found_response = exchange(
        &server,
        "PUT /v2/keys HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n",
        100,
    )
    .await;
    assert!(
        not_found_response.starts_with("HTTP/1.1 404 "),
        "{not_found_response}"
    );
    assert!(server.client().await.put("a", "1").await.is_ok());
    server.stop().await;
}

#[tokio::test]
async fn a_half_closed_socket_gets_the_response_to_a_probe_but_cancels_a_watch() {
    let server = Server::start().await;
    let probe = "GET /version HTTP/1.1\r\nhost: a\r\n\r\n";
    let watch = "POST /v3/watch HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
    for request in [probe.to_owned(), format!("{probe}{watch}")] {
        let mut stream = connect_and_send(&server, request.as_bytes()).await;
        stream.shutdown().await.unwrap();
        let mut response = String::new();
        let read = stream.read_to_string(&mut response);
        let read_result = tokio::time::timeout(Duration::from_secs(20), read).await;
        read_result.unwrap().unwrap();
        assert!(response.ends_with("\r\n\r\nthree"), "{response}");
    }
    server.stop().await;
}

#[tokio::test]
async fn concurrent_streams_of_a_client_are_limited() {
    let options = ServerOptions {
        max_concurrent_streams: 2,
        ..server_options()
    };
    let server = Server::with_options(service_options(), options).await;
    let client = server.client().await;
    client.get("a").await.unwrap(); // so that the client knows the server's settings
    let member = &server.member;
    member.gate.forget_permits(Semaphore::MAX_PERMITS);
    let mut rpcs = JoinSet::new();
    for number in 0..10 {
        let client = client.clone();
        rpcs.spawn(async move { client.put(&format!("k{number}"), "1").await });
    }
    until(|| member.waiting() == 2).await;
    member.gate.add_permits(1);
    for result in rpcs.join_all().await {
        result.unwrap();
    }
    assert_eq!(member.max_waiting.load(SeqCst), 2);
    server.stop().await;
}

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
/// Flags of a HEADERS frame: the headers are complete, and the request has no body.
pub(super) const END_HEADERS: u8 = 4;
pub(super) const END_STREAM: u8 = 1;
/// Headers of a GET for `/version`.
const GET_VERSION: &[u8] = b"\x82\x86\x04\x08/version\x01\x01a";

/// Encodes an HTTP/2 frame.
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Sends the frames and then a request, and waits for its response. This uses a raw socket, because no client library
/// lets a test choose its frames.
async fn assert_serves_after(server: &Server, frames: Vec<u8>, stream: u32) {
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let settings = frame(SETTINGS, 0, 0, &[]);
    let request = frame(HEADERS, END_HEADERS | END_STREAM, stream, GET_VERSION);
    let mut client = connect_and_send(server, &[preface, settings, frames, request].concat()).await;
    let response = async {
        loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.unwrap();
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut payload = vec![0; length as usize];
            client.read_exact(&mut payload).await.unwrap();
            if head[3] == HEADERS && head[5..] == stream.to_be_bytes() {
                return;
            }
        }
    };
    let result = tokio::time::timeout(Duration::from_secs(20), response).await;
    assert!(result.is_ok(), "no response");
}

#[tokio::test]
async fn canceling_many_streams_does_not_close_the_connection() {
    const CANCELLED_STREAMS: u32 = 2000;
    const CANCEL: [u8; 4] = [0, 0, 0, 8];
    let server = Server::start().await;
    let mut frames = Vec::new();
    for number in 0..CANCELLED_STREAMS {
        let stream = 2 * number + 1;
        let flags = END_HEADERS | END_STREAM;
        frames.extend(frame(HEADERS, flags, stream, GET_VERSION));
        frames.extend(frame(RST_STREAM, 0, stream, &CANCEL));
    }
    assert_serves_after(&server, frames, 2 * CANCELLED_STREAMS + 1).await;
    server.stop().await;
}

#[tokio::test]
async fn a_client_may_renew_thousands_of_leases_in_one_burst() {
    const LEASES: usize = 9000;
    let server = Server::start().await;
    let mut headers = b"\x83\x86\x01\x01a\x0f\x10\x10application/grpc\x04\x22".to_vec();
    headers.extend(b"/etcdserverpb.Lease/LeaseKeepAlive");
    // Each renewal is a separate frame, which is how etcd's Go client sends it.
    let renewal = frame(DATA, 0, 1, b"\0\0\0\0\x02\x08\x05");
    let mut frames = frame(HEADERS, END_HEADERS, 1, &headers);
    frames.extend(renewal.repeat(LEASES));
    assert_serves_after(&server, frames, 3).await;
    server.stop().await;
}

#[tokio::test]
async fn connections_beyond_the_limit_wait_until_one_is_idle() {
    let options = ServerOptions {
        connections: ConnectionLimit::new("client", 1),
        ..server_options()
    };
    let server = Server::with_options(service_options(), options).await;
    // The server sends `100 Continue` once it has started handling the request.
    let head =
        b"POST /v3/kv/put HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\nexpect: 100-continue\r\n\r\n";
    let mut first = connect_and_send(&server, head).await;
    first.read_exact(&mut [0; 12]).await.unwrap();
    let mut second = TcpStream::connect(server.address).await.unwrap();
    second
        .write_all(b"GET /version HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .unwrap();
    let mut response = [0; 12];
    let early_read =
        tokio::time::timeout(Duration::from_millis(50), second.read(&mut response)).await;
    assert!(early_read.is_err(), "served beside the first");
    first.write_all(b"{}").await.unwrap();
    let read = tokio::time::timeout(Duration::from_secs(20), second.read_exact(&mut response));
    read.await.unwrap().unwrap();
    assert_eq!(&response, b"HTTP/1.1 200");
    drop(second);
    server.stop().await;
}

/// Sends `bytes` on a new connection and leaves it open.
async fn connect_and_send(server: &Server, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

/// Reads the response to a request for the version.
async fn read_version(stream: &mut TcpStream) {
    let mut response = Vec::new();
    while !response.ends_with(b"three") {
        response.push(stream.read_u8().await.unwrap());
    }
}

#[tokio::test]
async fn idle_connections_are_closed_for_new_ones() {
    let options = ServerOptions {
        connections: ConnectionLimit::new("client", 5),
        ..server_options()
    };
    let server = Server::with_options(service_options(), options).await;
    let client = server.client().await;
    client.put("a", "1").await.unwrap();
    let mut idle_sockets = Vec::new();
    for bytes in [&b""[..], b"P", b"PRI", b"PRI * HTTP/2.0\r\n", b"GET / HT"] {
        for _ in 0..4 {
            idle_sockets.push(connect_and_send(&server, bytes).await);
        }
    }
    let request = "GET /version HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    let response = exchange(&server, request, request.len()).await;
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    client.put("a", "2").await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn a_connection_is_closed_if_no_first_request_arrives() {
    let options = ServerOptions {
        first_request_deadline: Duration::from_millis(100),
        ..server_options()
    };
    let server = Server::with_options(service_options(), options).await;
    let request = b"GET /version HTTP/1.1\r\nhost: a\r\n\r\n";
    let mut active_socket = connect_and_send(&server, request).await;
    read_version(&mut active_socket).await;
    for bytes in [&b""[..], b"P", b"PRI", b"GET / HT"] {
        let mut idle_socket = connect_and_send(&server, bytes).await;
        let mut rest = Vec::new();
        let read = idle_socket.read_to_end(&mut rest);
        let result = tokio::time::timeout(Duration::from_secs(20), read).await;
        assert!(result.is_ok(), "{bytes:?} stays");
    }
    active_socket.write_all(request).await.unwrap();
    read_version(&mut active_socket).await;
    server.stop().await;
}

#[tokio::test]
async fn connections_that_stall_after_one_byte_do_not_cause_busy_polling() {
    let server = Server::start().await;
    let mut idle_sockets = Vec::new();
    for _ in 0..90 {
        idle_sockets.push(connect_and_send(&server, b"P").await);
    }
    // Once a later connection is served, all earlier ones are accepted.
    assert!(server.client().await.put("a", "1").await.is_ok());
    let wakeups = || {
        tokio::runtime::Handle::current()
            .metrics()
            .worker_park_count(0)
    };
    let before = wakeups();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let count = wakeups() - before;
    assert!(count < 20, "woken {count} times in 200 ms");
    server.stop().await;
}

#[tokio::test]
async fn shutdown_lets_rpcs_finish_and_closes_idle_connections() {
    // The shutdown must not wait for this deadline.
    let options = ServerOptions {
        shutdown_deadline: Duration::from_secs(3600),
        ..server_options()
    };
    let server = Server::with_options(service_options(), options).await;
    let busy_client = server.client().await;
    let idle_client = server.client().await;
    idle_client.put("a", "1").await.unwrap();
    let silent_socket = TcpStream::connect(server.address).await.unwrap();
    let mut keep_alive_socket = TcpStream::connect(server.address).await.unwrap();
    keep_alive_socket
        .write_all(b"GET /version HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .unwrap();
    keep_alive_socket.read_u8().await.unwrap();

    server.member.gate.forget_permits(Semaphore::MAX_PERMITS);
    let rpc = tokio::spawn(async move { busy_client.put("b", "1").await });
    until(|| server.member.waiting() == 1).await;
    server.stop.cancel();
    // The RPC continues while new connections are refused.
    let listener_closed = async { while TcpStream::connect(server.address).await.is_ok() {} };
    tokio::time::timeout(Duration::from_secs(20), listener_closed)
        .await
        .unwrap();
    assert!(!server.task.is_finished());
    server.member.gate.add_permits(1);
    assert_eq!(
        rpc.await
            .unwrap()
            .unwrap()
            .header
            .map(|header| header.revision),
        Some(3)
    );
    until(|| server.task.is_finished()).await;
    server.task.await.unwrap();
    drop((idle_client, silent_socket, keep_alive_socket));
}

#[tokio::test]
async fn shutdown_aborts_unfinished_rpcs_at_the_deadline() {
    let options = ServerOptions {
        shutdown_deadline: Duration::from_millis(200),
        ..server_options()
    };
    let server = Server::with_options(service_options(), options).await;
    let client = server.client().await;
    server.member.gate.forget_permits(Semaphore::MAX_PERMITS);
    let rpcs: Vec<_> = (0..20)
        .map(|number| {
            let client = client.clone();
            tokio::spawn(async move { client.put(&format!("k{number}"), "1").await })
        })
        .collect();
    until(|| server.member.waiting() == 20).await;
    server.stop.cancel();
    tokio::time::timeout(Duration::from_secs(20), server.task)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(server.member.waiting(), 0, "every call was dropped");
    for rpc in rpcs {
        assert!(rpc.await.unwrap().is_err());
    }
}

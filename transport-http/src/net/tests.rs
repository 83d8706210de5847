//! Tests of URL selection and connection reuse.

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use std::{assert_matches, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode};

use super::{
    client::Client, dialer::Dialer, http_connection::HttpConnection, url_picker::UrlPicker, *,
};
use crate::error::ClientError;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to one end of an in-memory pipe. Can be used only once.
struct PipeConnector(parking_lot::Mutex<Option<DuplexStream>>);

impl Connector for PipeConnector {
    fn connect<'a>(&'a self, _: &'a PeerUrl, _: Duration) -> BoxFuture<'a, std::io::Result<BoxIo>> {
        let io = self.0.lock().take();
        Box::pin(async move { Ok(Box::new(io.unwrap()) as BoxIo) })
    }
}

/// Connecting to the host `hole` hangs forever. Any other host connects immediately.
struct BlackholeConnector;

impl Connector for BlackholeConnector {
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        _: Duration,
    ) -> BoxFuture<'a, std::io::Result<BoxIo>> {
        Box::pin(async move {
            if url.host() == "hole" {
                std::future::pending::<()>().await;
            }
            Ok(Box::new(tokio::io::duplex(1).0) as BoxIo)
        })
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_url_to_connect_becomes_the_current_url() {
    let dialer = dialer(BlackholeConnector);
    let urls = PeerUrl::parse_list(&["http://a:1", "http://hole:1", "http://z:1"]).unwrap();
    let picker = UrlPicker::new(urls);
    let dial = async || dialer.connect_any(&picker).await.unwrap().url().to_string();
    assert_eq!(dial().await, "http://a:1");
    picker.mark_unreachable(&picker.pick());
    assert_eq!(picker.pick().as_str(), "http://hole:1");
    let started = tokio::time::Instant::now();
    assert_eq!(dial().await, "http://z:1");
    assert!(started.elapsed() < Duration::from_millis(300));
    assert_eq!(picker.pick().as_str(), "http://z:1");
    let unreachable_picker =
        UrlPicker::new(PeerUrl::parse_list(&["http://hole:1", "http://hole:2"]).unwrap());
    let started = tokio::time::Instant::now();
    assert!(dialer.connect_any(&unreachable_picker).await.is_err());
    assert!(started.elapsed() < TIMEOUT + Duration::from_millis(300));
}

#[tokio::test(start_paused = true)]
async fn a_client_prefers_the_least_recently_failed_url() {
    let client = Client::new(dialer(BlackholeConnector));
    let urls = ["http://hole:1", "http://hole:2"].map(String::from);
    for (first, second) in [(0, 1), (1, 0), (0, 1)] {
        assert_eq!(client.by_preference(&urls), [&urls[first], &urls[second]]);
        let response = client.get(&urls[first], HeaderMap::new(), TIMEOUT, 0).await;
        assert!(response.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_response_or_a_hang_up_does_not_count_against_the_url() {
    let urls = ["http://a:1", "http://b:1"].map(String::from);
    let (client_io, _server_io) = tokio::io::duplex(64 << 10);
    let slow_dialer = dialer(PipeConnector(parking_lot::Mutex::new(Some(client_io))));
    for client in [slow_dialer, dialer(BlackholeConnector)].map(Client::new) {
        let response = client.get(&urls[0], HeaderMap::new(), TIMEOUT, 0).await;
        assert!(response.is_err());
        assert_eq!(client.by_preference(&urls), [&urls[0], &urls[1]]);
    }
}

fn dialer(connector: impl Connector) -> Dialer {
    Dialer {
        connector: Arc::new(connector),
        dial_timeout: TIMEOUT,
        write_timeout: TIMEOUT,
        user_timeout: TIMEOUT,
        read_bytes: dialer::READ_BYTES,
        headers: Arc::default(),
    }
}

async fn connect() -> (HttpConnection, DuplexStream) {
    let (client_io, server_io) = tokio::io::duplex(64 << 10);
    let dialer = dialer(PipeConnector(parking_lot::Mutex::new(Some(client_io))));
    let url = Arc::new(PeerUrl::parse("http://a:1").unwrap());
    (dialer.connect(&url).await.unwrap(), server_io)
}

/// Posts a message, and returns the status and body of the response.
async fn exchange(connection: &mut HttpConnection) -> Result<(StatusCode, Bytes), ClientError> {
    let headers = HeaderMap::new();
    let message = Bytes::from_static(b"message");
    let response_future = connection.send(&Method::POST, "/raft", headers, message, TIMEOUT);
    let status = response_future.await?.status;
    Ok((status, connection.collect(TIMEOUT, 1024).await?))
}

/// Reads one request, then responds to it or closes the connection.
async fn serve(server_io: &mut DuplexStream, response: Option<&[u8]>) {
    let mut request = Vec::new();
    while !request.ends_with(b"message") {
        assert!(server_io.read_buf(&mut request).await.unwrap() > 0);
    }
    match response {
        Some(response) => server_io.write_all(response).await.unwrap(),
        None => server_io.shutdown().await.unwrap(),
    }
}

#[tokio::test]
async fn a_connection_is_reusable_until_the_server_closes_it() {
    let response: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";
    let (mut connection, mut server_io) = connect().await;
    let (result, ()) = tokio::join!(
        exchange(&mut connection),
        serve(&mut server_io, Some(response))
    );
    assert_eq!(result.unwrap().0, StatusCode::NO_CONTENT);
    assert!(connection.probe().await);
    // The server reads the request but does not respond, so it may have processed it.
    let (result, ()) = tokio::join!(exchange(&mut connection), serve(&mut server_io, None));
    assert!(result.is_err() && !connection.probe().await);

    let (mut connection, mut server_io) = connect().await;
    let (result, ()) = tokio::join!(
        exchange(&mut connection),
        serve(&mut server_io, Some(response))
    );
    result.unwrap();
    // The server closes the connection while it is idle.
    drop(server_io);
    assert!(!connection.probe().await);
}

#[tokio::test]
async fn a_truncated_response_is_an_error() {
    let (mut connection, mut server_io) = connect().await;
    let head: &[u8] = b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 9\r\n\r\nerr";
    let (result, ()) = tokio::join!(exchange(&mut connection), async {
        serve(&mut server_io, Some(head)).await;
        server_io.shutdown().await.unwrap();
    });
    assert!(result.is_err() && !connection.probe().await);
}

#[tokio::test]
async fn errors_are_classified_by_cause() {
    let oversized_head = format!("HTTP/1.1 200 OK\r\nA: {}\r\n\r\n", "a".repeat(20_000));
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    for (response, expected) in [
        ("", "unexpected EOF"),
        ("HTTP/1.1 200 OK\r\n", "unexpected EOF"),
        ("SSH-2.0\r\n\r\n", "malformed HTTP response"),
        (&oversized_head, "headers have more than"),
        (&format!("{chunked}5\r\nab"), "unexpected EOF"),
        (&format!("{chunked}no size\r\n"), "malformed HTTP response"),
    ] {
        let (mut connection, mut server_io) = connect().await;
        let (result, ()) = tokio::join!(exchange(&mut connection), async {
            serve(&mut server_io, Some(response.as_bytes())).await;
            server_io.shutdown().await.unwrap();
        });
        let error = result.unwrap_err();
        assert_matches!(error, ClientError::Protocol { .. });
        assert!(error.to_string().contains(expected), "{error}");
    }
}

/// Posts a body that is larger than the pipe's buffer.
async fn post_large(connection: &mut HttpConnection) -> Result<StatusCode, ClientError> {
    let headers = HeaderMap::new();
    let message = vec![0; 1 << 20].into();
    let response_future = connection.send(&Method::POST, "/raft", headers, message, TIMEOUT);
    Ok(response_future.await?.status)
}

#[tokio::test(start_paused = true)]
async fn a_response_is_read_before_the_request_is_fully_sent() {
    let (mut connection, mut server_io) = connect().await;
    let started = tokio::time::Instant::now();
    let (status, ()) = tokio::join!(post_large(&mut connection), async {
        server_io.read_u8().await.unwrap();
        let response = b"HTTP/1.1 412 Precondition Failed\r\nContent-Length: 2\r\n\r\nno";
        server_io.write_all(response).await.unwrap();
    });
    assert_eq!(status.unwrap(), StatusCode::PRECONDITION_FAILED);
    assert_eq!(connection.collect(TIMEOUT, 1024).await.unwrap(), "no");
    assert_eq!(started.elapsed(), Duration::ZERO);
    assert!(!connection.probe().await, "half a request is left");
}

#[tokio::test(start_paused = true)]
async fn the_response_timeout_starts_after_the_last_byte_of_the_request() {
    let (mut connection, mut server_io) = connect().await;
    let slow_reader = async {
        let mut chunk = vec![0; 64 << 10];
        for _ in 0..16 {
            tokio::time::sleep(TIMEOUT / 2).await;
            server_io.read_exact(&mut chunk).await.unwrap();
        }
        tokio::time::Instant::now()
    };
    let (status, fully_read_at) = tokio::join!(post_large(&mut connection), slow_reader);
    assert_matches!(status, Err(ClientError::Deadline { .. }));
    assert_eq!(fully_read_at.elapsed(), TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_not_read_fails_after_the_write_timeout() {
    let (mut connection, _server_io) = connect().await;
    let error = post_large(&mut connection).await.unwrap_err();
    let timed_out = matches!(&error, ClientError::Broken { source, .. } if source.kind() == std::io::ErrorKind::TimedOut);
    assert!(timed_out, "{error:?}");
}

/// Collects the server end of each connection that is opened.
struct RecordingConnector(Arc<parking_lot::Mutex<Vec<DuplexStream>>>);

impl Connector for RecordingConnector {
    fn connect<'a>(&'a self, _: &'a PeerUrl, _: Duration) -> BoxFuture<'a, std::io::Result<BoxIo>> {
        let (client_io, server_io) = tokio::io::duplex(64 << 10);
        self.0.lock().push(server_io);
        Box::pin(async move { Ok(Box::new(client_io) as BoxIo) })
    }
}

#[tokio::test]
async fn a_pooling_client_opens_a_new_connection_only_when_needed() {
    let server_ends = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let connector = Arc::new(RecordingConnector(server_ends.clone()));
    let client = Client::with_connector(connector, TIMEOUT).with_pool(1);
    let post = async |url: &str| {
        let request = Request::post(url).body(Bytes::from_static(b"message"));
        let result = client.send(request.unwrap(), TIMEOUT, 1024).await;
        result.unwrap().status()
    };
    let serve_last = async || {
        let mut server_io = loop {
            if let Some(server_io) = server_ends.lock().pop() {
                break server_io;
            }
            tokio::task::yield_now().await;
        };
        serve(&mut server_io, Some(b"HTTP/1.1 204 No Content\r\n\r\n")).await;
        server_io
    };
    let (_, server_io) = tokio::join!(post("http://a:1/x"), serve_last());
    server_ends.lock().push(server_io);
    let (_, server_io) = tokio::join!(post("http://a:1/y"), serve_last());
    assert!(
        server_ends.lock().is_empty(),
        "the second request opened none"
    );
    // The server closes the pooled connection.
    drop(server_io);
    let (status, _) = tokio::join!(post("http://a:1/z"), serve_last());
    assert_eq!(status, StatusCode::NO_CONTENT);
}

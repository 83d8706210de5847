//! Which URL is picked, and when connections are reused.

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode};

use super::{
    client::Client, dialer::Dialer, http_connection::HttpConnection, url_picker::UrlPicker, *,
};
use crate::error::ClientError;

const LIMIT: Duration = Duration::from_secs(5);

/// Connects to one end of a pipe, once.
struct Pipe(parking_lot::Mutex<Option<DuplexStream>>);

impl Connector for Pipe {
    fn connect<'a>(&'a self, _: &'a PeerUrl, _: Duration) -> BoxFuture<'a, std::io::Result<BoxIo>> {
        let io = self.0.lock().take();
        Box::pin(async move { Ok(Box::new(io.unwrap()) as BoxIo) })
    }
}

/// Connecting to the host `hole` never ends. Any other host is connected at once.
struct Hole;

impl Connector for Hole {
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
async fn the_url_that_answers_first_is_picked_from_then_on() {
    let dialer = dialer(Hole);
    let urls = PeerUrl::parse_list(&["http://a:1", "http://hole:1", "http://z:1"]).unwrap();
    let picker = UrlPicker::new(urls);
    let dialled = async || dialer.connect_any(&picker).await.unwrap().url().to_string();
    assert_eq!(dialled().await, "http://a:1");
    picker.unreachable(&picker.pick());
    assert_eq!(picker.pick().as_str(), "http://hole:1");
    let begun = tokio::time::Instant::now();
    assert_eq!(dialled().await, "http://z:1");
    assert!(begun.elapsed() < Duration::from_millis(300));
    assert_eq!(picker.pick().as_str(), "http://z:1");
    let holes = UrlPicker::new(PeerUrl::parse_list(&["http://hole:1", "http://hole:2"]).unwrap());
    let begun = tokio::time::Instant::now();
    assert!(dialer.connect_any(&holes).await.is_err());
    assert!(begun.elapsed() < LIMIT + Duration::from_millis(300));
}

#[tokio::test(start_paused = true)]
async fn a_client_tries_the_url_that_failed_most_recently_last() {
    let client = Client::new(dialer(Hole));
    let urls = ["http://hole:1", "http://hole:2"].map(String::from);
    for (first, second) in [(0, 1), (1, 0), (0, 1)] {
        assert_eq!(client.by_preference(&urls), [&urls[first], &urls[second]]);
        let response = client.get(&urls[first], HeaderMap::new(), LIMIT, 0).await;
        assert!(response.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_response_or_a_hang_up_does_not_count_against_the_url() {
    let urls = ["http://a:1", "http://b:1"].map(String::from);
    let (near, _far) = tokio::io::duplex(64 << 10);
    let slow = dialer(Pipe(parking_lot::Mutex::new(Some(near))));
    for client in [slow, dialer(Hole)].map(Client::new) {
        let response = client.get(&urls[0], HeaderMap::new(), LIMIT, 0).await;
        assert!(response.is_err());
        assert_eq!(client.by_preference(&urls), [&urls[0], &urls[1]]);
    }
}

fn dialer(connector: impl Connector) -> Dialer {
    Dialer {
        connector: Arc::new(connector),
        dial_timeout: LIMIT,
        write_timeout: LIMIT,
        user_timeout: LIMIT,
        read_bytes: dialer::READ_BYTES,
        headers: Arc::default(),
    }
}

async fn connected() -> (HttpConnection, DuplexStream) {
    let (near, far) = tokio::io::duplex(64 << 10);
    let dialer = dialer(Pipe(parking_lot::Mutex::new(Some(near))));
    let url = Arc::new(PeerUrl::parse("http://a:1").unwrap());
    (dialer.connect(&url).await.unwrap(), far)
}

/// Posts a message, and returns the status and the body of the answer.
async fn exchange(connection: &mut HttpConnection) -> Result<(StatusCode, Bytes), ClientError> {
    let headers = HeaderMap::new();
    let message = Bytes::from_static(b"message");
    let sent = connection.send(&Method::POST, "/raft", headers, message, LIMIT);
    let status = sent.await?.status;
    Ok((status, connection.collect(LIMIT, 1024).await?))
}

/// Reads one request, then answers it or closes the connection.
async fn serve(far: &mut DuplexStream, answer: Option<&[u8]>) {
    let mut read = Vec::new();
    while !read.ends_with(b"message") {
        assert!(far.read_buf(&mut read).await.unwrap() > 0);
    }
    match answer {
        Some(answer) => far.write_all(answer).await.unwrap(),
        None => far.shutdown().await.unwrap(),
    }
}

#[tokio::test]
async fn a_connection_takes_requests_until_the_server_closes_it() {
    let answer: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";
    let (mut connection, mut far) = connected().await;
    let (answered, ()) = tokio::join!(exchange(&mut connection), serve(&mut far, Some(answer)));
    assert_eq!(answered.unwrap().0, StatusCode::NO_CONTENT);
    assert!(connection.probe().await);
    // Read and not answered: the server may have processed it.
    let (read, ()) = tokio::join!(exchange(&mut connection), serve(&mut far, None));
    assert!(read.is_err() && !connection.probe().await);

    let (mut connection, mut far) = connected().await;
    let (answered, ()) = tokio::join!(exchange(&mut connection), serve(&mut far, Some(answer)));
    answered.unwrap();
    // Closed while the connection was idle.
    drop(far);
    assert!(!connection.probe().await);
}

#[tokio::test]
async fn half_an_answer_is_an_error() {
    let (mut connection, mut far) = connected().await;
    let head: &[u8] = b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 9\r\n\r\nerr";
    let (broken, ()) = tokio::join!(exchange(&mut connection), async {
        serve(&mut far, Some(head)).await;
        far.shutdown().await.unwrap();
    });
    assert!(broken.is_err() && !connection.probe().await);
}

#[tokio::test]
async fn errors_are_sorted_by_their_cause() {
    let long = format!("HTTP/1.1 200 OK\r\nA: {}\r\n\r\n", "a".repeat(20_000));
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    for (answer, text) in [
        ("", "unexpected EOF"),
        ("HTTP/1.1 200 OK\r\n", "unexpected EOF"),
        ("SSH-2.0\r\n\r\n", "malformed HTTP response"),
        (&long, "headers have more than"),
        (&format!("{chunked}5\r\nab"), "unexpected EOF"),
        (&format!("{chunked}no size\r\n"), "malformed HTTP response"),
    ] {
        let (mut connection, mut far) = connected().await;
        let (answered, ()) = tokio::join!(exchange(&mut connection), async {
            serve(&mut far, Some(answer.as_bytes())).await;
            far.shutdown().await.unwrap();
        });
        let error = answered.unwrap_err();
        assert!(matches!(error, ClientError::Protocol { .. }), "{error:?}");
        assert!(error.to_string().contains(text), "{error}");
    }
}

/// Posts more than the pipe holds.
async fn post_large(connection: &mut HttpConnection) -> Result<StatusCode, ClientError> {
    let headers = HeaderMap::new();
    let message = vec![0; 1 << 20].into();
    let sent = connection.send(&Method::POST, "/raft", headers, message, LIMIT);
    Ok(sent.await?.status)
}

#[tokio::test(start_paused = true)]
async fn an_answer_before_the_end_of_the_request_is_read() {
    let (mut connection, mut far) = connected().await;
    let begun = tokio::time::Instant::now();
    let (status, ()) = tokio::join!(post_large(&mut connection), async {
        far.read_u8().await.unwrap();
        let answer = b"HTTP/1.1 412 Precondition Failed\r\nContent-Length: 2\r\n\r\nno";
        far.write_all(answer).await.unwrap();
    });
    assert_eq!(status.unwrap(), StatusCode::PRECONDITION_FAILED);
    assert_eq!(connection.collect(LIMIT, 1024).await.unwrap(), "no");
    assert_eq!(begun.elapsed(), Duration::ZERO);
    assert!(!connection.probe().await, "half a request is left");
}

#[tokio::test(start_paused = true)]
async fn the_time_for_the_answer_begins_after_the_last_byte_of_the_request() {
    let (mut connection, mut far) = connected().await;
    let slow_reader = async {
        let mut piece = vec![0; 64 << 10];
        for _ in 0..16 {
            tokio::time::sleep(LIMIT / 2).await;
            far.read_exact(&mut piece).await.unwrap();
        }
        tokio::time::Instant::now()
    };
    let (status, taken) = tokio::join!(post_large(&mut connection), slow_reader);
    assert!(
        matches!(status, Err(ClientError::Deadline { .. })),
        "{status:?}"
    );
    assert_eq!(taken.elapsed(), LIMIT);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_not_read_fails_after_the_write_timeout() {
    let (mut connection, _far) = connected().await;
    let error = post_large(&mut connection).await.unwrap_err();
    let is_late = matches!(&error, ClientError::Broken { source, .. } if source.kind() == std::io::ErrorKind::TimedOut);
    assert!(is_late, "{error:?}");
}

/// Collects the far end of each connection that is opened.
struct Collecting(Arc<parking_lot::Mutex<Vec<DuplexStream>>>);

impl Connector for Collecting {
    fn connect<'a>(&'a self, _: &'a PeerUrl, _: Duration) -> BoxFuture<'a, std::io::Result<BoxIo>> {
        let (near, far) = tokio::io::duplex(64 << 10);
        self.0.lock().push(far);
        Box::pin(async move { Ok(Box::new(near) as BoxIo) })
    }
}

#[tokio::test]
async fn a_client_that_keeps_connections_opens_another_only_if_it_must() {
    let opened = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let connector = Arc::new(Collecting(opened.clone()));
    let client = Client::over(connector, LIMIT).keeping(1);
    let ask = async |url: &str| {
        let request = Request::post(url).body(Bytes::from_static(b"message"));
        let answered = client.send(request.unwrap(), LIMIT, 1024).await;
        answered.unwrap().status()
    };
    let serve_last = async || {
        let mut far = loop {
            if let Some(far) = opened.lock().pop() {
                break far;
            }
            tokio::task::yield_now().await;
        };
        serve(&mut far, Some(b"HTTP/1.1 204 No Content\r\n\r\n")).await;
        far
    };
    let (_, far) = tokio::join!(ask("http://a:1/x"), serve_last());
    opened.lock().push(far);
    let (_, far) = tokio::join!(ask("http://a:1/y"), serve_last());
    assert!(opened.lock().is_empty(), "the second request opened none");
    // The server closes the kept connection.
    drop(far);
    let (status, _) = tokio::join!(ask("http://a:1/z"), serve_last());
    assert_eq!(status, StatusCode::NO_CONTENT);
}

//! An HTTP/1.1 connection to another member, with deadlines and limits around hyper's client.

use std::{
    error::Error,
    future::poll_fn,
    io::{
        self,
        ErrorKind::{InvalidData, InvalidInput, UnexpectedEof},
    },
    iter,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Method, Request, header, response::Parts};
use http_body::Body;
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper::{
    body::Incoming,
    client::conn::http1::{Builder, Connection, SendRequest},
};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout};
use transport_core::http1::{HEAD_BYTES_MAX, HttpError};

use super::{PeerUrl, write_deadline::WriteDeadline};
use crate::error::{ClientError, ClosedAfterHandshake};

/// Maximum size in bytes of the response to a stream, message or snapshot request. A larger response fails the request.
/// Error messages are typically a few dozen bytes.
pub(crate) const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// How long a server may take to reject a client certificate. The server may first need to look up the certificate's
/// names in DNS.
const MAX_CERT_REJECTION_DELAY: Duration = Duration::from_secs(5);

type RequestBody = UnsyncBoxBody<Bytes, !>;

/// The client side of a connection, which carries one request at a time.
///
/// There is no background task: the caller drives the connection while awaiting it. Dropping it closes the socket.
///
/// Invariant: a request is never sent twice.
pub(crate) struct HttpConnection {
    url: Arc<PeerUrl>,
    /// Added to every request that does not set them itself.
    default_headers: Arc<HeaderMap>,
    opened_at: Instant,
    sender: SendRequest<RequestBody>,
    /// Drives the socket I/O. `None` once the connection has closed.
    driver: Option<Box<Connection<TokioIo<WriteDeadline>, RequestBody>>>,
    is_write_blocked: Arc<AtomicBool>,
    /// The body of the last response.
    body: Option<Incoming>,
}

impl HttpConnection {
    pub(crate) async fn new(
        url: Arc<PeerUrl>,
        io: WriteDeadline,
        read_bytes: usize,
        default_headers: Arc<HeaderMap>,
    ) -> Result<Self, ClientError> {
        let is_write_blocked = io.blocked_flag();
        let handshake = Builder::new()
            // Match the header case that Go uses.
            .title_case_headers(true)
            // Otherwise hyper may copy each body.
            .writev(true)
            .max_header_size(HEAD_BYTES_MAX)
            .max_buf_size(read_bytes)
            .handshake(TokioIo::new(io));
        let (sender, driver) = handshake
            .await
            .map_err(|error| classify_error(&url, error, false))?;
        Ok(HttpConnection {
            url,
            default_headers,
            opened_at: Instant::now(),
            sender,
            driver: Some(Box::new(driver)),
            is_write_blocked,
            body: None,
        })
    }

    /// Returns the URL that this connection was opened to.
    pub(crate) fn url(&self) -> &Arc<PeerUrl> {
        &self.url
    }

    /// Polls the connection once and returns whether it is reusable: it is open, and the last response is complete.
    pub(crate) async fn probe(&mut self) -> bool {
        poll_fn(|cx| {
            self.drive(cx);
            Poll::Ready(self.sender.is_ready())
        })
        .await
    }

    /// Takes the cached connection if it is connected to `url` and reusable.
    pub(crate) async fn reuse(cached: &mut Option<Self>, url: &PeerUrl) -> Option<Self> {
        let mut connection = cached.take()?;
        (*connection.url == *url && connection.probe().await).then_some(connection)
    }

    /// Like [`send_body`](Self::send_body), for a fully buffered body.
    pub(crate) async fn send(
        &mut self,
        method: &Method,
        path: &str,
        mut headers: HeaderMap,
        body: Bytes,
        time_limit: Duration,
    ) -> Result<Parts, ClientError> {
        if *method != Method::GET || !body.is_empty() {
            headers.insert(header::CONTENT_LENGTH, body.len().into());
        }
        (self.send_body(method, path, headers, Full::new(body), time_limit)).await
    }

    /// Sends a request and reads the response head, which may arrive before the request has been fully sent.
    ///
    /// Fails if a write stalls for the write timeout, or if the head does not arrive within `time_limit` of the last
    /// byte of the request.
    pub(crate) async fn send_body(
        &mut self,
        method: &Method,
        path: &str,
        mut headers: HeaderMap,
        body: impl Body<Data = Bytes, Error = !> + Send + 'static,
        time_limit: Duration,
    ) -> Result<Parts, ClientError> {
        // hyper drops the body once it has consumed it, which we detect through this `Arc`'s reference count.
        let body_token = Arc::new(());
        let token_in_body = Arc::clone(&body_token);
        let body = body.map_err(move |never| {
            let _token = &token_in_body;
            never
        });
        let request = Request::builder().method(method).uri(path);
        let request = request.header(header::HOST, self.url.authority());
        let mut request = (request.body(body.boxed_unsync())).map_err(|source| {
            let url = self.url.to_string();
            ClientError::Request { url, source }
        })?;
        for (name, value) in self.default_headers.iter() {
            headers.entry(name).or_insert_with(|| value.clone());
        }
        headers.remove(header::HOST);
        request.headers_mut().extend(headers);
        let mut response = pin!(self.sender.send_request(request));
        let mut timer = pin!(None);
        let exchange = poll_fn(|cx| {
            self.drive(cx);
            if let Poll::Ready(response) = response.as_mut().poll(cx) {
                return Poll::Ready(response.map_err(|error| self.no_response_error(error)));
            }
            let is_sent =
                Arc::strong_count(&body_token) == 1 && !self.is_write_blocked.load(Relaxed);
            if is_sent && timer.is_none() {
                timer.set(Some(sleep(time_limit)));
            }
            let timed_out =
                (timer.as_mut().as_pin_mut()).map_or(Poll::Pending, |timer| timer.poll(cx));
            timed_out.map(|()| Err(deadline_error(&self.url, "answer", time_limit)))
        });
        let (head, body) = exchange.await?.into_parts();
        self.body = Some(body);
        Ok(head)
    }

    /// Converts hyper's error for a request that received no response into a `ClientError`.
    fn no_response_error(&self, error: hyper::Error) -> ClientError {
        let error = classify_error(&self.url, error, false);
        let is_new = self.body.is_none() && self.opened_at.elapsed() < MAX_CERT_REJECTION_DELAY;
        let may_be_rejected = is_connection_closed(&error) && is_new && self.url.is_https();
        match error {
            ClientError::Broken { url, source } if may_be_rejected => {
                let source = io::Error::new(source.kind(), ClosedAfterHandshake(source));
                ClientError::Broken { url, source }
            }
            other => other,
        }
    }

    /// Reads the full response body. Fails if it exceeds `limit` bytes.
    pub(crate) async fn collect(
        &mut self,
        time_limit: Duration,
        limit: usize,
    ) -> Result<Bytes, ClientError> {
        let read_body = async {
            let mut body = BytesMut::new();
            while let Some(chunk) = poll_fn(|cx| self.poll_chunk(cx)).await {
                let chunk = chunk?;
                if chunk.len() > limit - body.len() {
                    let url = self.url.to_string();
                    return Err(ClientError::TooLong { url, limit });
                }
                body.extend_from_slice(&chunk);
            }
            Ok(body.freeze())
        };
        let result = timeout(time_limit, read_body).await;
        result.unwrap_or_else(|_| Err(deadline_error(&self.url, "end of the response", time_limit)))
    }

    /// Returns the next chunk of the body, or `None` at its end.
    pub(crate) fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, ClientError>>> {
        // hyper's connection driver and the response body wake each other for every chunk. Both run on this task, so
        // those wake-ups would reschedule it needlessly. Poll with a no-op waker first, and register the task's waker
        // only if no chunk is ready.
        let noop_cx = &mut Context::from_waker(Waker::noop());
        self.drive(noop_cx);
        let mut frame = self.poll_body(noop_cx);
        if frame.is_pending() {
            self.drive(cx);
            frame = self.poll_body(noop_cx);
        }
        frame
    }

    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, ClientError>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        Poll::Ready(match ready!(Pin::new(body).poll_frame(cx)) {
            // Trailers end the body.
            Some(Ok(frame)) => frame.into_data().ok().map(Ok),
            Some(Err(error)) => Some(Err(classify_error(&self.url, error, true))),
            None => None,
        })
    }

    /// Drives hyper's connection I/O. Errors surface through the response or its body.
    fn drive(&mut self, cx: &mut Context<'_>) {
        (self.driver).take_if(|driver| driver.poll_without_shutdown(cx).is_ready());
    }
}

/// Whether the other side has closed the connection.
pub(crate) fn is_connection_closed(error: &ClientError) -> bool {
    match error {
        ClientError::Broken { source, .. } => source.kind() != io::ErrorKind::TimedOut,
        ClientError::Protocol { source, .. } => matches!(source, HttpError::Truncated),
        ClientError::Http { source, .. } => source.is_canceled() || source.is_closed(),
        _ => false,
    }
}

/// Classifies a hyper error by its cause.
fn classify_error(url: &PeerUrl, error: hyper::Error, is_in_body: bool) -> ClientError {
    let url = url.to_string();
    let causes = iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    for cause in causes {
        let malformed = || HttpError::Malformed(cause.to_string());
        let io_kind = cause.downcast_ref().map(io::Error::kind);
        let source = match (io_kind, cause.downcast_ref::<hyper::Error>()) {
            // hyper reports a malformed body as an I/O error.
            (Some(UnexpectedEof), _) if is_in_body => HttpError::Truncated,
            (Some(InvalidInput | InvalidData), _) if is_in_body => malformed(),
            (Some(kind), _) => {
                let source = io::Error::new(kind, cause.to_string());
                return ClientError::Broken { url, source };
            }
            (_, Some(cause)) if cause.is_incomplete_message() => HttpError::Truncated,
            (_, Some(cause)) if cause.is_parse_too_large() => HttpError::HeadTooLong,
            (_, Some(cause)) if cause.is_parse() => malformed(),
            _ => continue,
        };
        return ClientError::Protocol { url, source };
    }
    ClientError::Http { url, source: error }
}

/// Builds a timeout error.
pub(crate) fn deadline_error(
    url: &PeerUrl,
    step: &'static str,
    time_limit: Duration,
) -> ClientError {
    let url = url.to_string();
    ClientError::Deadline {
        url,
        what: step,
        after: time_limit,
    }
}

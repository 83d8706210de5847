//! The HTTP endpoint for controlling failpoints. It runs on a dedicated thread, so it keeps responding even when
//! failpoints block every other thread.

use std::{
    io,
    net::TcpListener,
    sync::OnceLock,
    thread::{Builder, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use node_go::http::{TEXT, build_response, error};
use tokio::{
    net::TcpStream,
    runtime,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Failpoints;

/// Maximum size of a request body, in bytes.
const MAX_BODY: usize = 64 << 10;
const MAX_CONNECTIONS: usize = 64;
/// Timeout for a connection, which carries a single request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying after an accept error.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// A handle to the running listener. Dropping it stops the listener.
pub struct Listener {
    stop: Option<DropGuard>,
    thread: Option<JoinHandle<()>>,
}

impl Listener {
    /// Starts listening on an address such as `127.0.0.1:22381`.
    pub(super) fn start(address: &str, failpoints: &'static Failpoints) -> io::Result<Listener> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let stop = CancellationToken::new();
        let thread_stop_token = stop.clone();
        let thread = Builder::new().name("failpoints".into()).spawn(move || {
            runtime.block_on(thread_stop_token.run_until_cancelled(accept(listener, failpoints)));
        })?;
        Ok(Listener {
            stop: Some(stop.drop_guard()),
            thread: Some(thread),
        })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic has already been logged.
            let _ = thread.join();
        }
    }
}

async fn accept(listener: TcpListener, failpoints: &'static Failpoints) -> io::Result<!> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(timeout(CONNECTION_TIMEOUT, serve(stream, failpoints)));
                }
                Err(_) => sleep(ACCEPT_DELAY).await,
            },
        }
    }
}

/// Serves one request. If a failpoint's `panic` action triggers meanwhile, it waits until the response has been sent.
async fn serve(stream: TcpStream, failpoints: &'static Failpoints) {
    let response_guard = OnceLock::new();
    let service = service_fn(|request: Request<Incoming>| {
        response_guard.get_or_init(|| ResponseGuard::new(failpoints));
        respond(request, failpoints)
    });
    let mut server = http1::Builder::new();
    let connection = server
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // The client may have disconnected.
    let _ = connection.await;
}

async fn respond(
    request: Request<Incoming>,
    failpoints: &Failpoints,
) -> Result<Response<Full<Bytes>>, !> {
    let (head, body) = request.into_parts();
    let Ok(body) = Limited::new(body, MAX_BODY).collect().await else {
        return Ok(error(
            StatusCode::BAD_REQUEST,
            "the request body cannot be read",
        ));
    };
    let body = body.to_bytes();
    let (status, text) = failpoints.handle_request(
        &head.method,
        head.uri.path(),
        &String::from_utf8_lossy(&body),
    );
    Ok(build_response(status, TEXT, text))
}

/// A guard that counts an HTTP response as in flight.
struct ResponseGuard(&'static Failpoints);

impl ResponseGuard {
    fn new(failpoints: &'static Failpoints) -> ResponseGuard {
        *failpoints.in_flight_responses.lock() += 1;
        ResponseGuard(failpoints)
    }
}

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        *self.0.in_flight_responses.lock() -= 1;
        self.0.response_sent.notify_all();
    }
}

//! The server side of an HTTP/2 connection, built directly on the `h2` crate.
//!
//! RPCs run inside their connection's task. If each had its own task, every response would wake the connection and be
//! written with a separate system call. Instead, all ready RPCs run first, and the connection then writes their
//! responses together.
//!
//! Invariant: a slow RPC does not block the others. Streaming responses get their own tasks. So do new RPCs on a
//! connection that already has many RPCs open, which lets a busy connection use all cores.

use std::{
    future::Future,
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures_util::{
    FutureExt, StreamExt, future::CatchUnwind, stream::FuturesUnordered, task::AtomicWaker,
};
use h2::{
    RecvStream,
    server::{self, Handshake, SendResponse},
};
use http::Request;
use node_admission::in_flight::{Account, Kind, Permit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::TaskTracker;

use super::{
    coalescing::{CoalescingIo, Output, coalesce},
    framing::GrpcStreams,
    keepalive::Keepalive,
    outgoing::Chunk,
    windows::Windows,
};

/// Maximum number of RPCs that run inside a connection's task. Further ones are spawned as separate tasks.
const MAX_INLINE_RPCS: usize = 64;

/// An HTTP/2 connection and the RPCs that run inside its task.
pub(super) struct Http2<T, S, C> {
    state: State<CoalescingIo<T>>,
    output: Output<T>,
    streams: GrpcStreams,
    /// The permit for the memory that `output` holds while the socket is full.
    unsent_permit: Permit,
    windows: Windows,
    keepalive: Option<Keepalive>,
    is_closing: bool,
    start_rpc: S,
    /// The RPCs that run inside this task. Panics are caught so that one RPC's panic does not affect the others.
    rpcs: FuturesUnordered<CatchUnwind<AssertUnwindSafe<C>>>,
    tasks: TaskTracker,
    wakeup: Arc<ConnectionWaker>,
    /// The `Waker` for `wakeup`, which is passed to h2 when the connection is polled.
    waker: Waker,
}

enum State<T> {
    Handshaking(Handshake<T, Chunk>),
    Open(server::Connection<T, Chunk>),
}

/// The result of polling the connection until it would block.
enum Progress {
    Started,
    Idle,
    Closed(Result<(), h2::Error>),
}

impl<T, S, C> Http2<T, S, C>
where
    T: AsyncRead + AsyncWrite + Unpin,
    S: Fn(Request<RecvStream>, SendResponse<Chunk>, &GrpcStreams) -> C,
    C: Future<Output = ()> + Send + 'static,
{
    /// Serves HTTP/2 on `io`. `start_rpc` creates the future for each RPC, and some of these futures are spawned on
    /// `tasks`.
    pub(super) fn new(
        io: T,
        (options, windows): (server::Builder, Windows),
        keepalive: Option<Keepalive>,
        tasks: TaskTracker,
        account: &Account,
        start_rpc: S,
    ) -> Self {
        let streams = GrpcStreams::default();
        let (io, output) = coalesce(io, streams.clone());
        let wakeup = Arc::new(ConnectionWaker::default());
        Http2 {
            state: State::Handshaking(options.handshake(io)),
            output,
            streams,
            unsent_permit: account.charge(Kind::Response, 0),
            windows,
            keepalive,
            is_closing: false,
            start_rpc,
            rpcs: FuturesUnordered::new(),
            tasks,
            waker: Arc::clone(&wakeup).into(),
            wakeup,
        }
    }

    /// Stops accepting new RPCs. The connection closes once the open ones have finished.
    pub(super) fn graceful_shutdown(&mut self) {
        self.is_closing = true;
        if let State::Open(connection) = &mut self.state {
            connection.graceful_shutdown();
        }
    }

    fn poll_rpcs(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(_)) = self.rpcs.poll_next_unpin(cx) {}
    }

    /// Reads requests, creates their futures, and writes responses.
    fn poll_connection(&mut self) -> Progress {
        let mut cx = Context::from_waker(&self.waker);
        let mut progress = Progress::Idle;
        loop {
            let connection = match &mut self.state {
                State::Handshaking(handshake) => match Pin::new(handshake).poll(&mut cx) {
                    Poll::Pending => return Progress::Idle,
                    Poll::Ready(Err(error)) => return Progress::Closed(Err(error)),
                    Poll::Ready(Ok(mut connection)) => {
                        if let Some(keepalive) = &mut self.keepalive {
                            keepalive.start(connection.ping_pong());
                        }
                        if self.is_closing {
                            connection.graceful_shutdown();
                        }
                        self.state = State::Open(connection);
                        continue;
                    }
                },
                State::Open(connection) => connection,
            };
            (self.windows).adjust(connection, self.unsent_permit.account(), &mut cx);
            match connection.poll_accept(&mut cx) {
                Poll::Pending => return progress,
                Poll::Ready(None) => return Progress::Closed(Ok(())),
                Poll::Ready(Some(Err(error))) => return Progress::Closed(Err(error)),
                Poll::Ready(Some(Ok((request, reply)))) => {
                    let rpc = (self.start_rpc)(request, reply, &self.streams);
                    let rpc = AssertUnwindSafe(rpc).catch_unwind();
                    if self.rpcs.len() < MAX_INLINE_RPCS {
                        self.rpcs.push(rpc);
                        progress = Progress::Started;
                    } else {
                        self.tasks.spawn(rpc);
                    }
                }
            }
        }
    }
}

impl<T, S, C> Future for Http2<T, S, C>
where
    T: AsyncRead + AsyncWrite + Unpin,
    S: Fn(Request<RecvStream>, SendResponse<Chunk>, &GrpcStreams) -> C + Unpin,
    C: Future<Output = ()> + Send + 'static,
{
    type Output = Result<(), h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        this.wakeup.before_poll();
        (this.output).before_poll(this.unsent_permit.account().is_under_pressure());
        this.poll_rpcs(cx);
        let close_result = loop {
            match this.poll_connection() {
                Progress::Started => this.poll_rpcs(cx),
                Progress::Idle => break None,
                Progress::Closed(outcome) => break Some(outcome),
            }
            if !this.wakeup.take_wakeup() {
                break None;
            }
        };
        this.unsent_permit.resize(this.output.after_poll(cx));
        if let Some(outcome) = close_result {
            return Poll::Ready(outcome);
        }
        if let Some(keepalive) = &mut this.keepalive
            && keepalive
                .poll_timeout(this.output.last_read(), cx)
                .is_ready()
        {
            // Close without sending GOAWAY, because the socket may be full.
            return Poll::Ready(Ok(()));
        }
        this.wakeup.after_poll(cx);
        Poll::Pending
    }
}

/// Wakes the connection's task when the connection has work to do. If the task is already running, the waker only sets
/// a flag, which avoids a redundant poll after every response.
#[derive(Default)]
struct ConnectionWaker {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl ConnectionWaker {
    fn before_poll(&self) {
        self.task.take();
        // Clear the flag, because the connection is about to be polled anyway.
        self.take_wakeup();
    }

    fn take_wakeup(&self) -> bool {
        self.is_woken.swap(false, Ordering::SeqCst)
    }

    fn after_poll(&self, cx: &Context<'_>) {
        self.task.register(cx.waker());
        if self.is_woken.load(Ordering::SeqCst) {
            cx.waker().wake_by_ref();
        }
    }
}

impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, sync::atomic::AtomicUsize, time::Duration};

    use bytes::Bytes;
    use h2::client::{self, ResponseFuture, SendRequest};
    use http::Response;
    use kvstore::pb::method_table::Traffic;
    use node_admission::in_flight::InFlight;
    use tokio::{
        io::{BufWriter, DuplexStream, duplex},
        time::timeout,
    };

    use super::*;
    use crate::client_port::{
        request_state::RequestState,
        respond::{Respond, serve_request},
    };
    use node_grpc::{body_buffer::IncomingBody, response::ResponseBody};

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Increments a counter when it is dropped.
    struct DropCounter(Arc<AtomicUsize>);

    impl Drop for DropCounter {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// An RPC whose path selects its behavior.
    struct ScriptedRpc {
        path: String,
        _drop_counter: DropCounter,
    }

    impl Respond for ScriptedRpc {
        async fn respond(&mut self) -> Response<ResponseBody> {
            match &*self.path {
                "/wait" => pending().await,
                "/panic" => panic!("on purpose"),
                "/long" => Response::new(ResponseBody::Message(vec![7; 300_000].into())),
                _ => Response::new(ResponseBody::Message("short".into())),
            }
        }

        fn reject(&self) -> Response<ResponseBody> {
            Response::default()
        }
    }

    fn options() -> (server::Builder, Windows) {
        let mut options = server::Builder::new();
        let windows = Windows::new(
            &mut options,
            1 << 20,
            super::super::windows::wide_window_permits(0),
        );
        (options, windows)
    }

    /// Starts a server connection on `io` and connects a client to it.
    async fn connect(
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        client_io: DuplexStream,
        keepalive: Option<Keepalive>,
        drop_count: Arc<AtomicUsize>,
    ) -> (SendRequest<Bytes>, TaskTracker) {
        let tasks = TaskTracker::new();
        let rpc_tasks = tasks.clone();
        let account = InFlight::default().local_account();
        let rpc_account = account.clone();
        let permit = transport_http::ConnectionLimit::new("test", 1)
            .admit()
            .await;
        let start = move |request: Request<RecvStream>, reply, streams: &GrpcStreams| {
            let open_request = permit.start_request();
            let request = request.map(|body| IncomingBody::new(body, &rpc_account));
            let request_state = RequestState::new(&request, Traffic::Normal, &rpc_account);
            let tasks = rpc_tasks.clone();
            let streams = streams.clone();
            let mut rpc = ScriptedRpc {
                path: request.uri().path().into(),
                _drop_counter: DropCounter(Arc::clone(&drop_count)),
            };
            async move {
                serve_request(
                    request_state,
                    open_request,
                    &mut rpc,
                    reply,
                    &streams,
                    &tasks,
                )
                .await
                .unwrap()
            }
        };
        tasks.spawn(Http2::new(
            io,
            options(),
            keepalive,
            tasks.clone(),
            &account,
            start,
        ));
        let (requests, connection) = client::handshake(client_io).await.unwrap();
        tokio::spawn(connection);
        (requests, tasks)
    }

    fn send_request(requests: &mut SendRequest<Bytes>, path: &str) -> ResponseFuture {
        let request = Request::get(format!("http://server{path}")).body(());
        requests.send_request(request.unwrap(), true).unwrap().0
    }

    async fn response_len(response: ResponseFuture) -> Result<usize, h2::Error> {
        let read_body = async {
            let mut body = response.await?.into_body();
            let mut length = 0;
            while let Some(data) = body.data().await {
                length += data.as_ref().map_or(0, Bytes::len);
                body.flow_control().release_capacity(data?.len())?;
            }
            assert_eq!(body.trailers().await?.unwrap()["grpc-status"], "0");
            Ok(length)
        };
        timeout(TIMEOUT, read_body)
            .await
            .expect("no response comes")
    }

    #[tokio::test]
    async fn a_response_is_complete_if_the_socket_buffers_data() {
        let (server_io, client_io) = duplex(1000);
        let (mut requests, _) =
            connect(BufWriter::new(server_io), client_io, None, Arc::default()).await;
        let response = send_request(&mut requests, "/long");
        assert_eq!(response_len(response).await.unwrap(), 300_000);
    }

    #[tokio::test]
    async fn rpcs_that_wait_or_panic_do_not_block_others() {
        let (server_io, client_io) = duplex(1000);
        let (mut requests, _) = connect(server_io, client_io, None, Arc::default()).await;
        let mut waiting_rpcs = Vec::new();
        // The last RPCs exceed the inline limit, so they run in their own tasks.
        for _ in 0..MAX_INLINE_RPCS + 2 {
            let panicking_rpc = send_request(&mut requests, "/panic");
            assert!(response_len(panicking_rpc).await.is_err());
            assert_eq!(
                response_len(send_request(&mut requests, "/"))
                    .await
                    .unwrap(),
                5
            );
            waiting_rpcs.push(send_request(&mut requests, "/wait"));
        }
    }

    #[tokio::test]
    async fn the_future_of_a_canceled_rpc_is_dropped() {
        let (server_io, client_io) = duplex(1000);
        let drop_count = Arc::new(AtomicUsize::new(0));
        let (mut requests, _) = connect(server_io, client_io, None, Arc::clone(&drop_count)).await;
        let waiting_rpc = send_request(&mut requests, "/wait");
        assert_eq!(
            response_len(send_request(&mut requests, "/"))
                .await
                .unwrap(),
            5
        );
        assert_eq!(drop_count.load(Ordering::SeqCst), 1);
        drop(waiting_rpc);
        assert_eq!(
            response_len(send_request(&mut requests, "/"))
                .await
                .unwrap(),
            5
        );
        assert_eq!(drop_count.load(Ordering::SeqCst), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_client_is_disconnected_unless_it_acknowledges_pings() {
        const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(5));
        let (server_io, client_io) = duplex(1000);
        let keepalive = Some(Keepalive::new(KEEPALIVE));
        let (mut requests, _) = connect(server_io, client_io, keepalive, Arc::default()).await;
        // The h2 client acknowledges pings automatically.
        tokio::time::sleep(10 * KEEPALIVE.0).await;
        assert_eq!(
            response_len(send_request(&mut requests, "/"))
                .await
                .unwrap(),
            5
        );

        let (server_io, client_io) = duplex(1000);
        let server_connection = Http2::new(
            server_io,
            options(),
            Some(Keepalive::new(KEEPALIVE)),
            TaskTracker::new(),
            &InFlight::default().local_account(),
            |_, _, _: &GrpcStreams| async {},
        );
        // This client sends only the preface and an empty SETTINGS frame.
        let mut client_io = client_io;
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        tokio::io::AsyncWriteExt::write_all(&mut client_io, preface)
            .await
            .unwrap();
        let close_result = timeout(KEEPALIVE.0 + 2 * KEEPALIVE.1, server_connection).await;
        close_result.expect("the connection stays").unwrap();
    }
}

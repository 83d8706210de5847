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
use node_admission::in_flight::{Account, Kind, Share};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::TaskTracker;

use super::{
    coalescing::{CoalescingIo, Output, coalesce},
    framing::GrpcStreams,
    keepalive::Keepalive,
    outgoing::Piece,
    windows::Windows,
};

/// Maximum number of RPCs that run inside a connection's task. Further ones are spawned as separate tasks.
const CALLS_MAX: usize = 64;

/// An HTTP/2 connection and the RPCs that run inside its task.
pub(super) struct Http2<T, S, C> {
    state: State<CoalescingIo<T>>,
    output: Output<T>,
    streams: GrpcStreams,
    /// The permit for the memory that `output` holds while the socket is full.
    unsent: Share,
    windows: Windows,
    keepalive: Option<Keepalive>,
    is_closing: bool,
    start: S,
    /// The RPCs that run inside this task. Panics are caught so that one RPC's panic does not affect the others.
    calls: FuturesUnordered<CatchUnwind<AssertUnwindSafe<C>>>,
    tasks: TaskTracker,
    wakeup: Arc<ConnectionWaker>,
    /// The `Waker` for `wakeup`, which is passed to h2 when the connection is polled.
    waker: Waker,
}

enum State<T> {
    Opening(Handshake<T, Piece>),
    Open(server::Connection<T, Piece>),
}

/// The result of polling the connection until it would block.
enum Progress {
    Started,
    Nothing,
    Ended(Result<(), h2::Error>),
}

impl<T, S, C> Http2<T, S, C>
where
    T: AsyncRead + AsyncWrite + Unpin,
    S: Fn(Request<RecvStream>, SendResponse<Piece>, &GrpcStreams) -> C,
    C: Future<Output = ()> + Send + 'static,
{
    /// Serves HTTP/2 on `io`. `start` creates the future for each RPC, and some of these futures are spawned on
    /// `tasks`.
    pub(super) fn new(
        io: T,
        (options, windows): (server::Builder, Windows),
        keepalive: Option<Keepalive>,
        tasks: TaskTracker,
        account: &Account,
        start: S,
    ) -> Self {
        let streams = GrpcStreams::default();
        let (io, output) = coalesce(io, streams.clone());
        let wakeup = Arc::new(ConnectionWaker::default());
        Http2 {
            state: State::Opening(options.handshake(io)),
            output,
            streams,
            unsent: account.charge(Kind::Answer, 0),
            windows,
            keepalive,
            is_closing: false,
            start,
            calls: FuturesUnordered::new(),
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

    fn run_calls(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(_)) = self.calls.poll_next_unpin(cx) {}
    }

    /// Reads requests, creates their futures, and writes responses.
    fn run_connection(&mut self) -> Progress {
        let mut wakeup = Context::from_waker(&self.waker);
        let mut progress = Progress::Nothing;
        loop {
            let connection = match &mut self.state {
                State::Opening(handshake) => match Pin::new(handshake).poll(&mut wakeup) {
                    Poll::Pending => return Progress::Nothing,
                    Poll::Ready(Err(error)) => return Progress::Ended(Err(error)),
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
            (self.windows).adjust(connection, self.unsent.account(), &mut wakeup);
            match connection.poll_accept(&mut wakeup) {
                Poll::Pending => return progress,
                Poll::Ready(None) => return Progress::Ended(Ok(())),
                Poll::Ready(Some(Err(error))) => return Progress::Ended(Err(error)),
                Poll::Ready(Some(Ok((request, reply)))) => {
                    let call = (self.start)(request, reply, &self.streams);
                    let call = AssertUnwindSafe(call).catch_unwind();
                    if self.calls.len() < CALLS_MAX {
                        self.calls.push(call);
                        progress = Progress::Started;
                    } else {
                        self.tasks.spawn(call);
                    }
                }
            }
        }
    }
}

impl<T, S, C> Future for Http2<T, S, C>
where
    T: AsyncRead + AsyncWrite + Unpin,
    S: Fn(Request<RecvStream>, SendResponse<Piece>, &GrpcStreams) -> C + Unpin,
    C: Future<Output = ()> + Send + 'static,
{
    type Output = Result<(), h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        this.wakeup.begin_turn();
        (this.output).begin_turn(this.unsent.account().is_under_pressure());
        this.run_calls(cx);
        let ended = loop {
            match this.run_connection() {
                Progress::Started => this.run_calls(cx),
                Progress::Nothing => break None,
                Progress::Ended(outcome) => break Some(outcome),
            }
            if !this.wakeup.take_wakeup() {
                break None;
            }
        };
        this.unsent.resize(this.output.end_turn(cx));
        if let Some(outcome) = ended {
            return Poll::Ready(outcome);
        }
        if let Some(keepalive) = &mut this.keepalive
            && keepalive.poll_gone(this.output.last_read(), cx).is_ready()
        {
            // Close without sending GOAWAY, because the socket may be full.
            return Poll::Ready(Ok(()));
        }
        this.wakeup.end_turn(cx);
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
    fn begin_turn(&self) {
        self.task.take();
        // Clear the flag, because the connection is about to be polled anyway.
        self.take_wakeup();
    }

    fn take_wakeup(&self) -> bool {
        self.is_woken.swap(false, Ordering::SeqCst)
    }

    fn end_turn(&self, cx: &Context<'_>) {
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
        answer::{Respond, answer},
        arrival::Arrival,
    };
    use node_grpc::{intake::Received, response::ResponseBody};

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Counts that it is dropped.
    struct Counted(Arc<AtomicUsize>);

    impl Drop for Counted {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// A call whose path selects how it behaves.
    struct Scripted {
        path: String,
        _counted: Counted,
    }

    impl Respond for Scripted {
        async fn respond(&mut self) -> Response<ResponseBody> {
            match &*self.path {
                "/wait" => pending().await,
                "/panic" => panic!("on purpose"),
                "/long" => Response::new(ResponseBody::Message(vec![7; 300_000].into())),
                _ => Response::new(ResponseBody::Message("short".into())),
            }
        }

        fn refuse(&self) -> Response<ResponseBody> {
            Response::default()
        }
    }

    fn options() -> (server::Builder, Windows) {
        let mut options = server::Builder::new();
        let windows = Windows::new(
            &mut options,
            1 << 20,
            super::super::windows::wide_permits(0),
        );
        (options, windows)
    }

    /// Serves a client.
    async fn client(
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        far: DuplexStream,
        keepalive: Option<Keepalive>,
        cancelled: Arc<AtomicUsize>,
    ) -> (SendRequest<Bytes>, TaskTracker) {
        let tasks = TaskTracker::new();
        let of_calls = tasks.clone();
        let account = InFlight::default().local_account();
        let counted_on = account.clone();
        let permit = transport_http::ConnectionLimit::new("test", 1)
            .admit()
            .await;
        let start = move |request: Request<RecvStream>, reply, streams: &GrpcStreams| {
            let open = permit.begin_request();
            let request = request.map(|body| Received::new(body, &counted_on));
            let arrival = Arrival::new(&request, Traffic::Plain, &counted_on);
            let tasks = of_calls.clone();
            let streams = streams.clone();
            let mut call = Scripted {
                path: request.uri().path().into(),
                _counted: Counted(Arc::clone(&cancelled)),
            };
            async move {
                answer(arrival, open, &mut call, reply, &streams, &tasks)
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
        let (requests, connection) = client::handshake(far).await.unwrap();
        tokio::spawn(connection);
        (requests, tasks)
    }

    fn call(requests: &mut SendRequest<Bytes>, path: &str) -> ResponseFuture {
        let request = Request::get(format!("http://server{path}")).body(());
        requests.send_request(request.unwrap(), true).unwrap().0
    }

    async fn length(response: ResponseFuture) -> Result<usize, h2::Error> {
        let reading = async {
            let mut body = response.await?.into_body();
            let mut length = 0;
            while let Some(data) = body.data().await {
                length += data.as_ref().map_or(0, Bytes::len);
                body.flow_control().release_capacity(data?.len())?;
            }
            assert_eq!(body.trailers().await?.unwrap()["grpc-status"], "0");
            Ok(length)
        };
        timeout(TIMEOUT, reading).await.expect("no response comes")
    }

    #[tokio::test]
    async fn a_response_is_complete_if_the_socket_buffers_data() {
        let (near, far) = duplex(1000);
        let (mut requests, _) = client(BufWriter::new(near), far, None, Arc::default()).await;
        let response = call(&mut requests, "/long");
        assert_eq!(length(response).await.unwrap(), 300_000);
    }

    #[tokio::test]
    async fn calls_that_wait_or_panic_do_not_hold_up_others() {
        let (near, far) = duplex(1000);
        let (mut requests, _) = client(near, far, None, Arc::default()).await;
        let mut waiting = Vec::new();
        // Some of them get tasks of their own.
        for _ in 0..CALLS_MAX + 2 {
            let panicked = call(&mut requests, "/panic");
            assert!(length(panicked).await.is_err());
            assert_eq!(length(call(&mut requests, "/")).await.unwrap(), 5);
            waiting.push(call(&mut requests, "/wait"));
        }
    }

    #[tokio::test]
    async fn the_future_of_a_cancelled_call_is_dropped() {
        let (near, far) = duplex(1000);
        let dropped = Arc::new(AtomicUsize::new(0));
        let (mut requests, _) = client(near, far, None, Arc::clone(&dropped)).await;
        let waiting = call(&mut requests, "/wait");
        assert_eq!(length(call(&mut requests, "/")).await.unwrap(), 5);
        assert_eq!(dropped.load(Ordering::SeqCst), 1);
        drop(waiting);
        assert_eq!(length(call(&mut requests, "/")).await.unwrap(), 5);
        assert_eq!(dropped.load(Ordering::SeqCst), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_client_is_disconnected_unless_it_answers() {
        const TIMES: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(5));
        let (near, far) = duplex(1000);
        let keepalive = Some(Keepalive::new(TIMES));
        let (mut requests, _) = client(near, far, keepalive, Arc::default()).await;
        // The client's side answers pings.
        tokio::time::sleep(10 * TIMES.0).await;
        assert_eq!(length(call(&mut requests, "/")).await.unwrap(), 5);

        let (near, far) = duplex(1000);
        let silent = Http2::new(
            near,
            options(),
            Some(Keepalive::new(TIMES)),
            TaskTracker::new(),
            &InFlight::default().local_account(),
            |_, _, _: &GrpcStreams| async {},
        );
        // Only the preface and empty settings.
        let mut far = far;
        let opening = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        tokio::io::AsyncWriteExt::write_all(&mut far, opening)
            .await
            .unwrap();
        let ended = timeout(TIMES.0 + 2 * TIMES.1, silent).await;
        ended.expect("the connection stays").unwrap();
    }
}

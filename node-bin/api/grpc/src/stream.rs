//! The request and response streams of a streaming RPC.
//!
//! The handler runs inside the response body: polling the body drives the handler, and dropping the body cancels it.
//! Responses are encoded directly into the send buffer.

mod send_buffer;

use std::{
    marker::PhantomData,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::TryStreamExt;
use node_admission::in_flight::{Account, Kind};
use prost::Message;

pub use self::send_buffer::Encode;
use self::send_buffer::{AppendOutcome, SendBuffer};
use super::{
    chunked::ChunkedResponse,
    error::Result,
    frames::{self, RequestMessages},
    metrics::MethodMetrics,
    record::Record,
};

/// The incoming requests of a streaming RPC.
pub struct Requests<Q> {
    messages: RequestMessages,
    method: Arc<MethodMetrics>,
    message: PhantomData<fn() -> Q>,
}

impl<Q: Message + Default> Requests<Q> {
    pub(super) fn new(messages: RequestMessages, method: Arc<MethodMetrics>) -> Requests<Q> {
        Requests {
            messages,
            method,
            message: PhantomData,
        }
    }

    /// Returns the next request, or `None` after the client's last one. This method is cancel-safe.
    ///
    /// # Errors
    /// Fails if the client canceled the stream or sent a malformed request. The handler should return this error.
    pub async fn next(&mut self) -> Result<Option<Q>> {
        let Some(message) = self.messages.next().await? else {
            return Ok(None);
        };
        self.decode(message).map(Some)
    }

    /// Returns the request of an RPC that takes only one.
    pub(super) async fn single(&mut self) -> Result<Q> {
        // Take and drop the message source, to release its memory permit.
        let message = self.messages.take().only().await?;
        self.decode(message)
    }

    fn decode(&self, message: Bytes) -> Result<Q> {
        self.method.received(message.len());
        frames::decode(message)
    }
}

/// Sends the responses of a streaming RPC.
pub struct Responses<A> {
    send_buffer: Arc<SendBuffer>,
    message: PhantomData<fn(A)>,
}

impl<A: Message> Responses<A> {
    pub(super) fn method(&self) -> &MethodMetrics {
        &self.send_buffer.method
    }

    /// Returns a function that yields the size of the responses that were sent since its last call.
    pub(super) fn sent_bytes(&self) -> impl Fn() -> usize + use<A> {
        let send_buffer = Arc::clone(&self.send_buffer);
        move || send_buffer.sent_bytes.swap(0, Relaxed)
    }

    /// Sends a response, waiting if the client is slow to read.
    ///
    /// # Errors
    /// Returns `Canceled` if the RPC has ended. Only a task that outlives the RPC can see this error.
    pub async fn send(&self, response: &A) -> Result<()> {
        self.send_all(std::iter::once(response)).await
    }

    /// Like [`Self::send`], for several responses.
    ///
    /// # Errors
    /// Returns `Canceled` if the RPC has ended, or `TooManyRequests` if the queue for memory permits is not advancing.
    pub async fn send_all(&self, responses: impl Iterator<Item = impl Encode>) -> Result<()> {
        let mut responses = responses.peekable();
        let mut permit = None;
        loop {
            match self.send_buffer.append(&mut responses, permit.take())? {
                AppendOutcome::All => break,
                AppendOutcome::Partial => self.send_buffer.wait_until_empty().await,
                AppendOutcome::NeedsPermit(account, length) => {
                    permit = Some(account.acquire(Kind::Response, length).await?);
                }
            }
        }
        self.send_buffer.body_waker.wake();
        Ok(())
    }

    /// Sends responses that are already encoded and framed. To avoid copying them, it waits until the send buffer is
    /// empty.
    ///
    /// # Errors
    /// Returns `Canceled` if the RPC has ended.
    pub async fn send_encoded(&self, frames: BytesMut) -> Result<()> {
        let (count, bytes) = frames::measure(&frames);
        self.send_buffer.replace(frames, None).await?;
        self.send_buffer.record_sent(count, bytes);
        Ok(())
    }

    /// Sends one response of `length` bytes in chunks. `read` must append the requested number of bytes, and is called
    /// once the client has consumed the previous chunk. No other response may be sent in the meantime.
    pub(super) async fn send_chunked(
        &self,
        account: &Account,
        length: usize,
        mut read: impl FnMut(usize, &mut BytesMut),
    ) -> Result<()> {
        let mut remaining = length;
        while remaining > 0 {
            self.send_buffer.wait_until_empty().await;
            let bytes = if self.send_buffer.may_split(length) {
                remaining.min(account.chunk_bytes())
            } else {
                remaining
            };
            let permit = account.acquire(Kind::Response, bytes).await?;
            let mut chunk = BytesMut::with_capacity(frames::PREFIX_BYTES + bytes);
            if remaining == length {
                chunk.put_u8(0);
                chunk.put_u32(length as u32);
            }
            read(bytes, &mut chunk);
            remaining -= bytes;
            self.send_buffer.replace(chunk, Some(permit)).await?;
        }
        self.send_buffer.record_sent(1, length);
        Ok(())
    }

    /// Like [`Self::send_chunked`], for a response that is read from the store.
    pub(super) async fn send_from_store(
        &self,
        account: &Account,
        chunks: ChunkedResponse,
    ) -> Result<()> {
        let length = chunks.length();
        // The handler is not polled while the buffer is waiting for the client, so it must not ask for a permit then.
        self.send_buffer.wait_until_empty().await;
        if self.send_buffer.may_split(length) {
            let mut chunks = pin!(chunks.into_framed_stream());
            while let Some(chunk) = chunks.try_next().await? {
                self.send_buffer.replace(chunk.into(), None).await?;
                self.send_buffer.wait_until_empty().await;
            }
        } else {
            let permit = account.acquire(Kind::Retained, length).await?;
            let message = chunks.read_to_end().await?;
            self.send_buffer
                .replace(message.into(), Some(permit))
                .await?;
        }
        self.send_buffer.record_sent(1, length);
        Ok(())
    }
}

/// The handler future of a streaming RPC.
type HandlerFuture = Pin<Box<dyn Future<Output = Result<()>> + Send>>;

/// A running streaming RPC. Poll it to get its responses and its final status.
pub struct ReplyStream {
    handler: Option<HandlerFuture>,
    outcome: Result<()>,
    send_buffer: Arc<SendBuffer>,
    record: Record,
}

/// The next item from a streaming RPC.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// One or more responses, each with its prefix.
    Messages(Bytes),
    /// The final status. The stream must not be polled again.
    End(Result<()>),
}

impl ReplyStream {
    /// Creates the stream, passing the handler a sender for its responses.
    pub fn new<A, F>(
        record: Record,
        method: Arc<MethodMetrics>,
        serve: impl FnOnce(Responses<A>) -> F,
    ) -> ReplyStream
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let send_buffer = Arc::new(SendBuffer::new(method));
        let responses = Responses {
            send_buffer: Arc::clone(&send_buffer),
            message: PhantomData,
        };
        ReplyStream {
            handler: Some(Box::pin(serve(responses))),
            outcome: Ok(()),
            send_buffer,
            record,
        }
    }

    /// Makes the handler wait for a memory permit from this account before it encodes a response.
    pub(super) fn set_account(&self, account: Account) {
        self.send_buffer.account.get_or_init(|| account);
    }

    /// Allows a response of more than `bytes` to be split across several `Next::Messages` items. Its first item starts
    /// with its prefix, and none of its items holds part of another response.
    pub fn allow_chunking_above(&self, bytes: usize) {
        self.send_buffer.max_whole_bytes.store(bytes, Relaxed);
    }

    /// Polls the handler until it has sent something or finished.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Next> {
        // Unregister the waker, because responses that the handler sends during this poll are picked up below.
        self.send_buffer.body_waker.take();
        if let Some(handler) = &mut self.handler
            && let Poll::Ready(outcome) = handler.as_mut().poll(cx)
        {
            self.handler = None;
            self.outcome = outcome;
        }
        let mut unsent = self.send_buffer.take();
        if unsent.frames.is_empty() && self.handler.is_some() {
            self.send_buffer.body_waker.register(cx.waker());
            // Another task belonging to the handler may have sent something before the waker was registered.
            unsent = self.send_buffer.take();
            if unsent.frames.is_empty() {
                return Poll::Pending;
            }
        }
        if !unsent.frames.is_empty() {
            return Poll::Ready(Next::Messages(unsent.frames.freeze()));
        }
        let outcome = std::mem::replace(&mut self.outcome, Ok(()));
        self.record.record_stream_end(&outcome);
        Poll::Ready(Next::End(outcome))
    }
}

impl Drop for ReplyStream {
    fn drop(&mut self) {
        self.send_buffer.close();
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, net::SocketAddr, time::Duration};

    use futures_util::{FutureExt, StreamExt, stream};
    use kvstore::pb::etcdserverpb::WatchRequest;
    use node_config::MetricsDetail;
    use node_telemetry::metrics::Metrics;
    use tonic::Code;

    use super::{send_buffer::MAX_UNSENT_BYTES, *};
    use crate::{
        error::ServerError, frames::PREFIX_BYTES, methods::METHODS, metrics::GrpcMetrics,
        record::SlowThresholds,
    };

    fn method() -> Arc<MethodMetrics> {
        let metrics = Metrics::new().unwrap();
        let grpc = GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Basic);
        grpc.method("/etcdserverpb.Watch/Watch").unwrap().clone()
    }

    fn reply_stream<F>(serve: impl FnOnce(Responses<Bytes>) -> F) -> ReplyStream
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let remote = SocketAddr::from(([127, 0, 0, 1], 9));
        let record = Record::start(&method(), remote, SlowThresholds::NEVER);
        ReplyStream::new(record, method(), serve)
    }

    async fn next(stream: &mut ReplyStream) -> Next {
        let next = poll_fn(|cx| stream.poll_next(cx));
        tokio::time::timeout(Duration::from_secs(20), next)
            .await
            .expect("nothing came")
    }

    fn length(next: Next) -> usize {
        match next {
            Next::Messages(frames) => frames.len(),
            Next::End(outcome) => panic!("ended with {outcome:?}"),
        }
    }

    /// Length of a response of `Bytes` with its prefix, field key and length.
    fn framed_len(bytes: usize) -> usize {
        PREFIX_BYTES + prost::Message::encoded_len(&Bytes::from(vec![1; bytes]))
    }

    #[tokio::test]
    async fn responses_are_batched_and_the_status_follows() {
        let mut stream = reply_stream(|responses| async move {
            responses.send(&Bytes::from_static(b"one")).await?;
            responses.send(&Bytes::from_static(b"three")).await?;
            Err(ServerError::NoLeader)
        });
        assert_eq!(
            length(next(&mut stream).await),
            framed_len(3) + framed_len(5)
        );
        assert_eq!(
            next(&mut stream).await,
            Next::End(Err(ServerError::NoLeader))
        );
    }

    #[tokio::test]
    async fn a_handler_waits_for_a_client_that_does_not_read() {
        const RESPONSE_BYTES: usize = 10_000;
        let mut stream = reply_stream(|responses| async move {
            loop {
                responses
                    .send(&Bytes::from(vec![1; RESPONSE_BYTES]))
                    .await?;
            }
        });
        for _ in 0..3 {
            let unsent_bytes = length(next(&mut stream).await);
            assert!(unsent_bytes >= MAX_UNSENT_BYTES);
            assert!(unsent_bytes < MAX_UNSENT_BYTES + framed_len(RESPONSE_BYTES));
        }
    }

    #[tokio::test]
    async fn send_encoded_waits_until_the_send_buffer_is_empty() {
        let mut stream = reply_stream(|responses| async move {
            responses.send(&Bytes::from_static(b"one")).await?;
            for length in [200_000, 7] {
                let response = frames::encode(&Bytes::from(vec![1; length]));
                responses.send_encoded(response.into()).await?;
            }
            Ok(())
        });
        for expected in [3, 200_000, 7] {
            assert_eq!(length(next(&mut stream).await), framed_len(expected));
        }
        assert_eq!(next(&mut stream).await, Next::End(Ok(())));
    }

    #[tokio::test]
    async fn a_task_spawned_by_the_handler_can_send_until_the_rpc_is_dropped() {
        let (task_tx, task_rx) = tokio::sync::oneshot::channel();
        let mut stream = reply_stream(|responses| async move {
            let sender_task = tokio::spawn(async move {
                tokio::task::yield_now().await;
                while responses.send(&Bytes::from_static(b"x")).await.is_ok() {}
            });
            task_tx.send(sender_task).unwrap();
            std::future::pending().await
        });
        assert!(length(next(&mut stream).await) >= framed_len(1));
        drop(stream);
        let task_result = tokio::time::timeout(Duration::from_secs(20), task_rx.await.unwrap());
        task_result.await.expect("the task goes on").unwrap();
    }

    #[tokio::test]
    async fn a_request_stream_ends_after_the_last_message_or_an_error() {
        let requests = |messages: Vec<Result<Bytes>>| {
            let messages = RequestMessages::Messages(stream::iter(messages).boxed());
            Requests::<WatchRequest>::new(messages, method())
        };
        let mut valid = requests(vec![Ok(Bytes::new()), Ok(Bytes::new())]);
        assert_eq!(valid.next().await, Ok(Some(WatchRequest::default())));
        assert_eq!(valid.next().await, Ok(Some(WatchRequest::default())));
        assert_eq!(valid.next().await, Ok(None));

        let mut canceled = requests(vec![Err(ServerError::Canceled)]);
        assert_eq!(canceled.next().await, Err(ServerError::Canceled));
        let mut malformed = requests(vec![Ok(Bytes::from_static(&[0xff]))]);
        let error = malformed.next().now_or_never().unwrap().unwrap_err();
        assert_eq!(error.code(), Code::Internal);
    }
}

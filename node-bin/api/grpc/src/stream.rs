//! The request and response streams of a streaming RPC.
//!
//! The handler runs inside the response body: polling the body drives the handler, and dropping the body cancels it.
//! Responses are encoded directly into the send buffer.

mod outbox;

use std::{
    marker::PhantomData,
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
};

use bytes::{BufMut, Bytes, BytesMut};
use node_admission::in_flight::{Account, Kind};
use prost::Message;

pub use self::outbox::Encode;
use self::outbox::{Appended, Outbox};
use super::{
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
    /// Fails if the client cancelled the stream or sent a malformed request. The handler should return this error.
    pub async fn next(&mut self) -> Result<Option<Q>> {
        let Some(message) = self.messages.next().await? else {
            return Ok(None);
        };
        self.read(message).map(Some)
    }

    /// Returns the request of an RPC that takes only one.
    pub(super) async fn only(&mut self) -> Result<Q> {
        // Take and drop the message source, to release its memory permit.
        let message = self.messages.take().only().await?;
        self.read(message)
    }

    fn read(&self, message: Bytes) -> Result<Q> {
        self.method.received(message.len());
        frames::decode(message)
    }
}

/// Sends the responses of a streaming RPC.
pub struct Responses<A> {
    outbox: Arc<Outbox>,
    message: PhantomData<fn(A)>,
}

impl<A: Message> Responses<A> {
    pub(super) fn method(&self) -> &MethodMetrics {
        &self.outbox.method
    }

    /// Returns a function that yields the size of the responses that were sent since its last call.
    pub(super) fn sent_bytes(&self) -> impl Fn() -> usize + use<A> {
        let outbox = Arc::clone(&self.outbox);
        move || outbox.sent_bytes.swap(0, Relaxed)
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
        let mut share = None;
        loop {
            match self.outbox.append(&mut responses, share.take())? {
                Appended::All => break,
                Appended::Some => self.outbox.emptied().await,
                Appended::None(account, length) => {
                    share = Some(account.take(Kind::Answer, length).await?);
                }
            }
        }
        self.outbox.body.wake();
        Ok(())
    }

    /// Sends responses that are already encoded and framed. To avoid copying them, it waits until the send buffer is
    /// empty.
    ///
    /// # Errors
    /// Returns `Canceled` if the RPC has ended.
    pub async fn send_encoded(&self, frames: BytesMut) -> Result<()> {
        let (count, bytes) = frames::measure(&frames);
        self.outbox.replace(frames, None).await?;
        self.outbox.sent(count, bytes);
        Ok(())
    }

    /// Sends one response of `length` bytes in chunks. `read` must append the requested number of bytes, and is called
    /// once the client has consumed the previous chunk. No other response may be sent in the meantime.
    pub(super) async fn send_in_pieces(
        &self,
        account: &Account,
        length: usize,
        mut read: impl FnMut(usize, &mut BytesMut),
    ) -> Result<()> {
        let mut left = length;
        while left > 0 {
            self.outbox.emptied().await;
            let bytes = match self.outbox.may_split.load(Relaxed) {
                true => left.min(account.piece_bytes()),
                false => left,
            };
            let permit = account.take(Kind::Answer, bytes).await?;
            let mut piece = BytesMut::with_capacity(frames::PREFIX_BYTES + bytes);
            if left == length {
                piece.put_u8(0);
                piece.put_u32(length as u32);
            }
            read(bytes, &mut piece);
            left -= bytes;
            self.outbox.replace(piece, Some(permit)).await?;
        }
        self.outbox.sent(1, length);
        Ok(())
    }
}

/// The handler future of a streaming RPC.
type ServiceFuture = Pin<Box<dyn Future<Output = Result<()>> + Send>>;

/// A running streaming RPC. Poll it to get its responses and its final status.
pub struct ReplyStream {
    service: Option<ServiceFuture>,
    outcome: Result<()>,
    outbox: Arc<Outbox>,
    record: Record,
    /// Whether the stream runs until its client cancels it, unlike a download such as a snapshot.
    pub(super) is_open_ended: bool,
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
    #[doc(hidden)]
    pub fn new<A, F>(
        record: Record,
        method: Arc<MethodMetrics>,
        serve: impl FnOnce(Responses<A>) -> F,
    ) -> ReplyStream
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let outbox = Arc::new(Outbox::new(method));
        let responses = Responses {
            outbox: Arc::clone(&outbox),
            message: PhantomData,
        };
        ReplyStream {
            service: Some(Box::pin(serve(responses))),
            outcome: Ok(()),
            outbox,
            record,
            is_open_ended: false,
        }
    }

    /// Makes the handler wait for a memory permit from this account before it encodes a response.
    pub(super) fn count_on(&self, account: Account) {
        self.outbox.account.get_or_init(|| account);
    }

    /// Allows a large response to be split across several `Next::Messages` items. Use this only if the HTTP body
    /// forwards the bytes unchanged.
    pub(super) fn allow_pieces(&self) {
        self.outbox.may_split.store(true, Relaxed);
    }

    /// Polls the handler until it has sent something or finished.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Next> {
        // Unregister the waker, because responses that the handler sends during this poll are picked up below.
        self.outbox.body.take();
        if let Some(service) = &mut self.service
            && let Poll::Ready(outcome) = service.as_mut().poll(context)
        {
            self.service = None;
            self.outcome = outcome;
        }
        let mut unsent = self.outbox.take();
        if unsent.frames.is_empty() && self.service.is_some() {
            self.outbox.body.register(context.waker());
            // Another task belonging to the handler may have sent something before the waker was registered.
            unsent = self.outbox.take();
            if unsent.frames.is_empty() {
                return Poll::Pending;
            }
        }
        if !unsent.frames.is_empty() {
            return Poll::Ready(Next::Messages(unsent.frames.freeze()));
        }
        let outcome = std::mem::replace(&mut self.outcome, Ok(()));
        self.record.ended(&outcome);
        Poll::Ready(Next::End(outcome))
    }
}

impl Drop for ReplyStream {
    fn drop(&mut self) {
        self.outbox.close();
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

    use super::{outbox::UNSENT_BYTES_MAX, *};
    use crate::{
        error::ServerError, frames::PREFIX_BYTES, methods::METHODS, metrics::GrpcMetrics,
        record::SlowAfter,
    };

    fn method() -> Arc<MethodMetrics> {
        let metrics = Metrics::new().unwrap();
        let grpc = GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Basic);
        grpc.method("/etcdserverpb.Watch/Watch").unwrap().clone()
    }

    fn served<F>(serve: impl FnOnce(Responses<Bytes>) -> F) -> ReplyStream
    where
        F: Future<Output = Result<(), ServerError>> + Send + 'static,
    {
        let remote = SocketAddr::from(([127, 0, 0, 1], 9));
        let record = Record::begin(&method(), remote, SlowAfter::NEVER);
        ReplyStream::new(record, method(), serve)
    }

    async fn next(stream: &mut ReplyStream) -> Next {
        let next = poll_fn(|context| stream.poll_next(context));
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
    fn framed(bytes: usize) -> usize {
        PREFIX_BYTES + prost::Message::encoded_len(&Bytes::from(vec![1; bytes]))
    }

    #[tokio::test]
    async fn responses_are_batched_and_the_status_follows() {
        let mut stream = served(|responses| async move {
            responses.send(&Bytes::from_static(b"one")).await?;
            responses.send(&Bytes::from_static(b"three")).await?;
            Err(ServerError::NoLeader)
        });
        assert_eq!(length(next(&mut stream).await), framed(3) + framed(5));
        assert_eq!(
            next(&mut stream).await,
            Next::End(Err(ServerError::NoLeader))
        );
    }

    #[tokio::test]
    async fn a_service_waits_for_a_client_that_does_not_read() {
        const RESPONSE: usize = 10_000;
        let mut stream = served(|responses| async move {
            loop {
                responses.send(&Bytes::from(vec![1; RESPONSE])).await?;
            }
        });
        for _ in 0..3 {
            let unsent = length(next(&mut stream).await);
            assert!(unsent >= UNSENT_BYTES_MAX);
            assert!(unsent < UNSENT_BYTES_MAX + framed(RESPONSE));
        }
    }

    #[tokio::test]
    async fn encoded_responses_wait_until_the_client_has_read_the_others() {
        let mut stream = served(|responses| async move {
            responses.send(&Bytes::from_static(b"one")).await?;
            for length in [200_000, 7] {
                let response = frames::encode(&Bytes::from(vec![1; length]));
                responses.send_encoded(response.into()).await?;
            }
            Ok(())
        });
        for expected in [3, 200_000, 7] {
            assert_eq!(length(next(&mut stream).await), framed(expected));
        }
        assert_eq!(next(&mut stream).await, Next::End(Ok(())));
    }

    #[tokio::test]
    async fn a_task_of_the_service_can_send_until_the_call_ends() {
        let (handle, tasks) = tokio::sync::oneshot::channel();
        let mut stream = served(|responses| async move {
            let sending = tokio::spawn(async move {
                tokio::task::yield_now().await;
                while responses.send(&Bytes::from_static(b"x")).await.is_ok() {}
            });
            handle.send(sending).unwrap();
            std::future::pending().await
        });
        assert!(length(next(&mut stream).await) >= framed(1));
        drop(stream);
        let ended = tokio::time::timeout(Duration::from_secs(20), tasks.await.unwrap());
        ended.await.expect("the task goes on").unwrap();
    }

    #[tokio::test]
    async fn requests_end_after_the_last_or_an_invalid_one() {
        let requests = |messages: Vec<Result<Bytes, ServerError>>| {
            let messages = RequestMessages::Messages(stream::iter(messages).boxed());
            Requests::<WatchRequest>::new(messages, method())
        };
        let mut two = requests(vec![Ok(Bytes::new()), Ok(Bytes::new())]);
        assert_eq!(two.next().await, Ok(Some(WatchRequest::default())));
        assert_eq!(two.next().await, Ok(Some(WatchRequest::default())));
        assert_eq!(two.next().await, Ok(None));

        let mut cut = requests(vec![Err(ServerError::Canceled)]);
        assert_eq!(cut.next().await, Err(ServerError::Canceled));
        let mut wrong = requests(vec![Ok(Bytes::from_static(&[0xff]))]);
        let refused = wrong.next().now_or_never().unwrap().unwrap_err();
        assert_eq!(refused.code(), Code::Internal);
    }
}

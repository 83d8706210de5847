//! gRPC framing: each message has a prefix of five bytes, the compression flag and the length.
//!
//! Invariant: memory is allocated for an announced length only after the budget has granted it.

use std::{
    panic::{RefUnwindSafe, UnwindSafe},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt, future::OptionFuture, stream::BoxStream};
use http::{HeaderMap, request::Parts};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use node_member::in_flight::Account;
use prost::Message;
use tokio::time::timeout;
use tonic::Code;

use super::{
    error::{Result, ServerError},
    gzip,
    intake::{Received, RequestPermit},
    request::RequestBody,
};

/// Size of the prefix: compression flag and length.
pub const PREFIX_BYTES: usize = 5;

/// Longest pause of a client within a message, or before the only request.
const FRAME_DEADLINE: Duration = Duration::from_secs(60);

/// Largest message that is joined from pieces without a share of the budget. The share of its call covers it.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;

const CUT_SHORT: &str = "the request ended within a message";

/// Appends the prefix for `length` bytes, then the message that `encode` writes.
pub fn append(length: usize, encode: impl FnOnce(&mut BytesMut), frames: &mut BytesMut) {
    frames.reserve(PREFIX_BYTES + length);
    frames.put_u8(0);
    // Responses of the store are far below 4 GiB.
    frames.put_u32(length as u32);
    encode(frames);
}

/// Encodes a message with its prefix.
pub fn encode(message: &impl Message) -> Bytes {
    let mut frame = BytesMut::new();
    let encode = |frame: &mut BytesMut| message.encode_raw(frame);
    append(message.encoded_len(), encode, &mut frame);
    frame.freeze()
}

/// Number and total length of the messages in `frames`, without their prefixes.
pub fn measure(mut frames: &[u8]) -> (u64, usize) {
    let (mut count, mut bytes) = (0, 0);
    while let Some((mut prefix, rest)) = frames.split_at_checked(PREFIX_BYTES) {
        prefix.advance(1);
        let length = prefix.get_u32() as usize;
        (count, bytes) = (count + 1, bytes + length);
        frames = rest.get(length..).unwrap_or_default();
    }
    (count, bytes)
}

/// Removes the first message from `frames` and returns it without its prefix; `None` if it is incomplete.
pub fn split_first(frames: &mut Bytes) -> Option<Bytes> {
    let length = frames.get(1..PREFIX_BYTES)?.get_u32() as usize;
    let end = PREFIX_BYTES + length;
    let framed = (frames.len() >= end).then(|| frames.split_to(end))?;
    Some(framed.slice(PREFIX_BYTES..))
}

/// Decodes a message.
///
/// # Errors
/// `Grpc` if the bytes are no valid message of this type.
pub fn decode<Q: Message + Default>(message: Bytes) -> Result<Q> {
    let decoded = Q::decode(message);
    decoded.map_err(|error| malformed(&format!("error unmarshalling request: {error}")))
}

/// Reads the messages of a request body. A message that arrives in one piece is not copied; nearly all do.
pub struct FrameReader<B> {
    body: Source<B>,
    /// Largest message, in bytes.
    message_max: usize,
    /// The unread rest of the last piece of the body.
    piece: Bytes,
    /// Joined pieces of a message that arrived in several pieces. Replaces `piece` unless empty.
    joined: BytesMut,
    /// The memory for a large message, from its prefix until the next message is asked for.
    permit: Option<Box<RequestPermit>>,
    /// Whether the message of `permit` was returned.
    is_permit_used: bool,
    /// Whether messages may be compressed.
    is_gzip: bool,
}

enum Source<B> {
    /// Any body. Its large messages count on the account, if there is one.
    Body(B, Option<Account>),
    /// A body from the client port. A compressed one has the account for its unpacked messages.
    Port(Received, Option<Account>),
}

// A released `FrameReader` is unwind safe. What it shares with the port is only counts and buffers behind locks.
impl<B: UnwindSafe> UnwindSafe for Source<B> {}
impl<B: RefUnwindSafe> RefUnwindSafe for Source<B> {}
impl UnwindSafe for RequestPermit {}
impl RefUnwindSafe for RequestPermit {}

impl<B: Body<Data = Bytes> + Unpin> Source<B> {
    fn is_end_stream(&self) -> bool {
        match self {
            Source::Body(body, _) => body.is_end_stream(),
            Source::Port(body, _) => body.is_end_stream(),
        }
    }

    /// The account for large messages.
    fn account(&self) -> Option<Account> {
        match self {
            Source::Port(Received::Open(intake), _) => Some(intake.account()),
            Source::Body(_, account) | Source::Port(_, account) => account.clone(),
        }
    }

    async fn frame(&mut self) -> Result<Option<Frame<Bytes>>> {
        let frame = match self {
            Source::Body(body, _) => body.frame().await.transpose().ok(),
            Source::Port(body, _) => body.frame().await.transpose().ok(),
        };
        frame.ok_or(ServerError::Canceled)
    }
}

impl<B: Body<Data = Bytes> + Unpin> FrameReader<B> {
    /// Reads messages of up to `message_max` bytes.
    pub fn new(body: B, message_max: usize) -> FrameReader<B> {
        FrameReader::of(Source::Body(body, None), message_max)
    }

    /// As [`new`](Self::new), but a large message waits for memory before it is read.
    pub(super) fn counted(
        (headers, body): (&HeaderMap, Received),
        message_max: usize,
        account: &Account,
    ) -> FrameReader<B> {
        let is_gzip = gzip::is_announced(headers);
        let source = Source::Port(body, is_gzip.then(|| account.clone()));
        FrameReader {
            is_gzip,
            ..FrameReader::of(source, message_max)
        }
    }

    /// Reads a request that the client port has passed to a router. It may be in gzip, and a large message waits for
    /// memory before it is read.
    pub fn of_request(head: &Parts, body: B, message_max: usize) -> FrameReader<B> {
        let source = Source::Body(body, head.extensions.get().cloned());
        FrameReader::of(source, message_max).with_encoding(&head.headers)
    }

    /// Also reads messages in gzip, if the headers of the request announce that.
    pub(super) fn with_encoding(mut self, headers: &HeaderMap) -> FrameReader<B> {
        self.is_gzip = gzip::is_announced(headers);
        self
    }

    fn of(body: Source<B>, message_max: usize) -> FrameReader<B> {
        FrameReader {
            body,
            message_max,
            piece: Bytes::new(),
            joined: BytesMut::new(),
            permit: None,
            is_permit_used: false,
            is_gzip: false,
        }
    }

    /// The next message; `None` after the client's last one. Cancel-safe.
    ///
    /// # Errors
    /// With the codes and texts of grpc-go, which clients may check.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if std::mem::take(&mut self.is_permit_used) {
            self.permit = None;
            // The rest would keep the buffer of the large message alive.
            self.joined = BytesMut::from(&self.joined[..]);
        }
        self.message(false).await
    }

    /// The message of a call with a single request.
    ///
    /// # Errors
    /// Those of [`next`](Self::next); also when there is no message or more than one.
    pub async fn only(&mut self) -> Result<Bytes> {
        let message = self
            .message(true)
            .await?
            .ok_or_else(|| malformed(CUT_SHORT))?;
        match self.message(true).await? {
            None => Ok(message),
            Some(_) => Err(malformed("more than one message in a unary request")),
        }
    }

    async fn message(&mut self, soon: bool) -> Result<Option<Bytes>> {
        loop {
            if let Some((length, is_packed)) = self.complete()? {
                let message = match is_packed {
                    // Boxed, because the space for it would be part of every call.
                    true => Box::pin(self.unpack(length)).await?,
                    false => self.take(length),
                };
                self.is_permit_used = self.permit.is_some();
                if let (true, Source::Port(Received::Open(intake), _)) =
                    (self.is_permit_used, &self.body)
                {
                    intake.settle();
                }
                return Ok(Some(message));
            }
            self.acquire_permit().await?;
            let within = !self.received().is_empty();
            if !self.read(soon || within).await? {
                return if within {
                    Err(malformed(CUT_SHORT))
                } else {
                    Ok(None)
                };
            }
        }
    }

    /// Waits for memory if the incomplete message is large.
    async fn acquire_permit(&mut self) -> Result<()> {
        let prefix = self.received().get(1..PREFIX_BYTES);
        let length = prefix.map_or(0, |mut prefix| prefix.get_u32() as usize);
        if length > UNCOUNTED_BYTES_MAX
            && let Some(account) = self.body.account()
        {
            // A compressed message tells its length at its end.
            let unpacked = if self.is_gzip {
                self.message_max
            } else {
                length
            };
            let permit = || Box::new(RequestPermit::new(&account, unpacked));
            self.permit.get_or_insert_with(permit).granted().await?;
            let missing = PREFIX_BYTES + length - self.received().len();
            self.joined.reserve(self.piece.len() + missing);
        }
        Ok(())
    }

    fn received(&self) -> &[u8] {
        if self.joined.is_empty() {
            &self.piece
        } else {
            &self.joined
        }
    }

    /// Takes the first message, which is compressed to this length, when there is memory for it. Cancel-safe.
    async fn unpack(&mut self, packed: usize) -> Result<Bytes> {
        let length = gzip::length(&self.received()[PREFIX_BYTES..][..packed], self.message_max)?;
        if length > UNCOUNTED_BYTES_MAX
            && let Some(account) = self.body.account()
        {
            let permit = self
                .permit
                .get_or_insert_with(|| Box::new(RequestPermit::new(&account, length)));
            permit.granted().await?;
        }
        self.permit
            .iter_mut()
            .for_each(|permit| permit.resize(length));
        gzip::unpack(&self.take(packed), length)
    }

    /// The length of the first message if it is complete, and whether it is compressed. Its prefix is checked as soon as it
    /// has arrived.
    fn complete(&self) -> Result<Option<(usize, bool)>> {
        let received = self.received();
        let Some((prefix, rest)) = received.split_at_checked(PREFIX_BYTES) else {
            return Ok(None);
        };
        let length = (&prefix[1..]).get_u32() as usize;
        if prefix[0] > u8::from(self.is_gzip) {
            return Err(ServerError::Grpc(
                Code::Unimplemented,
                "grpc: Decompressor is not installed for the encoding of the request".into(),
            ));
        }
        if length > self.message_max {
            return Err(too_large(length, self.message_max));
        }
        Ok((rest.len() >= length).then_some((length, prefix[0] == 1)))
    }

    /// Takes the first message, which has this length.
    fn take(&mut self, length: usize) -> Bytes {
        let end = PREFIX_BYTES + length;
        let mut message = if self.joined.is_empty() {
            self.piece.split_to(end)
        } else {
            self.joined.split_to(end).freeze()
        };
        message.advance(PREFIX_BYTES);
        message
    }

    /// Reads the next piece of the body; false at the end. Starts a timer only if it has to wait.
    async fn read(&mut self, soon: bool) -> Result<bool> {
        if self.body.is_end_stream() {
            return Ok(false);
        }
        let next = match self.body.frame().now_or_never() {
            Some(next) => next,
            // Boxed, because the space for it would be part of every call.
            None if soon => Box::pin(self.frame_in_time()).await,
            None => self.body.frame().await,
        };
        let Some(frame) = next? else {
            return Ok(false);
        };
        if let Ok(data) = frame.into_data() {
            self.push(data);
        }
        Ok(true)
    }

    async fn frame_in_time(&mut self) -> Result<Option<Frame<Bytes>>> {
        let received = self.received().len();
        let stalled =
            OptionFuture::from(self.permit.as_mut().map(|permit| permit.stalled(received)));
        tokio::select! {
            biased;
            frame = timeout(FRAME_DEADLINE, self.body.frame()) => frame.map_err(|_| late())?,
            Some(()) = stalled => Err(late()),
        }
    }

    fn push(&mut self, data: Bytes) {
        if self.received().is_empty() {
            self.piece = data;
            return;
        }
        if self.joined.is_empty() {
            self.joined.extend_from_slice(&self.piece);
            self.piece = Bytes::new();
        }
        self.joined.extend_from_slice(&data);
    }
}

/// The request messages of a call.
pub enum RequestMessages {
    /// Read from the body of a gRPC request.
    Grpc(FrameReader<RequestBody>),
    /// A single message that was already read.
    Read(Bytes),
    /// Messages converted from another format, such as JSON.
    Messages(BoxStream<'static, Result<Bytes>>),
}

impl RequestMessages {
    /// Moves the messages out, for a stream or for another thread.
    pub fn take(&mut self) -> RequestMessages {
        std::mem::replace(self, RequestMessages::Read(Bytes::new()))
    }

    /// The next message; `None` after the client's last one. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        match self {
            RequestMessages::Grpc(frames) => frames.next().await,
            RequestMessages::Read(message) => Ok(Some(std::mem::take(message))),
            RequestMessages::Messages(messages) => messages.next().await.transpose(),
        }
    }

    /// The message of a call with a single request. Only gRPC refuses further messages; other formats ignore them.
    pub async fn only(&mut self) -> Result<Bytes> {
        match self {
            RequestMessages::Grpc(frames) => frames.only().await,
            RequestMessages::Read(message) => Ok(std::mem::take(message)),
            RequestMessages::Messages(messages) => {
                let first = messages.next().await.transpose()?;
                Ok(first.unwrap_or_default())
            }
        }
    }
}

fn malformed(text: &str) -> ServerError {
    ServerError::Grpc(Code::Internal, format!("grpc: {text}"))
}

/// The error for a message that is larger than `bytes_max`.
pub fn too_large(length: usize, bytes_max: usize) -> ServerError {
    let text = format!("grpc: received message larger than max ({length} vs. {bytes_max})");
    ServerError::Grpc(Code::ResourceExhausted, text)
}

fn late() -> ServerError {
    ServerError::Grpc(
        Code::DeadlineExceeded,
        "grpc: the request did not arrive in time".into(),
    )
}

#[cfg(test)]
mod tests;

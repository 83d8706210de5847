//! gRPC message framing. Each message has a five-byte prefix that holds a compression flag and the message length.
//!
//! Invariant: the buffer for a message is allocated only after the in-flight memory budget has granted the length that
//! the message's prefix declares.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt, future::OptionFuture, stream::BoxStream};
use http::{HeaderMap, request::Parts};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use node_admission::in_flight::Account;
use prost::Message;
use tokio::time::timeout;
use tonic::Code;

use super::{
    body_buffer::{IncomingBody, RequestPermit},
    error::{Result, ServerError},
    gzip,
};

/// Size of the prefix: compression flag and length.
pub const PREFIX_BYTES: usize = 5;

/// How long a client may pause in the middle of a message, or before sending the request of a unary RPC.
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a message that is reassembled without a memory permit of its own. The fixed amount that is charged
/// for every RPC covers a message of this size.
const MAX_UNCOUNTED_BYTES: usize = 4 << 10;

const TRUNCATED_MESSAGE: &str = "the request ended within a message";

/// Appends the prefix for `length` bytes, then the message that `encode` writes.
pub fn append(length: usize, encode: impl FnOnce(&mut BytesMut), frames: &mut BytesMut) {
    frames.reserve(PREFIX_BYTES + length);
    frames.put_u8(0);
    // Responses from the store are far below 4 GiB.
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
#[inline]
pub fn measure(mut frames: &[u8]) -> (u64, usize) {
    let mut count = 0;
    let mut bytes = 0;
    while let Some((mut prefix, rest)) = frames.split_at_checked(PREFIX_BYTES) {
        prefix.advance(1);
        let length = prefix.get_u32() as usize;
        count += 1;
        bytes += length;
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
/// Returns `Grpc` if the bytes are not a valid message of this type.
pub fn decode<Q: Message + Default>(message: Bytes) -> Result<Q> {
    let result = Q::decode(message);
    result.map_err(|error| malformed(&format!("error unmarshalling request: {error}")))
}

/// Reads the messages in a request body. A message that arrives in a single chunk, as nearly all do, is not copied.
pub struct FrameReader<B> {
    body: Source<B>,
    /// Maximum message size, in bytes.
    max_message_bytes: usize,
    /// The unread part of the most recent body chunk.
    chunk: Bytes,
    /// The reassembly buffer for a message that spans chunks. When it is not empty, it is read instead of `chunk`.
    reassembly_buf: BytesMut,
    /// The memory permit for a large message, held from the arrival of the message's prefix until the next message is
    /// requested.
    permit: Option<Box<RequestPermit>>,
    /// Whether the message that `permit` covers has been returned.
    is_permit_used: bool,
    /// Whether messages may be compressed.
    is_gzip: bool,
}

enum Source<B> {
    /// Any HTTP body. Large messages are charged to the memory budget account, if there is one.
    Body(B, Option<Account>),
    /// A body from the client port. If it is compressed, decompressed messages are charged to the memory budget
    /// account.
    ClientPort(IncomingBody, Option<Account>),
}

impl<B: Body<Data = Bytes> + Unpin> Source<B> {
    fn is_end_stream(&self) -> bool {
        match self {
            Source::Body(body, _) => body.is_end_stream(),
            Source::ClientPort(body, _) => body.is_end_stream(),
        }
    }

    /// The account to which large messages are charged.
    fn account(&self) -> Option<Account> {
        match self {
            Source::ClientPort(IncomingBody::Streaming(body_buffer), _) => {
                Some(body_buffer.account())
            }
            Source::Body(_, account) | Source::ClientPort(_, account) => account.clone(),
        }
    }

    async fn frame(&mut self) -> Result<Option<Frame<Bytes>>> {
        let frame = match self {
            Source::Body(body, _) => body.frame().await.transpose().ok(),
            Source::ClientPort(body, _) => body.frame().await.transpose().ok(),
        };
        frame.ok_or(ServerError::Canceled)
    }
}

impl<B: Body<Data = Bytes> + Unpin> FrameReader<B> {
    /// Creates a reader for messages of up to `max_message_bytes` bytes.
    pub fn new(body: B, max_message_bytes: usize) -> FrameReader<B> {
        FrameReader::from_source(Source::Body(body, None), max_message_bytes)
    }

    /// Like [`new`](Self::new), but waits for a memory permit before reading a large message.
    pub(super) fn with_account(
        headers: &HeaderMap,
        body: IncomingBody,
        max_message_bytes: usize,
        account: &Account,
    ) -> FrameReader<B> {
        let is_gzip = gzip::is_request_encoding(headers);
        let source = Source::ClientPort(body, is_gzip.then(|| account.clone()));
        FrameReader {
            is_gzip,
            ..FrameReader::from_source(source, max_message_bytes)
        }
    }

    /// Creates a reader for a request that the client port has passed to a router. It supports gzip, and waits for a
    /// memory permit before reading a large message.
    pub fn of_request(head: &Parts, body: B, max_message_bytes: usize) -> FrameReader<B> {
        let source = Source::Body(body, head.extensions.get().cloned());
        FrameReader::from_source(source, max_message_bytes).with_encoding(&head.headers)
    }

    /// Enables gzip decompression if the request headers declare that encoding.
    pub(super) fn with_encoding(mut self, headers: &HeaderMap) -> FrameReader<B> {
        self.is_gzip = gzip::is_request_encoding(headers);
        self
    }

    fn from_source(body: Source<B>, max_message_bytes: usize) -> FrameReader<B> {
        FrameReader {
            body,
            max_message_bytes,
            chunk: Bytes::new(),
            reassembly_buf: BytesMut::new(),
            permit: None,
            is_permit_used: false,
            is_gzip: false,
        }
    }

    /// Returns the next message, or `None` after the client's last one. This method is cancel-safe.
    ///
    /// # Errors
    /// Errors have the same codes and messages as in grpc-go, because clients may check them.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if std::mem::take(&mut self.is_permit_used) {
            self.permit = None;
            // Copy the remaining bytes, which would otherwise keep the large message's buffer alive.
            self.reassembly_buf = BytesMut::from(&self.reassembly_buf[..]);
        }
        self.next_message(false).await
    }

    /// Returns the message of an RPC that takes a single request.
    ///
    /// # Errors
    /// Same as [`next`](Self::next). Also fails if there is no message or more than one.
    pub async fn only(&mut self) -> Result<Bytes> {
        let message = self
            .next_message(true)
            .await?
            .ok_or_else(|| malformed(TRUNCATED_MESSAGE))?;
        match self.next_message(true).await? {
            None => Ok(message),
            Some(_) => Err(malformed("more than one message in a unary request")),
        }
    }

    async fn next_message(&mut self, use_timeout: bool) -> Result<Option<Bytes>> {
        loop {
            if let Some((length, is_compressed)) = self.peek_complete_message()? {
                let message = if is_compressed {
                    // Boxed so that it does not inflate the future of every RPC.
                    Box::pin(self.decompress(length)).await?
                } else {
                    self.take(length)
                };
                self.is_permit_used = self.permit.is_some();
                if let (true, Source::ClientPort(IncomingBody::Streaming(body_buffer), _)) =
                    (self.is_permit_used, &self.body)
                {
                    body_buffer.uncharge_last_chunk();
                }
                return Ok(Some(message));
            }
            self.acquire_permit().await?;
            let is_mid_message = !self.buffered().is_empty();
            if !self.read(use_timeout || is_mid_message).await? {
                return if is_mid_message {
                    Err(malformed(TRUNCATED_MESSAGE))
                } else {
                    Ok(None)
                };
            }
        }
    }

    /// Waits for a memory permit if the message being received is large.
    async fn acquire_permit(&mut self) -> Result<()> {
        let prefix = self.buffered().get(1..PREFIX_BYTES);
        let length = prefix.map_or(0, |mut prefix| prefix.get_u32() as usize);
        if length > MAX_UNCOUNTED_BYTES
            && let Some(account) = self.body.account()
        {
            // The decompressed size is stored at the end of the message, so assume the maximum for now.
            let decompressed_len = if self.is_gzip {
                self.max_message_bytes
            } else {
                length
            };
            let permit = || Box::new(RequestPermit::new(&account, decompressed_len));
            self.permit.get_or_insert_with(permit).granted().await?;
            let missing_bytes = PREFIX_BYTES + length - self.buffered().len();
            self.reassembly_buf
                .reserve(self.chunk.len() + missing_bytes);
        }
        Ok(())
    }

    fn buffered(&self) -> &[u8] {
        if self.reassembly_buf.is_empty() {
            &self.chunk
        } else {
            &self.reassembly_buf
        }
    }

    /// Waits for a memory permit, then takes and decompresses the first message, whose compressed length is `compressed_len`.
    /// This method is cancel-safe.
    async fn decompress(&mut self, compressed_len: usize) -> Result<Bytes> {
        let length = gzip::decompressed_len(
            &self.buffered()[PREFIX_BYTES..][..compressed_len],
            self.max_message_bytes,
        )?;
        if length > MAX_UNCOUNTED_BYTES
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
        gzip::decompress(&self.take(compressed_len), length)
    }

    /// If the first message is complete, returns its length and whether it is compressed. The prefix is validated as
    /// soon as it arrives.
    fn peek_complete_message(&self) -> Result<Option<(usize, bool)>> {
        let buffered = self.buffered();
        let Some((prefix, rest)) = buffered.split_at_checked(PREFIX_BYTES) else {
            return Ok(None);
        };
        let length = (&prefix[1..]).get_u32() as usize;
        if prefix[0] > u8::from(self.is_gzip) {
            return Err(ServerError::Grpc(
                Code::Unimplemented,
                "grpc: Decompressor is not installed for the encoding of the request".into(),
            ));
        }
        if length > self.max_message_bytes {
            return Err(too_large(length, self.max_message_bytes));
        }
        Ok((rest.len() >= length).then_some((length, prefix[0] == 1)))
    }

    /// Takes the first message, which must be `length` bytes long.
    fn take(&mut self, length: usize) -> Bytes {
        let end = PREFIX_BYTES + length;
        let mut message = if self.reassembly_buf.is_empty() {
            self.chunk.split_to(end)
        } else {
            self.reassembly_buf.split_to(end).freeze()
        };
        message.advance(PREFIX_BYTES);
        message
    }

    /// Reads the next chunk of the body, returning false at the end. A timer is started only if the read has to wait.
    async fn read(&mut self, use_timeout: bool) -> Result<bool> {
        if self.body.is_end_stream() {
            return Ok(false);
        }
        let next = match self.body.frame().now_or_never() {
            Some(next) => next,
            // Boxed so that it does not inflate the future of every RPC.
            None if use_timeout => Box::pin(self.frame_with_timeout()).await,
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

    async fn frame_with_timeout(&mut self) -> Result<Option<Frame<Bytes>>> {
        let buffered_len = self.buffered().len();
        let stalled = OptionFuture::from(
            self.permit
                .as_mut()
                .map(|permit| permit.stalled(buffered_len)),
        );
        tokio::select! {
            biased;
            frame = timeout(FRAME_TIMEOUT, self.body.frame()) => frame.map_err(|_| timeout_error())?,
            Some(()) = stalled => Err(timeout_error()),
        }
    }

    fn push(&mut self, data: Bytes) {
        if self.buffered().is_empty() {
            self.chunk = data;
            return;
        }
        if self.reassembly_buf.is_empty() {
            self.reassembly_buf.extend_from_slice(&self.chunk);
            self.chunk = Bytes::new();
        }
        self.reassembly_buf.extend_from_slice(&data);
    }
}

/// The request messages of an RPC.
pub enum RequestMessages {
    /// Messages read from the body of a gRPC request.
    Grpc(FrameReader<IncomingBody>),
    /// A single message that has already been read.
    Read(Bytes),
    /// Messages converted from another format, such as JSON.
    Messages(BoxStream<'static, Result<Bytes>>),
}

impl RequestMessages {
    /// Moves the messages out, to hand them to a stream or another thread.
    pub fn take(&mut self) -> RequestMessages {
        std::mem::replace(self, RequestMessages::Read(Bytes::new()))
    }

    /// Returns the next message, or `None` after the client's last one. This method is cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        match self {
            RequestMessages::Grpc(frames) => frames.next().await,
            RequestMessages::Read(message) => Ok(Some(std::mem::take(message))),
            RequestMessages::Messages(messages) => messages.next().await.transpose(),
        }
    }

    /// Returns the message of an RPC that takes a single request. Extra messages are an error in gRPC, but are ignored
    /// in other formats.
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

fn malformed(message: &str) -> ServerError {
    ServerError::Grpc(Code::Internal, format!("grpc: {message}"))
}

/// The error for a message that is larger than `max_bytes`.
pub fn too_large(length: usize, max_bytes: usize) -> ServerError {
    let message = format!("grpc: received message larger than max ({length} vs. {max_bytes})");
    ServerError::Grpc(Code::ResourceExhausted, message)
}

fn timeout_error() -> ServerError {
    ServerError::Grpc(
        Code::DeadlineExceeded,
        "grpc: the request did not arrive in time".into(),
    )
}

#[cfg(test)]
mod tests;

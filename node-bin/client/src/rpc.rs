//! A single gRPC call on a connection, operating on already encoded messages.
//!
//! All RPC methods share this code. Monomorphizing it for each request and response type would add a megabyte to the
//! binary.

use std::future::poll_fn;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{RecvStream, SendStream, client::ResponseFuture};
use http::{HeaderMap, StatusCode};
use prost::Message;
use tonic::{Code, Status};

use crate::{Config, Error, Result, connection::StreamSlot, namespace::Namespace, status_details};

/// Size of the gRPC message prefix: a compression flag and the message length.
const PREFIX_BYTES: usize = 5;

/// An RPC that a member has accepted. Dropping both halves cancels it.
#[non_exhaustive]
pub struct Rpc {
    /// The sending half, for further requests on a client-streaming RPC.
    pub requests: Requests,
    /// The receiving half.
    pub responses: Responses,
}

impl Rpc {
    /// Opens a stream and sends the first request.
    pub(crate) async fn start(
        slot: StreamSlot,
        config: &Config,
        path: &str,
        headers: HeaderMap,
        request: &[u8],
        is_last: bool,
    ) -> Result<Rpc> {
        let frame = frame(request, config.request_bytes_max)?;
        let connection = &slot.connection;
        let (response, mut stream) = connection.open(path, headers).await?;
        // If sending fails, the response reports the error.
        let _ = stream.send_data(frame, is_last);
        Ok(Rpc {
            requests: Requests {
                stream,
                bytes_max: config.request_bytes_max,
                namespace: None,
            },
            responses: Responses {
                head: Some(response),
                body: None,
                read_ahead: None,
                buffer: BytesMut::new(),
                bytes_max: config.response_bytes_max,
                slot,
                namespace: None,
            },
        })
    }

    /// Applies the namespace to the keys in all further messages.
    pub(crate) fn set_namespace(&mut self, namespace: &Namespace, path: &str) {
        if namespace.changes_responses(path) {
            self.requests.namespace = Some((namespace.clone(), path.into()));
            self.responses.namespace = Some((namespace.clone(), path.into()));
        }
    }
}

/// The sending half of an RPC. Requests sent after the RPC has ended are discarded; [`Responses`] reports why it ended.
pub struct Requests {
    stream: SendStream<Bytes>,
    bytes_max: usize,
    /// The namespace to apply, and the RPC's method path.
    namespace: Option<(Namespace, String)>,
}

impl Requests {
    /// Sends an encoded request, first waiting until flow control allows it. This method is cancel-safe.
    ///
    /// # Errors
    /// Fails if the request exceeds the size limit.
    pub async fn send(&mut self, request: &[u8]) -> Result<()> {
        let frame = match &self.namespace {
            Some((namespace, path)) => frame(
                &namespace.request(path, request.to_vec().into())?,
                self.bytes_max,
            )?,
            None => frame(request, self.bytes_max)?,
        };
        self.stream.reserve_capacity(1);
        while self.stream.capacity() == 0
            && let Some(Ok(_)) = poll_fn(|cx| self.stream.poll_capacity(cx)).await
        {}
        let _ = self.stream.send_data(frame, false);
        Ok(())
    }

    /// Half-closes the stream, telling the member that no more requests will follow.
    pub fn finish(&mut self) {
        let _ = self.stream.send_data(Bytes::new(), true);
    }
}

/// The receiving half of an RPC.
pub struct Responses {
    /// `None` once the response headers have arrived.
    head: Option<ResponseFuture>,
    /// `None` before the headers, and once the stream has ended.
    body: Option<RecvStream>,
    /// The first bytes of the body, if [`wait_for_body`](Self::wait_for_body) has read them ahead.
    read_ahead: Option<Bytes>,
    /// The part of the next message that has been received so far, including its prefix.
    buffer: BytesMut,
    bytes_max: usize,
    pub(crate) slot: StreamSlot,
    /// The namespace to apply, and the RPC's method path.
    namespace: Option<(Namespace, String)>,
}

impl Responses {
    /// Returns the next response, or `None` at the end of the stream. This method is cancel-safe.
    ///
    /// # Errors
    /// Returns `Status` if the RPC failed, or `Broken` if the connection was lost.
    pub async fn next<A: Message + Default>(&mut self) -> Result<Option<A>> {
        self.next_encoded().await?.map(decode).transpose()
    }

    /// Like [`next`](Self::next), but returns the response without decoding it.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    pub async fn next_encoded(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(message) = self.take_message()? {
                return match &self.namespace {
                    Some((namespace, path)) => namespace.response(path, message).map(Some),
                    None => Ok(Some(message)),
                };
            }
            match self.next_bytes().await? {
                Some(bytes) => self.buffer.extend_from_slice(&bytes),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Error::malformed("it ends within a message")),
            }
        }
    }

    /// Returns the next raw bytes of the HTTP/2 body, for proxying. Do not mix this with the other methods. The
    /// namespace prefix is not stripped from keys. This method is cancel-safe.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>> {
        if let Some(chunk) = self.read_ahead.take() {
            return Ok(Some(chunk));
        }
        self.headers().await?;
        let Some(body) = &mut self.body else {
            return Ok(None);
        };
        let trailers = match body.data().await {
            Some(Ok(bytes)) => {
                self.slot.connection.record_receive();
                // Fails only after the stream has ended.
                let _ = body.flow_control().release_capacity(bytes.len());
                return Ok(Some(bytes));
            }
            Some(Err(error)) => Err(error),
            None => body.trailers().await,
        };
        self.body = None;
        let trailers = trailers.map_err(|error| self.slot.connection.broken_error(&error))?;
        let outcome = trailers.as_ref().and_then(outcome);
        let missing_status = || Err(Error::Broken("the response has no status".into()));
        outcome.unwrap_or_else(missing_status).map(|()| None)
    }

    /// Waits for the response headers. This method is cancel-safe.
    pub(crate) async fn headers(&mut self) -> Result<()> {
        let Some(response) = &mut self.head else {
            return Ok(());
        };
        let response = response.await;
        self.head = None;
        let response = response.map_err(|error| self.slot.connection.rpc_error(&error))?;
        let (head, body) = response.into_parts();
        let is_finished = outcome(&head.headers).transpose()?.is_some();
        if head.status != StatusCode::OK {
            return Err(http_error(head.status));
        }
        self.body = (!is_finished).then_some(body);
        Ok(())
    }

    /// Waits for the first bytes of the body or the end of the stream. The headers alone do not show that the RPC was
    /// accepted, because over TLS, etcd sends the headers first and the rejection afterwards. This method is
    /// cancel-safe.
    pub(crate) async fn wait_for_body(&mut self) -> Result<()> {
        self.read_ahead = self.next_bytes().await?;
        Ok(())
    }

    /// Takes the first message if it is complete.
    fn take_message(&mut self) -> Result<Option<Bytes>> {
        let Some((&[is_compressed, a, b, c, d], rest)) = self.buffer.split_first_chunk() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        let max = self.bytes_max;
        if is_compressed != 0 {
            return Err(Error::malformed("it is compressed"));
        }
        if length > max {
            return Err(too_large("grpc: received", length, max));
        }
        if rest.len() < length {
            self.buffer.reserve(length - rest.len());
            return Ok(None);
        }
        self.buffer.advance(PREFIX_BYTES);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }
}

pub(crate) fn decode<A: Message + Default>(response: Bytes) -> Result<A> {
    A::decode(response).map_err(Error::malformed)
}

fn frame(request: &[u8], bytes_max: usize) -> Result<Bytes> {
    let length = u32::try_from(request.len()).ok();
    let length = length.filter(|_| request.len() <= bytes_max);
    let length = length.ok_or_else(|| too_large("trying to send", request.len(), bytes_max))?;
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + request.len());
    frame.put_u8(0);
    frame.put_u32(length);
    frame.put_slice(request);
    Ok(frame.freeze())
}

/// Builds the error for an oversized message, with the same wording as grpc-go.
fn too_large(action: &str, length: usize, max: usize) -> Error {
    let text = format!("{action} message larger than max ({length} vs. {max})");
    Error::status(Code::ResourceExhausted, text)
}

/// Returns the RPC's outcome if these headers or trailers contain a gRPC status.
fn outcome(headers: &HeaderMap) -> Option<Result<()>> {
    // tonic panics if `grpc-status-details-bin` is not valid base64, so pass it only these two headers.
    let status_headers = [Status::GRPC_STATUS, Status::GRPC_MESSAGE].into_iter();
    let status_headers =
        status_headers.filter_map(|name| Some((name.clone(), headers.get(name)?.clone())));
    Status::from_header_map(&status_headers.collect()).map(|status| match status.code() {
        Code::Ok => Ok(()),
        code => {
            status_details::record(headers);
            Err(Error::status(code, status.message()))
        }
    })
}

/// Converts an HTTP error from a proxy in front of the member, such as nginx.
fn http_error(status: StatusCode) -> Error {
    let code = match status.as_u16() {
        429 | 502..=504 => Code::Unavailable,
        _ => Code::Unknown,
    };
    Error::status(
        code,
        format!("the server has answered with the HTTP status {status}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_details_do_not_hide_a_status() {
        let trailers = [
            ("grpc-status", "14"),
            ("grpc-message", "no%20way"),
            ("grpc-status-details-bin", "?!"),
        ];
        let trailers = trailers.map(|(name, text)| (name.parse().unwrap(), text.parse().unwrap()));
        let error = outcome(&HeaderMap::from_iter(trailers))
            .unwrap()
            .unwrap_err();
        assert!(
            error.is_transient() && error.has_message("no way"),
            "{error:?}"
        );
    }
}

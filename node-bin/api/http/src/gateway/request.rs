//! Reads a request body and converts its JSON documents to protobuf messages.
//!
//! Invariant: once a document turns out to be large, reading pauses until the in-flight budget has granted memory for
//! the document.

use axum::body::{Body, BodyDataStream};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, future::OptionFuture, stream};
use http::{HeaderMap, header::CONTENT_LENGTH};
use node_admission::{in_flight::Account, offload::Offload};
use node_grpc::{
    body_buffer::RequestPermit,
    error::{Result, ServerError},
    frames::{RequestMessages, too_large},
};
use node_schema::Message;
use tokio::time::timeout;
use tonic::Code;

use super::{BODY_TIMEOUT, MAX_INLINE_BYTES, documents::DocumentSplitter, from_json};

/// Maximum size of a JSON document, as a multiple of the message size limit. Base64 makes the data a third larger, and
/// the remaining margin allows for escape sequences and whitespace.
const JSON_SIZE_FACTOR: usize = 4;
/// Maximum size of a document that is read without a memory permit.
const MAX_UNCOUNTED_BYTES: usize = 8 << 10;
/// The size assumed for a large document of unknown length. It matches the JSON form of the largest request allowed by
/// default.
const ASSUMED_DOCUMENT_BYTES: usize = 2 << 20;

/// Reads the requests of one RPC.
pub(super) struct RequestReader {
    pub(super) message: &'static Message,
    /// Maximum message size, in bytes.
    pub(super) max_bytes: usize,
    pub(super) account: Account,
}

impl RequestReader {
    fn max_json_bytes(&self) -> usize {
        self.max_bytes.saturating_mul(JSON_SIZE_FACTOR)
    }

    /// Reads the message of a unary request.
    pub(super) async fn read_unary(
        self,
        offload: &Offload,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<RequestMessages> {
        let content_length = headers.get(CONTENT_LENGTH);
        let content_length = content_length.and_then(|length| length.to_str().ok()?.parse().ok());
        let (json, permit) = self.read_document(content_length, body).await?;
        let message = if json.len() <= MAX_INLINE_BYTES {
            self.convert(&json)?
        } else {
            let convert = move || self.convert(&json);
            offload.converters().run(convert).await??
        };
        Ok(match permit {
            None => RequestMessages::Read(message),
            // The stream holds the permit until the RPC drops it.
            Some(permit) => {
                let message =
                    stream::iter([message]).scan(permit, |_, message| async { Some(Ok(message)) });
                RequestMessages::Messages(message.boxed())
            }
        })
    }

    /// Reads the message of a single request from a body that may stay open, such as a WebSocket. Returns `None` if the
    /// body is empty.
    pub(super) async fn read_first(self, body: Body) -> Result<Option<Bytes>> {
        let mut body = body.into_data_stream();
        let mut documents = DocumentSplitter::new(self.max_json_bytes());
        let result = timeout(BODY_TIMEOUT, self.next(&mut body, &mut documents)).await;
        result.map_err(|_| ServerError::DeadlineExceeded)?
    }

    /// Reads a whole body.
    async fn read_document(
        &self,
        content_length: Option<usize>,
        body: Body,
    ) -> Result<(BytesMut, Option<RequestPermit>)> {
        let mut body = body.into_data_stream();
        let mut json = BytesMut::new();
        let mut permit = None;
        let expected_len = content_length
            .unwrap_or(ASSUMED_DOCUMENT_BYTES)
            .min(self.max_json_bytes());
        loop {
            if permit.is_none() && content_length.unwrap_or(json.len()) > MAX_UNCOUNTED_BYTES {
                if let Err(error) = permit
                    .insert(RequestPermit::new(&self.account, expected_len))
                    .granted()
                    .await
                {
                    let _ = timeout(BODY_TIMEOUT, self.discard(body)).await;
                    return Err(error);
                }
                json.reserve(content_length.map_or(0, |_| expected_len));
            }
            let chunk = timeout(BODY_TIMEOUT, next_chunk(&mut body, &mut permit, json.len())).await;
            let Some(chunk) = chunk.map_err(|_| ServerError::DeadlineExceeded)?? else {
                break;
            };
            if json.len() + chunk.len() > self.max_json_bytes() {
                return Err(too_large(self.max_json_bytes(), self.max_bytes));
            }
            json.extend_from_slice(&chunk);
            if let Some(permit) = &mut permit {
                permit.resize(expected_len.max(json.len()));
            }
        }
        if let Some(permit) = &mut permit {
            permit.resize(json.len());
        }
        Ok((json, permit))
    }

    /// Reads and discards the rest of a rejected request. A client that cannot finish sending its body would report
    /// that failure instead of our response.
    async fn discard(&self, mut body: BodyDataStream) {
        let mut remaining = self.max_json_bytes();
        while remaining > 0
            && let Some(Ok(chunk)) = body.next().await
        {
            remaining = remaining.saturating_sub(chunk.len());
        }
    }

    /// Reads the messages of a streaming request as they arrive.
    pub(super) fn stream(self, body: Body) -> RequestMessages {
        let documents = DocumentSplitter::new(self.max_json_bytes());
        let state = (self, body.into_data_stream(), documents);
        let messages = stream::try_unfold(state, |(reader, mut body, mut documents)| async {
            let next = reader.next(&mut body, &mut documents).await?;
            Ok(next.map(|message| (message, (reader, body, documents))))
        });
        RequestMessages::Messages(messages.boxed())
    }

    async fn next(
        &self,
        body: &mut BodyDataStream,
        documents: &mut DocumentSplitter,
    ) -> Result<Option<Bytes>> {
        let mut permit: Option<RequestPermit> = None;
        loop {
            if let Some(json) = documents.next().map_err(|error| invalid_argument(&error))? {
                if permit.is_some() {
                    documents.shrink();
                }
                return self.convert(&json).map(Some);
            }
            if documents.unread_bytes() > MAX_UNCOUNTED_BYTES {
                let permit = permit.get_or_insert_with(|| {
                    RequestPermit::new(&self.account, ASSUMED_DOCUMENT_BYTES)
                });
                permit.granted().await?;
                permit.resize(ASSUMED_DOCUMENT_BYTES.max(documents.unread_bytes()));
            }
            match next_chunk(body, &mut permit, documents.unread_bytes()).await? {
                Some(chunk) => documents.push(&chunk),
                None => {
                    documents
                        .finish()
                        .map_err(|error| invalid_argument(&error))?;
                    return Ok(None);
                }
            }
        }
    }

    /// Converts a JSON document to a message.
    fn convert(&self, json: &[u8]) -> Result<Bytes> {
        let encoded =
            from_json::read(self.message, json).map_err(|error| invalid_argument(&error))?;
        if encoded.len() > self.max_bytes {
            return Err(too_large(encoded.len(), self.max_bytes));
        }
        Ok(encoded)
    }
}

/// Reads the next chunk of a body. `received_bytes` is the length of the current document so far.
async fn next_chunk(
    body: &mut BodyDataStream,
    permit: &mut Option<RequestPermit>,
    received_bytes: usize,
) -> Result<Option<Bytes>> {
    let stalled = OptionFuture::from(permit.as_mut().map(|permit| permit.stalled(received_bytes)));
    tokio::select! {
        biased;
        chunk = body.next() => chunk.transpose().map_err(|_| ServerError::Canceled),
        Some(()) = stalled => Err(ServerError::DeadlineExceeded),
    }
}

fn invalid_argument(error: &dyn std::error::Error) -> ServerError {
    ServerError::Grpc(Code::InvalidArgument, error.to_string())
}

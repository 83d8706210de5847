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
    error::{Result, ServerError},
    frames::{RequestMessages, too_large},
    intake::RequestPermit,
};
use node_schema::Message;
use tokio::time::timeout;
use tonic::Code;

use super::{BODY_DEADLINE, SMALL_BYTES_MAX, documents::Documents, from_json};

/// Maximum size of a JSON document, as a multiple of the message size limit. Base64 makes the data a third larger, and
/// the remaining margin allows for escape sequences and whitespace.
const JSON_FACTOR: usize = 4;
/// Maximum size of a document that is read without a memory permit.
const UNCOUNTED_BYTES_MAX: usize = 8 << 10;
/// The size assumed for a large document of unknown length. It matches the JSON form of the largest request allowed by
/// default.
const UNKNOWN_BYTES: usize = 2 << 20;

/// Reads the requests of one RPC.
pub(super) struct Reader {
    pub(super) message: &'static Message,
    /// Maximum message size, in bytes.
    pub(super) bytes_max: usize,
    pub(super) account: Account,
}

impl Reader {
    fn json_max(&self) -> usize {
        self.bytes_max.saturating_mul(JSON_FACTOR)
    }

    /// Reads the message of a unary request.
    pub(super) async fn only(
        self,
        offload: &Offload,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<RequestMessages> {
        let announced = headers.get(CONTENT_LENGTH);
        let announced = announced.and_then(|length| length.to_str().ok()?.parse().ok());
        let (json, room) = self.document(announced, body).await?;
        let message = if json.len() <= SMALL_BYTES_MAX {
            self.convert(&json)?
        } else {
            let convert = move || self.convert(&json);
            offload.converters().run(convert).await??
        };
        Ok(match room {
            None => RequestMessages::Read(message),
            // The stream holds the permit until the RPC drops it.
            Some(room) => {
                let message =
                    stream::iter([message]).scan(room, |_, message| async { Some(Ok(message)) });
                RequestMessages::Messages(message.boxed())
            }
        })
    }

    /// Reads the message of a single request from a body that may stay open, such as a WebSocket. Returns `None` if the
    /// body is empty.
    pub(super) async fn first(self, body: Body) -> Result<Option<Bytes>> {
        let mut body = body.into_data_stream();
        let mut documents = Documents::new(self.json_max());
        let read = timeout(BODY_DEADLINE, self.next(&mut body, &mut documents)).await;
        read.map_err(|_| ServerError::DeadlineExceeded)?
    }

    /// Reads a whole body.
    async fn document(
        &self,
        announced: Option<usize>,
        body: Body,
    ) -> Result<(BytesMut, Option<RequestPermit>)> {
        let mut body = body.into_data_stream();
        let mut json = BytesMut::new();
        let mut room = None;
        let expected = announced.unwrap_or(UNKNOWN_BYTES).min(self.json_max());
        loop {
            if room.is_none() && announced.unwrap_or(json.len()) > UNCOUNTED_BYTES_MAX {
                if let Err(error) = room
                    .insert(RequestPermit::new(&self.account, expected))
                    .granted()
                    .await
                {
                    let _ = timeout(BODY_DEADLINE, self.discard(body)).await;
                    return Err(error);
                }
                json.reserve(announced.map_or(0, |_| expected));
            }
            let piece = timeout(BODY_DEADLINE, next_piece(&mut body, &mut room, json.len())).await;
            let Some(piece) = piece.map_err(|_| ServerError::DeadlineExceeded)?? else {
                break;
            };
            if json.len() + piece.len() > self.json_max() {
                return Err(too_large(self.json_max(), self.bytes_max));
            }
            json.extend_from_slice(&piece);
            if let Some(room) = &mut room {
                room.resize(expected.max(json.len()));
            }
        }
        if let Some(room) = &mut room {
            room.resize(json.len());
        }
        Ok((json, room))
    }

    /// Reads and discards the rest of a rejected request. A client that cannot finish sending its body would report
    /// that failure instead of our response.
    async fn discard(&self, mut body: BodyDataStream) {
        let mut left = self.json_max();
        while left > 0
            && let Some(Ok(piece)) = body.next().await
        {
            left = left.saturating_sub(piece.len());
        }
    }

    /// Reads the messages of a streaming request as they arrive.
    pub(super) fn stream(self, body: Body) -> RequestMessages {
        let documents = Documents::new(self.json_max());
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
        documents: &mut Documents,
    ) -> Result<Option<Bytes>> {
        let mut room: Option<RequestPermit> = None;
        loop {
            if let Some(json) = documents.next().map_err(|error| invalid(&error))? {
                if room.is_some() {
                    documents.shrink();
                }
                return self.convert(&json).map(Some);
            }
            if documents.unread() > UNCOUNTED_BYTES_MAX {
                let room =
                    room.get_or_insert_with(|| RequestPermit::new(&self.account, UNKNOWN_BYTES));
                room.granted().await?;
                room.resize(UNKNOWN_BYTES.max(documents.unread()));
            }
            match next_piece(body, &mut room, documents.unread()).await? {
                Some(piece) => documents.push(&piece),
                None => {
                    documents.finish().map_err(|error| invalid(&error))?;
                    return Ok(None);
                }
            }
        }
    }

    /// Converts a JSON document to a message.
    fn convert(&self, json: &[u8]) -> Result<Bytes> {
        let read = from_json::read(self.message, json).map_err(|error| invalid(&error))?;
        if read.len() > self.bytes_max {
            return Err(too_large(read.len(), self.bytes_max));
        }
        Ok(read)
    }
}

/// Reads the next chunk of a body. `received` is the length of the current document so far.
async fn next_piece(
    body: &mut BodyDataStream,
    room: &mut Option<RequestPermit>,
    received: usize,
) -> Result<Option<Bytes>> {
    let stalled = OptionFuture::from(room.as_mut().map(|room| room.stalled(received)));
    tokio::select! {
        biased;
        piece = body.next() => piece.transpose().map_err(|_| ServerError::Canceled),
        Some(()) = stalled => Err(ServerError::DeadlineExceeded),
    }
}

fn invalid(error: &dyn std::error::Error) -> ServerError {
    ServerError::Grpc(Code::InvalidArgument, error.to_string())
}

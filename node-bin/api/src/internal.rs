//! Entry points to the private parsers of this crate, for the fuzz targets. They may change in any version.

use std::io;

use bytes::Bytes;
use node_schema::Message;
use tokio::io::AsyncRead;

use crate::{
    client_port::opening,
    http::gateway::{documents::Documents, from_json, to_json},
};

/// The bytes that `h2` gets for those of a client.
pub async fn with_valid_authorities(client: impl AsyncRead + Unpin) -> io::Result<impl AsyncRead> {
    let (_, opened) = opening::open(client).await?;
    Ok(opened.with_valid_authorities())
}

/// The documents of a streaming request, and whether they are all of it.
pub fn documents<'a>(
    pieces: impl Iterator<Item = &'a [u8]>,
    bytes_max: usize,
) -> (Vec<Bytes>, bool) {
    let (mut documents, mut found) = (Documents::new(bytes_max), Vec::new());
    for piece in pieces {
        documents.push(piece);
        while let Some(next) = documents.next().transpose() {
            let Ok(document) = next else {
                return (found, false);
            };
            found.push(document);
        }
    }
    (found, documents.finish().is_ok())
}

/// A message in protobuf, from its JSON.
pub fn from_json(message: &'static Message, json: &[u8]) -> Option<Bytes> {
    from_json::read(message, json).ok()
}

/// A message in JSON, from its protobuf.
pub fn to_json(message: &Message, bytes: &[u8]) -> Option<Vec<u8>> {
    let mut json = Vec::new();
    to_json::write(message, bytes, &mut json).ok()?;
    Some(json)
}

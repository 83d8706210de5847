//! Exposes the gateway's private parsers to the fuzz targets.

use bytes::Bytes;
use node_schema::Message;

use crate::gateway::{documents::DocumentSplitter, from_json, to_json};

/// Splits a streaming request body into documents. Also returns whether the entire body was valid.
pub fn documents<'a>(
    chunks: impl Iterator<Item = &'a [u8]>,
    max_bytes: usize,
) -> (Vec<Bytes>, bool) {
    let mut splitter = DocumentSplitter::new(max_bytes);
    let mut documents = Vec::new();
    for chunk in chunks {
        splitter.push(chunk);
        while let Some(next) = splitter.next().transpose() {
            let Ok(document) = next else {
                return (documents, false);
            };
            documents.push(document);
        }
    }
    (documents, splitter.finish().is_ok())
}

/// Converts a message from JSON to protobuf.
pub fn from_json(message: &'static Message, json: &[u8]) -> Option<Bytes> {
    from_json::read(message, json).ok()
}

/// Converts a message from protobuf to JSON.
pub fn to_json(message: &Message, bytes: &[u8]) -> Option<Vec<u8>> {
    let mut json = Vec::new();
    to_json::write(message, bytes, &mut json).ok()?;
    Some(json)
}

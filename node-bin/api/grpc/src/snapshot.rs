//! Streams the database file, for `etcdctl snapshot save` (etcd: v3rpc/maintenance.go, `Snapshot`).
//!
//! Each chunk is read, hashed and encoded while the previous one is being sent.
//!
//! Invariant: at most three chunks are in memory at a time.

use std::io;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use kvstore::{Image, pb::etcdserverpb::SnapshotResponse};
use node_admission::offload::Offload;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len},
};

use super::{
    error::{Result, ServerError},
    frames,
    stream::Responses,
};

/// Number of bytes read from the file at a time.
const CHUNK_BYTES: u64 = 1 << 20;
/// Memory for the two chunks that have not been handed to the client port yet.
pub(crate) const BUFFERED_BYTES: usize = 2 * CHUNK_BYTES as usize;
/// Number of file bytes per message. Clients accept at least 4 MiB, but smaller messages keep progress bars smooth and
/// stay in the CPU cache until they are hashed.
const MESSAGE_BYTES: u64 = 128 << 10;
/// Field number of `blob` in [`SnapshotResponse`].
const BLOB_FIELD: u32 = 3;

/// Sends the entire file, followed by its SHA-256. `version` is the storage schema version.
pub(crate) async fn send_database(
    offload: &Offload,
    image: Image,
    version: String,
    responses: &Responses<SnapshotResponse>,
) -> Result<()> {
    let mut reader = SnapshotReader {
        image,
        offset: 0,
        digest: Context::new(&SHA256),
        fields: SnapshotResponse {
            version,
            ..SnapshotResponse::default()
        },
    };
    let mut chunk;
    (reader, chunk) = reader.next_chunk(offload).await?;
    while !chunk.is_empty() {
        let send_future = responses.send_encoded(chunk);
        let (next, ()) = tokio::try_join!(reader.next_chunk(offload), send_future)?;
        (reader, chunk) = next;
    }
    let checksum_response = SnapshotResponse {
        blob: Bytes::copy_from_slice(reader.digest.finish().as_ref()),
        remaining_bytes: 0,
        ..reader.fields
    };
    responses.send(&checksum_response).await
}

/// Progress of reading the file.
struct SnapshotReader {
    image: Image,
    offset: u64,
    digest: Context,
    /// The fields of the next response, except for `blob`.
    fields: SnapshotResponse,
}

impl SnapshotReader {
    /// Reads the next chunk on an offload thread and returns it as framed responses. The result is empty at the end of
    /// the file.
    async fn next_chunk(self, offload: &Offload) -> Result<(SnapshotReader, BytesMut)> {
        let result = offload.disk().run(move || self.read()).await?;
        result.map_err(|error| ServerError::Other(format!("reading the database: {error}")))
    }

    fn read(mut self) -> io::Result<(SnapshotReader, BytesMut)> {
        let end = self.image.bytes();
        let chunk_end = end.min(self.offset + CHUNK_BYTES);
        let bytes = (chunk_end - self.offset) as usize;
        // Leave room for the other fields of each response.
        let mut chunk = BytesMut::with_capacity(bytes + bytes / 64);
        while self.offset < chunk_end {
            let length = MESSAGE_BYTES.min(end - self.offset);
            self.fields.remaining_bytes = end - self.offset - length;
            self.append(length as usize, &mut chunk)?;
            self.offset += length;
        }
        Ok((self, chunk))
    }

    /// Appends one response to `chunk`. The file is read directly into that buffer, because an extra copy would cost as
    /// much as hashing the data.
    fn append(&mut self, length: usize, chunk: &mut BytesMut) -> io::Result<()> {
        let field_len = key_len(BLOB_FIELD) + encoded_len_varint(length as u64) + length;
        let encode = |chunk: &mut BytesMut| {
            self.fields.encode_raw(chunk);
            encode_key(BLOB_FIELD, WireType::LengthDelimited, chunk);
            encode_varint(length as u64, chunk);
        };
        frames::append(self.fields.encoded_len() + field_len, encode, chunk);
        let blob_offset = chunk.len();
        chunk.resize(blob_offset + length, 0);
        self.image.read(self.offset, &mut chunk[blob_offset..])?;
        self.digest.update(&chunk[blob_offset..]);
        Ok(())
    }
}

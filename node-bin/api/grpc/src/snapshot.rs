//! Streams the database file, for `etcdctl snapshot save` (etcd: v3rpc/maintenance.go, `Snapshot`).
//!
//! Each chunk is read, hashed and encoded while the previous one is being sent.
//!
//! Invariant: at most three chunks are in memory at a time.

use std::io;

use bytes::{Bytes, BytesMut};
use kvstore::{Image, pb::etcdserverpb::SnapshotResponse};
use node_admission::offload::Offload;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len},
};
use ring::digest::{Context, SHA256};

use super::{
    error::{Result, ServerError},
    frames,
    stream::Responses,
};

/// Number of bytes read from the file at a time.
const PIECE_BYTES: u64 = 1 << 20;
/// Memory for the two chunks that have not been handed to the client port yet.
pub(crate) const HELD_BYTES: usize = 2 * PIECE_BYTES as usize;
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
    let mut reading = Reading {
        image,
        at: 0,
        sum: Context::new(&SHA256),
        fields: SnapshotResponse {
            version,
            ..SnapshotResponse::default()
        },
    };
    let mut piece;
    (reading, piece) = reading.next(offload).await?;
    while !piece.is_empty() {
        let sending = responses.send_encoded(piece);
        let (next, ()) = tokio::try_join!(reading.next(offload), sending)?;
        (reading, piece) = next;
    }
    let sum = SnapshotResponse {
        blob: Bytes::copy_from_slice(reading.sum.finish().as_ref()),
        remaining_bytes: 0,
        ..reading.fields
    };
    responses.send(&sum).await
}

/// Progress of reading the file.
struct Reading {
    image: Image,
    at: u64,
    sum: Context,
    /// The fields of the next response, except for `blob`.
    fields: SnapshotResponse,
}

impl Reading {
    /// Reads the next chunk on an offload thread and returns it as framed responses. The result is empty at the end of
    /// the file.
    async fn next(self, offload: &Offload) -> Result<(Reading, BytesMut)> {
        let read = offload.disk().try_run(move || self.read()).await?;
        read.map_err(|error| ServerError::Other(format!("reading the database: {error}")))
    }

    fn read(mut self) -> io::Result<(Reading, BytesMut)> {
        let end = self.image.bytes();
        let piece_end = end.min(self.at + PIECE_BYTES);
        let bytes = (piece_end - self.at) as usize;
        // Leave room for the other fields of each response.
        let mut piece = BytesMut::with_capacity(bytes + bytes / 64);
        while self.at < piece_end {
            let length = MESSAGE_BYTES.min(end - self.at);
            self.fields.remaining_bytes = end - self.at - length;
            self.append(length as usize, &mut piece)?;
            self.at += length;
        }
        Ok((self, piece))
    }

    /// Appends one response to `piece`. The file is read directly into that buffer, because an extra copy would cost as
    /// much as hashing the data.
    fn append(&mut self, length: usize, piece: &mut BytesMut) -> io::Result<()> {
        let field = key_len(BLOB_FIELD) + encoded_len_varint(length as u64) + length;
        let encode = |piece: &mut BytesMut| {
            self.fields.encode_raw(piece);
            encode_key(BLOB_FIELD, WireType::LengthDelimited, piece);
            encode_varint(length as u64, piece);
        };
        frames::append(self.fields.encoded_len() + field, encode, piece);
        let blob = piece.len();
        piece.resize(blob + length, 0);
        self.image.read(self.at, &mut piece[blob..])?;
        self.sum.update(&piece[blob..]);
        Ok(())
    }
}

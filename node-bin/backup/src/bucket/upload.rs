//! A single attempt to store an object in S3, as one request or as a multipart upload.

use std::{
    io::{self, ErrorKind, Write},
    mem,
};

use object_store::{
    MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, aws::AmazonS3, path::Path,
};

use super::{Content, runtime::Runtime};

/// Objects up to this size are uploaded in a single request.
const MIN_PART_BYTES: usize = 8 << 20;
/// S3 allows 10 000 parts. The rest is a margin for incompressible data, which grows slightly when it is sealed.
const MAX_PARTS: u64 = 9000;

/// The part size for an object of about this size.
fn part_bytes(expected_bytes: u64) -> usize {
    (expected_bytes.div_ceil(MAX_PARTS) as usize).max(MIN_PART_BYTES)
}

/// Uploads an object and returns whether it is new. `mode` does not apply to multipart uploads.
pub(super) fn upload(
    runtime: &Runtime,
    store: &AmazonS3,
    path: &Path,
    mode: PutMode,
    expected_bytes: u64,
    content: Content<'_>,
) -> io::Result<bool> {
    let mut upload = Upload {
        runtime,
        store,
        path,
        part_bytes: part_bytes(expected_bytes),
        buffer: Vec::new(),
        parts: None,
        has_failed: false,
    };
    let outcome = content(&mut upload).and_then(|()| upload.finish(mode));
    if let (Err(_), Some(parts)) = (&outcome, &mut upload.parts) {
        // Aborting is best effort. Leftover parts do not form an object, and a lifecycle rule can remove them.
        let _ = runtime.wait(parts.abort());
    }
    outcome
}

/// An upload in progress, which buffers one part in memory.
struct Upload<'a> {
    runtime: &'a Runtime,
    store: &'a AmazonS3,
    path: &'a Path,
    part_bytes: usize,
    buffer: Vec<u8>,
    parts: Option<Box<dyn MultipartUpload>>,
    /// Whether a write has failed. Later writes are then rejected, because some encoders write again when they are
    /// dropped.
    has_failed: bool,
}

impl Upload<'_> {
    fn send_part(&mut self) -> io::Result<()> {
        if mem::replace(&mut self.has_failed, true) {
            return Err(io::Error::other(
                "an earlier part of the multipart upload failed",
            ));
        }
        let parts = match &mut self.parts {
            Some(parts) => parts,
            none => none.insert(self.runtime.wait(self.store.put_multipart(self.path))?),
        };
        (self.runtime).wait(parts.put_part(mem::take(&mut self.buffer).into()))?;
        self.has_failed = false;
        Ok(())
    }

    fn finish(&mut self, mode: PutMode) -> io::Result<bool> {
        if self.parts.is_some() {
            self.send_part()?;
        }
        if let Some(parts) = &mut self.parts {
            return self.runtime.wait(parts.complete()).map(|_| true);
        }
        let bytes = mem::take(&mut self.buffer).into();
        match (self.runtime).wait(self.store.put_opts(self.path, bytes, mode.into())) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            outcome => outcome.map(|_| true),
        }
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == self.part_bytes && !bytes.is_empty() {
            self.send_part()?;
        }
        // Some services require parts of equal size.
        let len = bytes.len().min(self.part_bytes - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multipart_upload_parts_grow_only_to_stay_within_10_000_parts() {
        assert_eq!(part_bytes(64 << 30), MIN_PART_BYTES);
        for bytes in [0, 70 << 30, 78 << 30, 79 << 30, 1 << 40] {
            let sealed: u64 = bytes + bytes / 20;
            assert!(sealed.div_ceil(part_bytes(bytes) as u64) <= 10_000);
        }
    }
}

//! A single attempt to store an object in S3, as one request or as a multipart upload.

use std::{
    io::{self, ErrorKind, Write},
    mem,
};

use object_store::{
    MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, aws::AmazonS3, path::Path,
};

use super::{Content, runtime::Runtime};

/// Larger objects are uploaded in parts of this size. S3 allows 10 000 parts, which limits an object to about 78 GiB.
const PART_BYTES: usize = 8 << 20;

/// Uploads an object and returns whether it is new. `mode` does not apply to multipart uploads.
pub(super) fn upload(
    runtime: &Runtime,
    store: &AmazonS3,
    path: &Path,
    mode: PutMode,
    content: Content<'_>,
) -> io::Result<bool> {
    let mut upload = Upload {
        runtime,
        store,
        path,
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
        if self.buffer.len() == PART_BYTES && !bytes.is_empty() {
            self.send_part()?;
        }
        // Some services require parts of equal size.
        let taken = bytes.len().min(PART_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

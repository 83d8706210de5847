//! A bucket of S3, or of a service with its API.
//!
//! Requests run on the caller's thread, with a runtime of their own. So hashing and TLS never delay the member's clients.

use std::{
    io::{self, ErrorKind, Write},
    mem,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::{
    Error, MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, Checksum},
    path::Path,
};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use transport_http::{
    SharedRecorder,
    net::{Connector, PeerUrl},
    tls::{Tls, TlsConnector, TlsSettings},
};

use super::{
    Bucket, Content, Environment, Sink, Visitor,
    credentials::{Credentials, printable},
    http::Endpoint,
};
use crate::{
    error::BackupError,
    name::{HistoryId, Name},
};

/// Larger objects are uploaded in parts of this size. S3 allows 10 000 parts, which makes 80 GiB.
const PART_BYTES: usize = 8 << 20;
/// Retries of one request, and the time in which they may begin. The sender repeats a failed upload too.
const RETRIES_MAX: usize = 3;
const RETRY_DEADLINE: Duration = Duration::from_secs(30);
/// Longest text of an error. It may contain a whole page of the server.
const ERROR_CHARS_MAX: usize = 1000;

pub(super) struct S3 {
    store: AmazonS3,
    /// For `info`. After a lost response, a retry would find the object that the first request has created.
    without_retries: AmazonS3,
    root: Path,
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    abort: CancellationToken,
}

impl S3 {
    /// `place` is `bucket/path`.
    pub(super) fn open(
        place: &str,
        environment: Environment<'_>,
        mut network: Arc<dyn Connector>,
        abort: CancellationToken,
    ) -> Result<S3, BackupError> {
        let (bucket, root) = place.split_once('/').unwrap_or((place, ""));
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let is_named = bucket.starts_with(char::is_alphanumeric) && bucket.bytes().all(is_plain);
        let root = Path::parse(root)
            .ok()
            .filter(|_| is_named && !root.contains('?'));
        let root = root.ok_or(BackupError::Url)?;
        let endpoint = environment("AWS_ENDPOINT_URL").ok_or(BackupError::NoEndpoint)?;
        let (endpoint, url) = parse_endpoint(&endpoint).ok_or(BackupError::Endpoint)?;
        let credentials = Credentials::find(environment)?;
        let region = environment("AWS_REGION").or_else(|| environment("AWS_DEFAULT_REGION"));
        let region = printable("the region", region.unwrap_or_else(|| "us-east-1".into()))?;
        if url.is_https() {
            let settings = TlsSettings {
                trusted_ca_file: environment("AWS_CA_BUNDLE").map(Into::into),
                ..TlsSettings::default()
            };
            let tls = Tls::load(settings, &SharedRecorder::default())?;
            network = Arc::new(TlsConnector::over(network, tls));
        }
        let builder = AmazonS3Builder::new()
            .with_endpoint(endpoint)
            .with_credentials(Arc::new(credentials))
            .with_bucket_name(bucket)
            .with_region(region)
            // A bucket with object lock refuses uploads without a checksum.
            .with_checksum_algorithm(Checksum::SHA256)
            // Some services cannot delete in bulk.
            .with_disable_bulk_delete(true);
        let client = |max_retries| {
            // Only a retry gets past a kept connection that the server has closed, as MinIO does after status 412.
            let endpoint = Endpoint::new(url.clone(), network.clone(), max_retries > 0);
            let builder = builder.clone().with_http_connector(endpoint);
            let builder = builder.with_retry(RetryConfig {
                max_retries,
                retry_timeout: RETRY_DEADLINE,
                ..RetryConfig::default()
            });
            (builder.build()).map_err(|error| BackupError::Client(classified(error)))
        };
        let runtime = Builder::new_current_thread().enable_all().build();
        Ok(S3 {
            store: client(RETRIES_MAX)?,
            without_retries: client(0)?,
            root,
            runtime: Some(runtime.map_err(BackupError::Client)?),
            abort,
        })
    }

    fn path(&self, name: impl ToString) -> Path {
        let name = Path::from(name.to_string());
        self.root.parts().chain(name.parts()).collect()
    }

    fn wait<T>(&self, request: impl Future<Output = Result<T, Error>>) -> io::Result<T> {
        let request = self.abort.run_until_cancelled(request);
        match self.runtime.as_ref().and_then(|own| own.block_on(request)) {
            Some(outcome) => outcome.map_err(classified),
            None => Err(io::Error::other("the member stops")),
        }
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        // A plain drop panics in an async task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The endpoint as requests spell it, and with its port.
fn parse_endpoint(text: &str) -> Option<(String, PeerUrl)> {
    // Signatures have the host in lower case, and no default port.
    let text = text.trim_end_matches('/').to_ascii_lowercase();
    let port = match text.split_once("://")?.0 {
        "http" => ":80",
        "https" => ":443",
        _ => return None,
    };
    let url = PeerUrl::parse(&text).or_else(|_| PeerUrl::parse(&format!("{text}{port}")));
    Some((text.strip_suffix(port).unwrap_or(&text).into(), url.ok()?))
}

fn classified(error: Error) -> io::Error {
    let kind = match error {
        Error::NotFound { .. } => ErrorKind::NotFound,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => {
            ErrorKind::PermissionDenied
        }
        _ => ErrorKind::Other,
    };
    let text = error.to_string().replace(char::is_control, " ");
    // The rest of S3's answer only repeats the request, perhaps with its token.
    let text = text
        .split_inclusive("</Message>")
        .next()
        .unwrap_or_default();
    io::Error::new(kind, text.chars().take(ERROR_CHARS_MAX).collect::<String>())
}

/// An object on its way. It holds one part in memory.
struct Upload<'a> {
    s3: &'a S3,
    store: &'a AmazonS3,
    path: Path,
    buffer: Vec<u8>,
    parts: Option<Box<dyn MultipartUpload>>,
    /// Encoders write again when they are dropped after an error.
    has_failed: bool,
}

impl Upload<'_> {
    fn send_part(&mut self) -> io::Result<()> {
        if mem::replace(&mut self.has_failed, true) {
            return Err(io::Error::other("an earlier part has failed"));
        }
        let parts = match &mut self.parts {
            Some(parts) => parts,
            none => none.insert(self.s3.wait(self.store.put_multipart(&self.path))?),
        };
        self.s3
            .wait(parts.put_part(mem::take(&mut self.buffer).into()))?;
        self.has_failed = false;
        Ok(())
    }

    fn finish(&mut self) -> io::Result<bool> {
        if self.parts.is_some() {
            self.send_part()?;
        }
        if let Some(parts) = &mut self.parts {
            return self.s3.wait(parts.complete()).map(|_| true);
        }
        let (bytes, mode) = (mem::take(&mut self.buffer), PutMode::Create);
        self.s3.wait(async {
            match self
                .store
                .put_opts(&self.path, bytes.into(), mode.into())
                .await
            {
                // Status 409 has this variant too, but only says that another request is in progress.
                Err(Error::AlreadyExists { source, .. })
                    if matches!(
                        source.downcast_ref(),
                        Some(Error::Precondition { .. } | Error::NotModified { .. })
                    ) =>
                {
                    Ok(false)
                }
                outcome => outcome.map(|_| true),
            }
        })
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

impl Sink for S3 {
    fn create(&self, name: Name, content: Content<'_>) -> io::Result<bool> {
        let mut upload = Upload {
            s3: self,
            store: match name {
                Name::Info(_) => &self.without_retries,
                _ => &self.store,
            },
            path: self.path(name),
            buffer: Vec::new(),
            parts: None,
            has_failed: false,
        };
        let outcome = content(&mut upload).and_then(|()| upload.finish());
        if let (Err(_), Some(parts)) = (&outcome, &mut upload.parts) {
            // Parts are no object yet. If they stay, a lifecycle rule removes them.
            let _ = self.wait(parts.abort());
        }
        outcome
    }
}

impl Bucket for S3 {
    fn list(&self, history: Option<HistoryId>, visit: Visitor<'_>) -> io::Result<()> {
        let prefix = history.map_or_else(|| self.root.clone(), |history| self.path(history));
        self.wait(async {
            let mut objects = self.store.list(Some(&prefix));
            while let Some(object) = objects.try_next().await? {
                let below = object
                    .location
                    .prefix_match(&self.root)
                    .map(Path::from_iter);
                if let Some(name) = below.and_then(|below| Name::parse(below.as_ref()))
                    && !visit(name, object.size)
                {
                    break;
                }
            }
            Ok(())
        })
    }

    fn read(&self, name: Name, range: Range<u64>) -> io::Result<Bytes> {
        self.wait(self.store.get_range(&self.path(name), range))
    }

    fn delete(&self, name: Name) -> io::Result<()> {
        self.wait(self.store.delete(&self.path(name)))
    }
}

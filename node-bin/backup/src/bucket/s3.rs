//! A bucket on S3 or an S3-compatible service.
//!
//! Invariant: uploads omit an optional header only after the service has rejected that header, and has then accepted
//! the same object without it.

use std::{
    io::{self, ErrorKind},
    ops::Range,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::{
    ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, Checksum},
    path::Path,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    Bucket, Content, Sink, Visitor,
    failure::{classify_error, is_rejection},
    http::Client,
    runtime::Runtime,
    settings::Settings,
    upload::upload,
};
use crate::{
    error::BackupError,
    name::{HistoryId, Name},
};

/// Number of retries per request. The sender and the commands retry persistent failures themselves.
const MAX_RETRIES: usize = 3;
/// Pause before an object is written again. Google Cloud Storage and Cloudflare R2 allow only one write per second to
/// the same object name.
const REWRITE_DELAY: Duration = Duration::from_millis(1100);

/// The optional headers of an upload.
#[derive(Clone, Copy)]
struct Headers {
    /// Whether to send `If-None-Match`, which lets the sender detect that its objects were deleted. Backblaze B2
    /// rejects this header.
    is_conditional: bool,
    /// Whether to send a checksum. Buckets with object lock require one, but Cloudflare R2 rejects it for multipart
    /// uploads. The request signature covers the content either way.
    has_checksum: bool,
}

/// Header combinations, in the order they are tried.
#[rustfmt::skip]
const HEADERS: [Headers; 4] = [
    Headers { is_conditional: true, has_checksum: true },
    Headers { is_conditional: true, has_checksum: false },
    Headers { is_conditional: false, has_checksum: true },
    Headers { is_conditional: false, has_checksum: false },
];

pub(super) struct S3 {
    stores: Stores,
    /// Clients that never retry, used to upload `info`. After a lost response, a retry would find the object created by
    /// the first attempt and wrongly report that it already existed.
    without_retries: Stores,
    /// Index into [`HEADERS`] of the combination that the service accepts.
    accepted_headers: AtomicUsize,
    root: Path,
    /// A fallback client and prefix for listings, in case the objects are stored under [`Settings::bucket_prefixed_root`].
    listing_fallback: Option<(AmazonS3, Path)>,
    runtime: Runtime,
}

/// Two clients are needed, because checksums are a per-client setting in `object_store`.
struct Stores {
    plain: AmazonS3,
    with_checksum: AmazonS3,
}

impl S3 {
    pub(super) fn open(settings: Settings, abort: CancellationToken) -> Result<S3, BackupError> {
        let build = |builder: AmazonS3Builder| {
            (builder.build()).map_err(|error| BackupError::Client(classify_error(error)))
        };
        let builder_with_retries = |max_retries| {
            // Reuse connections only if retries are enabled, because the server may have closed them, as MinIO does
            // after a 412.
            let client = Client::new(settings.dialer.clone(), max_retries > 0);
            let retry = RetryConfig {
                max_retries,
                ..RetryConfig::default()
            };
            (settings.builder.clone().with_http_connector(client)).with_retry(retry)
        };
        let stores = |builder: AmazonS3Builder| {
            Ok::<_, BackupError>(Stores {
                plain: build(builder.clone())?,
                with_checksum: build(builder.with_checksum_algorithm(Checksum::SHA256))?,
            })
        };
        let mut listing_fallback = None;
        if let Some(root) = settings.bucket_prefixed_root.clone() {
            tracing::warn!(
                %root,
                "the host in AWS_ENDPOINT_URL starts with the bucket name, so the backup may be stored under an extra \
                 prefix; set AWS_VIRTUAL_HOSTED_STYLE_REQUEST to true if that host is the bucket's own address \
                  (BUCKET.s3.example.com), or to false if the bucket name belongs in the URL path"
            );
            let store = builder_with_retries(MAX_RETRIES).with_virtual_hosted_style_request(true);
            listing_fallback = Some((build(store)?, root));
        }
        Ok(S3 {
            stores: stores(builder_with_retries(MAX_RETRIES))?,
            without_retries: stores(builder_with_retries(0))?,
            accepted_headers: AtomicUsize::new(0),
            root: settings.root.clone(),
            listing_fallback,
            runtime: Runtime::new(abort).map_err(BackupError::Client)?,
        })
    }

    fn create_with(
        &self,
        headers: Headers,
        name: Name,
        bytes: u64,
        content: Content<'_>,
    ) -> io::Result<bool> {
        let is_info = matches!(name, Name::Info(_));
        let stores = if is_info {
            &self.without_retries
        } else {
            &self.stores
        };
        let store = if headers.has_checksum {
            &stores.with_checksum
        } else {
            &stores.plain
        };
        let mode = if headers.is_conditional {
            PutMode::Create
        } else {
            PutMode::Overwrite
        };
        let path = join_path(&self.root, name);
        let mut attempt = || upload(&self.runtime, store, &path, mode.clone(), bytes, content);
        for _ in 0..MAX_RETRIES {
            match attempt() {
                // This response guarantees that nothing was stored, so retrying is safe.
                Err(error) if is_info && error.kind() == ErrorKind::ResourceBusy => {}
                outcome => return outcome,
            }
            self.runtime.wait(async {
                sleep(REWRITE_DELAY).await;
                Ok(())
            })?;
        }
        attempt()
    }

    /// Lists objects, and returns whether any of them belongs to a backup.
    fn list_in(
        &self,
        store: &AmazonS3,
        root: &Path,
        history: Option<HistoryId>,
        visit: Visitor<'_>,
    ) -> io::Result<bool> {
        let prefix = history.map_or_else(|| root.clone(), |history| join_path(root, history));
        self.runtime.wait(async {
            let mut objects = store.list(Some(&prefix));
            let mut found_any = false;
            while let Some(object) = objects.try_next().await? {
                let rest = object.location.prefix_match(root).map(Path::from_iter);
                if let Some(name) = rest.and_then(|rest| Name::parse(rest.as_ref())) {
                    found_any = true;
                    if !visit(name, object.size) {
                        break;
                    }
                }
            }
            Ok(found_any)
        })
    }
}

fn join_path(root: &Path, name: impl ToString) -> Path {
    let name = Path::from(name.to_string());
    root.parts().chain(name.parts()).collect()
}

impl Sink for S3 {
    fn create(&self, name: Name, content: Content<'_>) -> io::Result<bool> {
        self.create_large(name, 0, content)
    }

    fn create_large(&self, name: Name, bytes: u64, content: Content<'_>) -> io::Result<bool> {
        let accepted_index = self.accepted_headers.load(Relaxed);
        let rejection = match self.create_with(HEADERS[accepted_index], name, bytes, content) {
            Err(error) if error.kind() == ErrorKind::Unsupported => error,
            outcome => return outcome,
        };
        for (index, headers) in HEADERS.into_iter().enumerate().skip(accepted_index + 1) {
            let is_new = match self.create_with(headers, name, bytes, content) {
                Err(error) if error.kind() == ErrorKind::Unsupported => continue,
                outcome => outcome?,
            };
            self.accepted_headers.fetch_max(index, Relaxed);
            tracing::info!(
                refusal = %rejection,
                if_none_match = headers.is_conditional,
                checksum = headers.has_checksum,
                "the S3 service rejected an optional header; backup uploads will omit it"
            );
            return Ok(is_new);
        }
        Err(rejection)
    }
}

impl Bucket for S3 {
    fn list(&self, history: Option<HistoryId>, visit: Visitor<'_>) -> io::Result<()> {
        let list_result = self.list_in(&self.stores.plain, &self.root, history, visit);
        // A virtual-hosted endpoint interprets a path-style listing as an object read, so retry a rejected listing in
        // virtual-hosted style. Other requests need no fallback, because they reach the same objects in either
        // addressing style.
        if let Some((store, root)) = &self.listing_fallback
            && list_result.as_ref().is_err_and(is_rejection)
        {
            match self.list_in(store, root, history, visit) {
                Ok(found_any) if found_any || history.is_some() => return Ok(()),
                Err(error) if !is_rejection(&error) => return Err(error),
                _ => {}
            }
        }
        list_result.map(drop)
    }

    fn read(&self, name: Name, range: Range<u64>) -> io::Result<Bytes> {
        let path = join_path(&self.root, name);
        (self.runtime).wait(self.stores.plain.get_range(&path, range))
    }

    fn delete(&self, name: Name) -> io::Result<()> {
        let path = join_path(&self.root, name);
        match self.runtime.wait(self.stores.plain.delete(&path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            outcome => outcome,
        }
    }
}

//! Object storage backends: a local directory or S3. All operations block.

mod credentials;
mod directory;
mod failure;
mod http;
mod listing;
mod runtime;
mod s3;
mod settings;
mod upload;
mod variables;

use std::{
    io::{self, Write},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use transport_http::net::Connector;

pub(crate) use self::failure::is_rejection;
pub use self::listing::without_invalid_names;
use crate::{
    error::BackupError,
    name::{HistoryId, Name},
};

/// Maximum number of objects in a listing. A listing of this size uses 400 MB of memory, and one member takes more than
/// a year to create that many objects.
pub(crate) const MAX_OBJECTS: usize = 10_000_000;

/// Looks up an environment variable.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;
/// Writes the bytes of an object.
pub(crate) type Content<'a> = &'a mut dyn FnMut(&mut dyn Write) -> io::Result<()>;
/// Receives an object's name and size. Returns whether to continue listing.
pub(crate) type Visitor<'a> = &'a mut dyn FnMut(Name, u64) -> bool;

/// The write-only bucket interface that the sender uses.
pub(crate) trait Sink: Send + Sync {
    /// Stores an object atomically and durably, and returns whether it is new. Names are unique, so an existing object
    /// can only come from an earlier attempt. A service that does not support conditional writes overwrites an existing
    /// object, and this method then returns `true`.
    ///
    /// `content` may be called again, and must then write the whole object again.
    fn create(&self, name: Name, content: Content<'_>) -> io::Result<bool>;

    /// Like [`create`](Self::create), for an object that can be about as large as `bytes`.
    fn create_large(&self, name: Name, _bytes: u64, content: Content<'_>) -> io::Result<bool> {
        self.create(name, content)
    }
}

/// The full bucket interface that the `backup` commands use.
pub(crate) trait Bucket: Sink {
    /// Visits the objects of one history, or of all histories, in any order. Skips objects that are not part of a
    /// backup.
    fn list(&self, history: Option<HistoryId>, visit: Visitor<'_>) -> io::Result<()>;

    fn read(&self, name: Name, range: Range<u64>) -> io::Result<Bytes>;

    /// Deletes an object. It is not an error if the object does not exist.
    fn delete(&self, name: Name) -> io::Result<()>;
}

/// Creates a bucket client without opening any connection or file, since those may be temporarily unavailable. S3
/// requests fail once `abort` is canceled.
pub(crate) fn open(
    url: &str,
    environment: Environment<'_>,
    network: Arc<dyn Connector>,
    abort: CancellationToken,
) -> Result<Arc<dyn Bucket>, BackupError> {
    // Treat empty variables as unset, since scripts and manifests often leave them empty.
    let environment = |name: &str| {
        let value = environment(name).map(|value| value.trim().to_owned());
        value.filter(|value| !value.is_empty())
    };
    match url.split_once("://") {
        Some(("file", path)) if path.starts_with('/') => {
            Ok(Arc::new(directory::DirBucket::new(path)))
        }
        Some(("s3", location)) => {
            let settings = settings::Settings::read(location, &environment, network)?;
            Ok(Arc::new(s3::S3::open(settings, abort)?))
        }
        _ => Err(BackupError::Url),
    }
}

//! Where objects are kept: a folder, or S3. All calls block.

mod credentials;
mod failure;
mod folder;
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

pub(crate) use self::failure::is_refusal;
use crate::{
    error::BackupError,
    name::{HistoryId, Name},
};

/// A listing of this many objects takes 400 MB of memory. One sender needs more than a year for them.
pub(crate) const OBJECTS_MAX: usize = 10_000_000;

/// Looks up a variable of the environment.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;
/// Writes the bytes of an object.
pub(crate) type Content<'a> = &'a mut dyn FnMut(&mut dyn Write) -> io::Result<()>;
/// Receives the name and the length of an object. Returns whether the listing goes on.
pub(crate) type Visitor<'a> = &'a mut dyn FnMut(Name, u64) -> bool;

/// All that the sender can do with a bucket.
pub(crate) trait Sink: Send + Sync {
    /// Stores an object durably, whole or not at all. Returns whether it is new. If it exists, an earlier attempt has
    /// stored it, because names are unique. A service without conditional writes replaces it, and calls it new.
    ///
    /// `content` may be called again, and must then write the whole object again.
    fn create(&self, name: Name, content: Content<'_>) -> io::Result<bool>;
}

/// What the commands can do with a bucket.
pub(crate) trait Bucket: Sink {
    /// Visits the objects of one history or of all, in any order. Skips objects that are not ours.
    fn list(&self, history: Option<HistoryId>, visit: Visitor<'_>) -> io::Result<()>;

    fn read(&self, name: Name, range: Range<u64>) -> io::Result<Bytes>;

    /// An object that is gone already is no error.
    fn delete(&self, name: Name) -> io::Result<()>;
}

/// Opens no connection and no file, because those can come and go. Requests to S3 fail after `abort`.
pub(crate) fn open(
    url: &str,
    environment: Environment<'_>,
    network: Arc<dyn Connector>,
    abort: CancellationToken,
) -> Result<Arc<dyn Bucket>, BackupError> {
    // Scripts and manifests leave variables empty.
    let environment = |name: &str| {
        let value = environment(name).map(|value| value.trim().to_owned());
        value.filter(|value| !value.is_empty())
    };
    match url.split_once("://") {
        Some(("file", path)) if path.starts_with('/') => Ok(Arc::new(folder::Folder::new(path))),
        Some(("s3", place)) => {
            let settings = settings::Settings::read(place, &environment, network)?;
            Ok(Arc::new(s3::S3::open(settings, abort)?))
        }
        _ => Err(BackupError::Url),
    }
}

//! Keeps the revocation list in sync with its file.
//!
//! etcd parses the file for every connection. Here it is parsed on a blocking thread, and only after it has changed. It is
//! reloaded independently of the other TLS files, so that a broken key never delays a revocation.
//!
//! Invariant: an outdated list never admits an incoming connection. While the file is unusable, every client certificate
//! is rejected, and while it is being read, new handshakes wait.

use std::{
    fmt,
    fs::{File, Metadata},
    mem,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use transport_http_net::{HandshakeCause, HandshakeError};

use super::{crl::RevokedSerials, error::TlsError, read};

/// Maximum size of the file: about six million entries in DER. A larger file is unusable.
const MAX_CRL_BYTES: u64 = 256 << 20;

/// The coarsest resolution of file timestamps. Two writes within this time may leave the same metadata.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

/// A revocation list and the file that it comes from.
pub(super) struct RevocationFile {
    path: PathBuf,
    /// The list, or the reason why the file is unusable.
    list: Mutex<Result<Arc<RevokedSerials>, String>>,
    /// The last list that was usable.
    last_usable: Mutex<Option<Arc<RevokedSerials>>>,
    /// How many times a changed list has been loaded.
    reload_count: AtomicU64,
    /// Locked for the duration of a check.
    detector: Arc<tokio::sync::Mutex<ChangeDetector>>,
}

/// Detects changes without reading the file.
struct ChangeDetector {
    /// When the last check finished.
    checked_at: Instant,
    /// The file's last known metadata, and when it was first seen.
    last_stamp: Option<(FileStamp, Instant)>,
    /// Whether the file was last read more than `TIMESTAMP_RESOLUTION` after its metadata was first seen. If so, any
    /// further write is certain to change the metadata.
    is_settled: bool,
}

#[derive(PartialEq, Eq)]
struct FileStamp {
    size: u64,
    modified: Option<SystemTime>,
    /// The inode number and the inode change time (ctime). They are compared because tools such as `cp -p` preserve the
    /// modification time.
    #[cfg(unix)]
    inode: (u64, i64, i64),
}

impl RevocationFile {
    /// Reads the revocation list, using blocking I/O. An unusable file is an error if `must_be_usable` is set, and is
    /// logged otherwise.
    pub(super) fn load(path: &Path, must_be_usable: bool) -> Result<RevocationFile, TlsError> {
        let mut detector = ChangeDetector {
            checked_at: Instant::now(),
            last_stamp: None,
            is_settled: false,
        };
        let list = match detector
            .open(path)
            .and_then(|file| detector.read(path, file))
        {
            Ok(list) => Ok(Arc::new(list)),
            Err(error) if must_be_usable => return Err(error),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = &list {
            log_unusable(error);
        }
        Ok(RevocationFile {
            path: path.to_owned(),
            last_usable: Mutex::new(list.clone().ok()),
            list: Mutex::new(list),
            reload_count: AtomicU64::new(0),
            detector: Arc::new(detector.into()),
        })
    }

    /// The current list, or the error with which to reject a certificate.
    pub(super) fn list(&self) -> Result<Arc<RevokedSerials>, HandshakeError> {
        self.list.lock().clone().map_err(|error| {
            let message = format!("cannot check whether the certificate is revoked: {error}");
            HandshakeError::new(HandshakeCause::BadCertificate, message)
        })
    }

    /// Returns the last usable list, which applies to outgoing and to open connections. etcd does not check revocation
    /// for those at all, so an unusable file must not block them.
    pub(super) fn last_usable(&self) -> Option<Arc<RevokedSerials>> {
        self.last_usable.lock().clone()
    }

    pub(super) fn reload_count(&self) -> u64 {
        self.reload_count.load(SeqCst)
    }

    /// Waits for any running check of the file, and starts a new check if the last one is older than `interval`. The
    /// caller is responsible for the timeout. A canceled call leaves its check running, so a hanging disk occupies
    /// only one thread.
    pub(super) async fn refresh(self: &Arc<Self>, interval: Duration) {
        let mut detector = Arc::clone(&self.detector).lock_owned().await;
        if detector.checked_at.elapsed() < interval {
            return;
        }
        let file = Arc::clone(self);
        let check = move || {
            file.reload(&mut detector);
            detector.checked_at = Instant::now();
        };
        // Fails only when the runtime shuts down, which also cancels the handshake.
        let _ = tokio::task::spawn_blocking(check).await;
    }

    fn reload(&self, detector: &mut ChangeDetector) {
        let list = match detector.open(&self.path) {
            Ok(_) if detector.is_settled => return,
            file => file.and_then(|file| detector.read(&self.path, file)),
        };
        let list = list.map(Arc::new).map_err(|error| error.to_string());
        if let Ok(list) = &list {
            *self.last_usable.lock() = Some(Arc::clone(list));
        }
        let previous = mem::replace(&mut *self.list.lock(), list.clone());
        match &list {
            _ if list == previous => {}
            Ok(_) => {
                self.reload_count.fetch_add(1, SeqCst);
                tracing::info!(path = %self.path.display(), "reloaded the revocation list");
            }
            Err(error) => log_unusable(error),
        }
    }
}

fn log_unusable(error: &str) {
    tracing::error!(
        error,
        "the revocation list is unusable; rejecting new connections until the file is fixed"
    );
}

impl ChangeDetector {
    /// Opens the file, and clears `is_settled` unless it is known to be unchanged.
    fn open(&mut self, path: &Path) -> Result<File, TlsError> {
        let was_settled = mem::take(&mut self.is_settled);
        let (file, metadata) = read::open(path, MAX_CRL_BYTES)?;
        let stamp = FileStamp::from_metadata(&metadata);
        match &self.last_stamp {
            Some((previous, _)) if *previous == stamp => self.is_settled = was_settled,
            _ => self.last_stamp = Some((stamp, Instant::now())),
        }
        Ok(file)
    }

    fn read(&mut self, path: &Path, file: File) -> Result<RevokedSerials, TlsError> {
        let age = self.last_stamp.as_ref().map(|(_, since)| since.elapsed());
        let bytes = read::contents(path, file, MAX_CRL_BYTES)?;
        // Set this only after a complete read, so that a read that failed with a temporary I/O error is retried.
        self.is_settled = age.is_some_and(|age| age > TIMESTAMP_RESOLUTION);
        RevokedSerials::parse(&bytes).map_err(|error| TlsError::Crl {
            path: path.display().to_string(),
            reason: error.to_string(),
        })
    }
}

impl FileStamp {
    fn from_metadata(metadata: &Metadata) -> FileStamp {
        #[cfg(unix)]
        use std::os::unix::fs::MetadataExt;
        FileStamp {
            size: metadata.len(),
            modified: metadata.modified().ok(),
            #[cfg(unix)]
            inode: (metadata.ino(), metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

impl fmt::Debug for RevocationFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RevocationFile").field(&self.path).finish()
    }
}

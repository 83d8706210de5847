//! Certificate rotation: reloads a member's TLS files when they change.

use std::{
    fmt,
    mem::DropGuard,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use transport_core::metrics::SharedRecorder;
use transport_http_net::{HandshakeFailures, internal::Side};

use super::{
    chain::Purpose,
    error::TlsError,
    files::{FileContents, TlsConfigs},
    open_connections::{OpenConnection, OpenConnections},
    origin::SanChecker,
    revocation::RevocationFile,
    settings::TlsSettings,
    validity::ValidityPeriod,
};

/// Minimum interval between checks of the files, so that a burst of connections does not cause a burst of reads.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A member's certificates, keys and trusted CAs. Clones share the same state.
///
/// Before each handshake, the files are reloaded if the last check was more than a second ago. etcd does this for
/// certificates; this type also reloads the CAs and the revocation list. An open connection is closed within
/// about a second if the revocation list has its certificate, or the CA file no longer has its CA.
///
/// Invariant: if a new certificate, key or CA file is unusable, the last good ones stay in use. While the revocation list
/// is unusable or larger than 256 MiB, every handshake that needs it fails. Both errors are logged.
///
/// ```no_run
/// # use transport_core::metrics::SharedRecorder;
/// # use transport_http_tls_core::{Tls, TlsConnector, TlsSettings};
/// let settings = TlsSettings {
///     cert_file: Some("member.pem".into()),
///     key_file: Some("member.key".into()),
///     trusted_ca_file: Some("ca.pem".into()),
///     ..TlsSettings::default()
/// };
/// let connector = TlsConnector::new(Tls::load(settings, &SharedRecorder::default())?);
/// # Ok::<(), transport_http_tls_core::TlsError>(())
/// ```
#[derive(Clone)]
pub struct Tls(Arc<TlsState>);

struct TlsState {
    settings: TlsSettings,
    reload_interval: Option<Duration>,
    can_reread: bool,
    mode: Mode,
    crl: Option<Arc<RevocationFile>>,
    loaded: Mutex<LoadedFiles>,
    san_checker: SanChecker,
    dial_failures: HandshakeFailures,
    open_connections: OpenConnections,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Standard,
    /// See [`Tls::load_nameless`].
    NoCommonName,
    /// See [`Tls::load_for_server`].
    Server,
}

struct LoadedFiles {
    contents: FileContents,
    configs: Arc<TlsConfigs>,
    /// The last error, so that each one is logged once.
    last_error: Option<String>,
    /// When the last check of the files started.
    checked_at: Instant,
    is_checking: bool,
    reload_count: u64,
}

impl Tls {
    /// Validates the settings and loads the files. Failed handshakes on outgoing connections are counted on `recorder`.
    pub fn load(settings: TlsSettings, recorder: &SharedRecorder) -> Result<Tls, TlsError> {
        Tls::load_with(settings, recorder, Some(RELOAD_INTERVAL))
    }

    /// Like [`load`](Tls::load), with a custom minimum interval between checks of the files. `None` disables reloading,
    /// so handshakes never wait for the disk, which keeps tests with a simulated network deterministic.
    pub fn load_with(
        settings: TlsSettings,
        recorder: &SharedRecorder,
        reload_interval: Option<Duration>,
    ) -> Result<Tls, TlsError> {
        Tls::new(settings, recorder, reload_interval, Mode::Standard)
    }

    /// Like [`load`](Tls::load), for a proxy. The certificate presented to servers must have no common name, even after
    /// a reload. Otherwise a server would authenticate all of the proxy's clients as that user.
    pub fn load_nameless(
        settings: TlsSettings,
        recorder: &SharedRecorder,
    ) -> Result<Tls, TlsError> {
        Tls::new(
            settings,
            recorder,
            Some(RELOAD_INTERVAL),
            Mode::NoCommonName,
        )
    }

    /// Like [`load`](Tls::load), but an unusable revocation list is only logged. As in etcd, the server then starts, and
    /// rejects certificates until the file is fixed.
    #[doc(hidden)]
    pub fn load_for_server(
        settings: TlsSettings,
        recorder: &SharedRecorder,
    ) -> Result<Tls, TlsError> {
        Tls::new(settings, recorder, Some(RELOAD_INTERVAL), Mode::Server)
    }

    /// Loads a certificate chain, its key and the trusted CAs from in-memory PEM data. The other side of every
    /// connection must present a certificate issued by one of these CAs.
    pub fn from_pem(
        cert: &[u8],
        key: &[u8],
        ca: &[u8],
        recorder: &SharedRecorder,
    ) -> Result<Tls, TlsError> {
        let (contents, settings) = FileContents::from_pem(cert, key, ca);
        Tls::from_contents(settings, contents, recorder, None, Mode::Standard)
    }

    fn new(
        settings: TlsSettings,
        recorder: &SharedRecorder,
        reload_interval: Option<Duration>,
        mode: Mode,
    ) -> Result<Tls, TlsError> {
        settings.check()?;
        let contents = FileContents::read(&settings)?;
        Tls::from_contents(settings, contents, recorder, reload_interval, mode)
    }

    fn from_contents(
        settings: TlsSettings,
        contents: FileContents,
        recorder: &SharedRecorder,
        reload_interval: Option<Duration>,
        mode: Mode,
    ) -> Result<Tls, TlsError> {
        if mode == Mode::NoCommonName {
            contents.check_no_common_name(&settings)?;
        }
        let load = |path| RevocationFile::load(path, mode != Mode::Server).map(Arc::new);
        let crl = settings.crl_file.as_deref().map(load).transpose()?;
        let configs = Arc::new(TlsConfigs::build(&settings, &contents, crl.clone())?);
        contents.warn_about_skipped_blocks();
        Ok(Tls(Arc::new(TlsState {
            can_reread: FileContents::can_reread(&settings),
            settings,
            reload_interval,
            mode,
            crl,
            loaded: Mutex::new(LoadedFiles {
                contents,
                configs,
                last_error: None,
                checked_at: Instant::now(),
                is_checking: false,
                reload_count: 0,
            }),
            san_checker: SanChecker::system(),
            dial_failures: HandshakeFailures::new(recorder.clone(), Side::Dial),
            open_connections: OpenConnections::default(),
        })))
    }

    /// Returns the settings from which the files were loaded.
    pub fn settings(&self) -> &TlsSettings {
        &self.0.settings
    }

    /// Returns the validity periods of the certificates in use, keyed by etcd flag. Returns nothing for self-signed
    /// certificates, which are never verified.
    pub async fn validity_periods(&self) -> Vec<(&'static str, ValidityPeriod)> {
        if !self.settings().self_signed {
            self.current_configs().await;
        }
        self.loaded_validity_periods()
    }

    /// Like [`validity_periods`](Self::validity_periods), but does not check for changed files.
    pub fn loaded_validity_periods(&self) -> Vec<(&'static str, ValidityPeriod)> {
        if self.settings().self_signed {
            return Vec::new();
        }
        self.0
            .loaded
            .lock()
            .contents
            .validity_periods(self.settings())
    }

    pub(super) fn san_checker(&self) -> &SanChecker {
        &self.0.san_checker
    }

    pub(super) fn dial_failures(&self) -> &HandshakeFailures {
        &self.0.dial_failures
    }

    /// Returns the configurations for a new handshake. If a check for changed files is due, it runs first.
    pub(super) async fn current_configs(&self) -> Arc<TlsConfigs> {
        if let Some((crl, interval)) = self.0.crl.as_ref().zip(self.0.reload_interval) {
            crl.refresh(interval).await;
        }
        if self.0.try_start_check() {
            let state = Arc::clone(&self.0);
            // Fails only when the runtime shuts down, which also cancels the handshake.
            let _ = tokio::task::spawn_blocking(move || state.reload()).await;
        }
        self.loaded_configs()
    }

    fn loaded_configs(&self) -> Arc<TlsConfigs> {
        Arc::clone(&self.0.loaded.lock().configs)
    }

    /// Starts to watch a connection whose handshake began in this `generation`. Returns `None` if no change of the
    /// files could close it.
    pub(super) fn watch_connection(
        &self,
        purpose: Purpose,
        chain: Option<&[CertificateDer<'static>]>,
        generation: u64,
    ) -> Option<Arc<OpenConnection>> {
        let chain = chain.filter(|_| self.reloads_trust())?;
        let connection = Arc::new(OpenConnection::new(purpose, chain, generation)?);
        if self.0.open_connections.add(&connection) {
            // If this runtime shuts down, a connection on another one starts a new task.
            let tls = DropGuard::new(self.clone(), |tls| tls.0.open_connections.abort_polling());
            tokio::spawn(async move {
                while tls.poll_files().await {}
                DropGuard::dismiss(tls);
            });
        }
        Some(connection)
    }

    /// Waits, and then checks the open connections against any changed files. Returns `false` if none is left.
    async fn poll_files(&self) -> bool {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        self.current_configs().await;
        let Some(outdated) = self.0.open_connections.take_outdated(self.generation()) else {
            return false;
        };
        if !outdated.is_empty() {
            let tls = self.clone();
            let verify = move || {
                for open in outdated {
                    open.close_if_distrusted(&tls.loaded_configs().verifier);
                }
            };
            // Fails only when the runtime shuts down.
            let _ = tokio::task::spawn_blocking(verify).await;
        }
        true
    }

    /// Whether a CA file or a revocation list is in use and may be reloaded.
    fn reloads_trust(&self) -> bool {
        let has_files = self.settings().trusted_ca_file.is_some() || self.0.crl.is_some();
        has_files && self.0.reload_interval.is_some() && !self.settings().self_signed
    }

    /// A number that increases after any of the files has been reloaded.
    pub(super) fn generation(&self) -> u64 {
        let crl_count = self.0.crl.as_ref().map_or(0, |crl| crl.reload_count());
        self.0.loaded.lock().reload_count + crl_count
    }
}

impl TlsState {
    /// Whether a check of the files is due. If so, the caller must call [`reload`](Self::reload).
    fn try_start_check(&self) -> bool {
        let Some(interval) = self.reload_interval.filter(|_| self.can_reread) else {
            return false;
        };
        let mut loaded = self.loaded.lock();
        let is_check_due = !loaded.is_checking && loaded.checked_at.elapsed() >= interval;
        if is_check_due {
            loaded.is_checking = true;
            loaded.checked_at = Instant::now();
        }
        is_check_due
    }

    /// Reads the files, and uses them if they are valid.
    fn reload(&self) {
        let changes = self.read_changes();
        let mut loaded = self.loaded.lock();
        loaded.is_checking = false;
        match changes {
            Ok(None) => loaded.last_error = None,
            Ok(Some((contents, configs))) => {
                tracing::info!(settings = %self.settings.summary(), "reloaded changed TLS files");
                loaded.contents = contents;
                loaded.configs = Arc::new(configs);
                loaded.reload_count += 1;
                loaded.last_error = None;
            }
            Err(error) => {
                let error = error.to_string();
                if loaded.last_error.as_ref() != Some(&error) {
                    tracing::error!(
                        error,
                        "changed TLS files cannot be used; the old ones stay in use"
                    );
                    loaded.last_error = Some(error);
                }
            }
        }
    }

    /// Reads the files. Returns `None` if they have not changed.
    fn read_changes(&self) -> Result<Option<(FileContents, TlsConfigs)>, TlsError> {
        let contents = FileContents::read(&self.settings)?;
        if contents == self.loaded.lock().contents {
            return Ok(None);
        }
        if self.mode == Mode::NoCommonName {
            contents.check_no_common_name(&self.settings)?;
        }
        let configs = TlsConfigs::build(&self.settings, &contents, self.crl.clone())?;
        contents.check_complete(&self.loaded.lock().contents)?;
        contents.warn_about_skipped_blocks();
        Ok(Some((contents, configs)))
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.0.settings).finish()
    }
}

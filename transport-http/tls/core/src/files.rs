//! Reads the TLS files and builds the rustls configurations for handshakes. All file I/O here is blocking.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig, ServerConfig,
    client::Resumption,
    crypto::CryptoProvider,
    pki_types::CertificateDer,
    server::{NoServerSessionStorage, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{
    authorities::Authorities,
    certificate::{CertificateNames, public_key},
    error::{PEM_FORMAT, TlsError},
    fields::ParsedCertificate,
    pem::{Block, PemFile},
    private_key::{KeyError, PrivateKey},
    read,
    revocation::RevocationFile,
    sessions::Tickets,
    settings::TlsSettings,
    validity::ValidityPeriod,
    verify::{CertificateRules, Verifier},
};

/// Maximum size of a certificate, key or CA file. Real ones have at most a few hundred KiB. A larger file is rejected.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// The contents of the certificate, key and CA files, by path.
#[derive(PartialEq, Eq)]
pub(super) struct FileContents(BTreeMap<PathBuf, Vec<u8>>);

impl FileContents {
    fn paths(settings: &TlsSettings) -> impl Iterator<Item = &PathBuf> {
        let paths = [
            &settings.cert_file,
            &settings.key_file,
            &settings.client_cert_file,
            &settings.client_key_file,
            &settings.trusted_ca_file,
        ];
        paths.into_iter().flatten()
    }

    /// Whether the files can be read again. A pipe would be empty, or block until it has another writer.
    pub(super) fn can_reread(settings: &TlsSettings) -> bool {
        FileContents::paths(settings).all(|path| path.is_file())
    }

    pub(super) fn read(settings: &TlsSettings) -> Result<FileContents, TlsError> {
        let files = FileContents::paths(settings).map(|path| {
            let (file, _) = read::open(path, MAX_FILE_BYTES)?;
            Ok((path.clone(), read::contents(path, file, MAX_FILE_BYTES)?))
        });
        Ok(FileContents(files.collect::<Result<_, TlsError>>()?))
    }

    /// Builds contents from in-memory PEM data, along with settings that refer to it.
    pub(super) fn from_pem(cert: &[u8], key: &[u8], ca: &[u8]) -> (FileContents, TlsSettings) {
        let mut contents = BTreeMap::new();
        let mut add_file = |name: &str, bytes: &[u8]| {
            contents.insert(PathBuf::from(name), bytes.to_vec());
            Some(name.into())
        };
        let settings = TlsSettings {
            cert_file: add_file("the given certificate", cert),
            key_file: add_file("the given key", key),
            trusted_ca_file: add_file("the given authority", ca),
            ..TlsSettings::default()
        };
        (FileContents(contents), settings)
    }

    /// Fails if the certificate presented to servers has a common name or cannot be parsed.
    pub(super) fn check_no_common_name(&self, settings: &TlsSettings) -> Result<(), TlsError> {
        let presented_cert = self.file(&settings.client_cert_file);
        let Some((path, bytes)) = presented_cert.or_else(|| self.file(&settings.cert_file)) else {
            return Ok(());
        };
        let names = CertificateNames::read(&certificates(&path, bytes)?[0]);
        let name = names
            .map_err(|reason| certificate_error(&path, reason))?
            .common_name;
        name.is_empty().ok_or(TlsError::CommonName { name, path })
    }

    /// Fails if a file is newly damaged or appears to be only partly written. Loading just its intact PEM blocks could
    /// omit a CA that is still in use.
    pub(super) fn check_complete(&self, previous: &FileContents) -> Result<(), TlsError> {
        let damage = |bytes: &Vec<u8>| PemFile::read(bytes).corrupt_blocks;
        for (path, bytes) in &self.0 {
            // Accept as much damage as the version in use has. Otherwise such a file would block certificate rotation
            // forever.
            if damage(bytes) > previous.0.get(path).map_or(0, damage) {
                let path = path.display().to_string();
                return Err(certificate_error(
                    &path,
                    "a PEM block is damaged or incomplete",
                ));
            }
        }
        Ok(())
    }

    /// Logs the files with corrupt or unrecognized blocks, which etcd skips silently.
    pub(super) fn warn_about_skipped_blocks(&self) {
        for (path, bytes) in &self.0 {
            let pem = PemFile::read(bytes);
            if pem.has_skipped_content {
                tracing::warn!(path = %path.display(), reason = PEM_FORMAT, "skipped a part of a PEM file");
            }
            let blocks = pem.corrupt_blocks;
            if blocks > 0 {
                tracing::warn!(
                    path = %path.display(),
                    blocks,
                    "skipped damaged PEM blocks; check their base64, and that BEGIN and END are on lines of their own"
                );
            }
        }
    }

    /// Returns the validity period of each certificate file, keyed by the name of the etcd flag that sets the file.
    pub(super) fn validity_periods(
        &self,
        settings: &TlsSettings,
    ) -> Vec<(&'static str, ValidityPeriod)> {
        let read = |path| {
            let (path, bytes) = self.file(path)?;
            certificates(&path, bytes).ok()
        };
        let chain_validity = |path| {
            let chain = read(path)?;
            ValidityPeriod::from_chain(&chain[0], &chain[1..])
        };
        let own_chain = read(&settings.cert_file).unwrap_or_default();
        let bundle = self.file(&settings.trusted_ca_file);
        let bundle = bundle.and_then(|(path, bytes)| ca_certificates(&path, bytes).ok());
        let bundle = bundle.unwrap_or_default();
        let periods = [
            ("cert-file", chain_validity(&settings.cert_file)),
            (
                "client-cert-file",
                chain_validity(&settings.client_cert_file),
            ),
            (
                "trusted-ca-file",
                ValidityPeriod::from_authorities(&bundle, &own_chain),
            ),
        ];
        let configured = periods
            .into_iter()
            .filter_map(|(flag, validity)| Some((flag, validity?)));
        configured.collect()
    }

    /// The path and the contents of a file, if it is set.
    fn file<'a>(&'a self, path: &'a Option<PathBuf>) -> Option<(String, &'a [u8])> {
        let path = path.as_deref()?;
        Some((path.display().to_string(), self.0.get(path)?))
    }
}

/// The configurations for handshakes.
///
/// Invariant: every file was readable, and each certificate matches its key.
pub(super) struct TlsConfigs {
    pub(super) client: Arc<ClientConfig>,
    /// `None` without a certificate.
    pub(super) server: Option<Arc<ServerConfig>>,
    pub(super) verifier: Arc<Verifier>,
}

impl TlsConfigs {
    pub(super) fn build(
        settings: &TlsSettings,
        contents: &FileContents,
        crl: Option<Arc<RevocationFile>>,
    ) -> Result<TlsConfigs, TlsError> {
        let provider = Arc::new(settings.provider()?);
        let server_cert = load_certified_key(contents, &settings.cert_file, &settings.key_file)?;
        let client_cert = load_certified_key(
            contents,
            &settings.client_cert_file,
            &settings.client_key_file,
        )?;
        let authorities = load_authorities(settings, contents)?;
        let rules = CertificateRules {
            common_names: settings.allowed_cns.clone(),
            hostnames: settings.allowed_hostnames.clone(),
            crl,
        };
        let verifier = Arc::new(Verifier::new(authorities, rules));
        let server = match &server_cert {
            Some(server_cert) => Some(Arc::new(server_config(
                settings,
                &provider,
                server_cert,
                &verifier,
            )?)),
            None => None,
        };
        let client = client_config(
            settings,
            &provider,
            client_cert.or(server_cert),
            Arc::clone(&verifier),
        )?;
        Ok(TlsConfigs {
            client: Arc::new(client),
            server,
            verifier,
        })
    }
}

fn server_config(
    settings: &TlsSettings,
    provider: &Arc<CryptoProvider>,
    server_cert: &Arc<CertifiedKey>,
    verifier: &Arc<Verifier>,
) -> Result<ServerConfig, TlsError> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&settings.versions())?;
    let requires_client_cert = settings.trusted_ca_file.is_some() || settings.client_cert_auth;
    let verifier = (requires_client_cert && !settings.self_signed).then_some(verifier);
    let builder = if let Some(verifier) = verifier {
        if verifier.root_hint_subjects().is_empty() {
            return Err(TlsError::NoAuthority);
        }
        builder.with_client_cert_verifier(Arc::clone(verifier) as _)
    } else {
        builder.with_no_client_auth()
    };
    let certificate = SingleCertAndKey::from(Arc::clone(server_cert));
    let mut config = builder.with_cert_resolver(Arc::new(certificate));
    config.alpn_protocols = protocols(settings);
    // Stored sessions would bypass the checks of `Tickets`.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.ticketer = Arc::new(Tickets::new(verifier.cloned())?);
    Ok(config)
}

fn client_config(
    settings: &TlsSettings,
    provider: &Arc<CryptoProvider>,
    client_cert: Option<Arc<CertifiedKey>>,
    verifier: Arc<Verifier>,
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&settings.versions())?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match client_cert {
        Some(client_cert) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_cert)))
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = protocols(settings);
    config.resumption = Resumption::disabled();
    Ok(config)
}

fn protocols(settings: &TlsSettings) -> Vec<Vec<u8>> {
    let names = settings.protocols.iter();
    names.map(|name| name.as_bytes().to_vec()).collect()
}

fn load_certified_key(
    contents: &FileContents,
    cert: &Option<PathBuf>,
    key: &Option<PathBuf>,
) -> Result<Option<Arc<CertifiedKey>>, TlsError> {
    let (Some((cert, chain)), Some((key, key_pem))) = (contents.file(cert), contents.file(key))
    else {
        return Ok(None);
    };
    let chain = certificates(&cert, chain)?;
    let block = key_block(&key, key_pem)?;
    let spki = public_key(&chain[0]).map_err(|error| certificate_error(&cert, error))?;
    #[cfg(feature = "rare-keys")]
    let fallback = super::signing::signing_key;
    #[cfg(not(feature = "rare-keys"))]
    let fallback = |_: &PrivateKey<'_>| None;
    let signing_key = PrivateKey::parse(&block.der)
        .ok_or(KeyError::Unsupported)
        .and_then(|private_key| private_key.signing_key(&spki, fallback));
    let signing_key = signing_key.map_err(|error| match error {
        KeyError::Mismatch => TlsError::Mismatch { cert, key },
        KeyError::Unsupported if is_encrypted(key_pem) => TlsError::EncryptedKey { path: key },
        KeyError::Unsupported => TlsError::KeyKind { path: key },
    })?;
    Ok(Some(Arc::new(CertifiedKey::new(chain, signing_key))))
}

fn certificate_error(path: &str, reason: impl ToString) -> TlsError {
    TlsError::Certificate {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// The chain in a certificate file.
fn certificates(path: &str, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates_in(path, bytes, |block| block.is_certificate())
}

/// Parses the certificates in a CA file. etcd ignores PEM labels in this file, so blocks labelled `X509 CERTIFICATE`,
/// for example, are accepted too.
fn ca_certificates(path: &str, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates_in(path, bytes, |block| {
        block.is_certificate() || ParsedCertificate::read(&block.der).is_ok()
    })
}

/// Returns at least one certificate, or an error.
fn certificates_in(
    path: &str,
    bytes: &[u8],
    is_wanted: fn(&Block<'_>) -> bool,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = PemFile::read(bytes);
    let blocks = pem.blocks.into_iter().filter(is_wanted);
    let certs: Vec<_> = blocks.map(|block| block.der.into()).collect();
    if !certs.is_empty() {
        Ok(certs)
    } else if pem.corrupt_blocks > 0 {
        let reason = "its PEM block is damaged; check the base64, and that BEGIN and END are on lines of their own";
        Err(certificate_error(path, reason))
    } else {
        let path = path.to_owned();
        Err(TlsError::NoCertificate { path })
    }
}

fn key_block<'a>(path: &str, bytes: &'a [u8]) -> Result<Block<'a>, TlsError> {
    let mut blocks = PemFile::read(bytes).blocks.into_iter();
    let block = blocks.find(Block::is_private_key);
    block.ok_or_else(|| TlsError::NoKey { path: path.into() })
}

/// Both PEM forms of an encrypted key contain this word.
fn is_encrypted(key_file: &[u8]) -> bool {
    String::from_utf8_lossy(key_file).contains("ENCRYPTED")
}

/// Loads the trusted CAs from the CA file, or from the system trust store by default. Returns `None` if certificates
/// are not verified.
fn load_authorities(
    settings: &TlsSettings,
    contents: &FileContents,
) -> Result<Option<Authorities>, TlsError> {
    if settings.self_signed {
        return Ok(None);
    }
    let mut authorities = Authorities::default();
    if let Some((path, bytes)) = contents.file(&settings.trusted_ca_file) {
        for certificate in ca_certificates(&path, bytes)? {
            let result = authorities.add(certificate);
            result.map_err(|reason| certificate_error(&path, reason))?;
        }
    } else {
        for certificate in rustls_native_certs::load_native_certs().certs {
            // System trust stores can contain certificates that do not parse.
            let _ = authorities.add(certificate);
        }
    }
    Ok(Some(authorities))
}

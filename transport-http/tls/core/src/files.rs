//! Reads the TLS files and builds the configurations for handshakes. Blocks.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, ServerConfig,
    client::Resumption,
    crypto::{CryptoProvider, ring::sign::any_supported_type},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{NoServerSessionStorage, danger::ClientCertVerifier},
    sign::{CertifiedKey, SigningKey, SingleCertAndKey},
};

use super::{
    authorities::Authorities,
    certificate::{CertificateNames, RevokedSerials, public_key},
    error::TlsError,
    lifetime::Lifetime,
    settings::TlsSettings,
    verify::{CertificateRules, Verifier},
};

/// Longest certificate, key, authority or revocation file, in bytes. Real ones have at most some hundred KiB. Beyond
/// it, the file is refused.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The contents of all files of the settings, by their paths.
#[derive(PartialEq, Eq)]
pub(super) struct FileContents(BTreeMap<PathBuf, Vec<u8>>);

impl FileContents {
    pub(super) fn read(settings: &TlsSettings) -> Result<FileContents, TlsError> {
        let paths = [
            &settings.cert_file,
            &settings.key_file,
            &settings.client_cert_file,
            &settings.client_key_file,
            &settings.trusted_ca_file,
            &settings.crl_file,
        ];
        let given = paths.into_iter().flatten();
        let files = given.map(|path| Ok((path.clone(), read(path)?)));
        Ok(FileContents(files.collect::<Result<_, TlsError>>()?))
    }

    /// Contents from memory, with the settings that name them.
    pub(super) fn of_pem(cert: &[u8], key: &[u8], ca: &[u8]) -> (FileContents, TlsSettings) {
        let mut contents = BTreeMap::new();
        let mut named = |name: &str, bytes: &[u8]| {
            contents.insert(PathBuf::from(name), bytes.to_vec());
            Some(name.into())
        };
        let settings = TlsSettings {
            cert_file: named("the given certificate", cert),
            key_file: named("the given key", key),
            trusted_ca_file: named("the given authority", ca),
            ..TlsSettings::default()
        };
        (FileContents(contents), settings)
    }

    /// Fails if the certificate that servers get has a common name, or cannot be read.
    pub(super) fn check_nameless(&self, settings: &TlsSettings) -> Result<(), TlsError> {
        let shown = self.file(&settings.client_cert_file);
        let Some((path, bytes)) = shown.or_else(|| self.file(&settings.cert_file)) else {
            return Ok(());
        };
        let names = CertificateNames::read(&certificates(&path, bytes)?[0]);
        let name = names.map_err(|reason| unusable(&path, reason))?.common_name;
        match name.is_empty() {
            true => Ok(()),
            false => Err(TlsError::CommonName { name, path }),
        }
    }

    /// The lifetime of each file with certificates, by etcd's flag for it.
    pub(super) fn lifetimes(&self, settings: &TlsSettings) -> Vec<(&'static str, Lifetime)> {
        let read = |path| {
            let (path, bytes) = self.file(path)?;
            certificates(&path, bytes).ok()
        };
        let of_chain = |path| {
            let chain = read(path)?;
            Lifetime::of_chain(&chain[0], &chain[1..])
        };
        let own = read(&settings.cert_file).unwrap_or_default();
        let bundle = read(&settings.trusted_ca_file).unwrap_or_default();
        let all = [
            ("cert-file", of_chain(&settings.cert_file)),
            ("client-cert-file", of_chain(&settings.client_cert_file)),
            ("trusted-ca-file", Lifetime::of_authorities(&bundle, &own)),
        ];
        let given = all.into_iter().filter_map(|(flag, one)| Some((flag, one?)));
        given.collect()
    }

    /// The path and the contents of a file, if it is set.
    fn file<'a>(&'a self, path: &'a Option<PathBuf>) -> Option<(String, &'a [u8])> {
        let path = path.as_deref()?;
        Some((path.display().to_string(), self.0.get(path)?))
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    let path = path.display().to_string();
    match read {
        Err(source) => Err(TlsError::Read { path, source }),
        Ok(_) if bytes.len() as u64 > FILE_BYTES_MAX => {
            let limit = FILE_BYTES_MAX;
            Err(TlsError::TooLarge { path, limit })
        }
        Ok(_) => Ok(bytes),
    }
}

/// The configurations for handshakes.
///
/// Invariant: each certificate belongs to its key, and all files could be read.
pub(super) struct TlsConfigs {
    pub(super) client: Arc<ClientConfig>,
    /// `None` without a certificate.
    pub(super) server: Option<Arc<ServerConfig>>,
}

impl TlsConfigs {
    pub(super) fn build(
        settings: &TlsSettings,
        contents: &FileContents,
    ) -> Result<TlsConfigs, TlsError> {
        let provider = Arc::new(settings.provider()?);
        let own = certified(contents, &settings.cert_file, &settings.key_file)?;
        let as_client = certified(
            contents,
            &settings.client_cert_file,
            &settings.client_key_file,
        )?;
        let authorities = authorities(settings, contents)?;
        let verifier = Arc::new(Verifier::new(authorities, rules(settings, contents)?));
        let server = match &own {
            Some(own) => Some(Arc::new(server(settings, &provider, own, &verifier)?)),
            None => None,
        };
        let client = client(settings, &provider, as_client.or(own), verifier)?;
        Ok(TlsConfigs {
            client: Arc::new(client),
            server,
        })
    }
}

fn server(
    settings: &TlsSettings,
    provider: &Arc<CryptoProvider>,
    own: &Arc<CertifiedKey>,
    verifier: &Arc<Verifier>,
) -> Result<ServerConfig, TlsError> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&settings.versions())?;
    let demanded = settings.trusted_ca_file.is_some() || settings.client_cert_auth;
    let builder = if demanded && !settings.self_signed {
        if verifier.root_hint_subjects().is_empty() {
            return Err(TlsError::NoAuthority);
        }
        builder.with_client_cert_verifier(Arc::clone(verifier) as _)
    } else {
        builder.with_no_client_auth()
    };
    let certificate = SingleCertAndKey::from(Arc::clone(own));
    let mut config = builder.with_cert_resolver(Arc::new(certificate));
    config.alpn_protocols = protocols(settings);
    // A resumed session would skip the verification.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn client(
    settings: &TlsSettings,
    provider: &Arc<CryptoProvider>,
    shown: Option<Arc<CertifiedKey>>,
    verifier: Arc<Verifier>,
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&settings.versions())?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match shown {
        Some(shown) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown))),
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

fn certified(
    contents: &FileContents,
    cert: &Option<PathBuf>,
    key: &Option<PathBuf>,
) -> Result<Option<Arc<CertifiedKey>>, TlsError> {
    let (Some((cert, chain)), Some((key, secret))) = (contents.file(cert), contents.file(key))
    else {
        return Ok(None);
    };
    let chain = certificates(&cert, chain)?;
    let signing = signing_key(&key, secret)?;
    let own = public_key(&chain[0]).map_err(|error| unusable(&cert, error))?;
    if signing.public_key().is_some_and(|public| *public != *own) {
        return Err(TlsError::Mismatch { cert, key });
    }
    Ok(Some(Arc::new(CertifiedKey::new(chain, signing))))
}

fn unusable(path: &str, reason: impl ToString) -> TlsError {
    TlsError::Certificate {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// Returns at least one certificate, or an error.
fn certificates(path: &str, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    let found = read.map_err(|error| unusable(path, error))?;
    if found.is_empty() {
        let path = path.to_owned();
        return Err(TlsError::NoCertificate { path });
    }
    Ok(found)
}

fn signing_key(path: &str, bytes: &[u8]) -> Result<Arc<dyn SigningKey>, TlsError> {
    let path = path.to_owned();
    // Both PEM forms of an encrypted key contain this word.
    if String::from_utf8_lossy(bytes).contains("ENCRYPTED") {
        return Err(TlsError::EncryptedKey { path });
    }
    let Ok(key) = PrivateKeyDer::from_pem_slice(bytes) else {
        return Err(TlsError::NoKey { path });
    };
    let signing = any_supported_type(&key).ok();
    #[cfg(feature = "rare-keys")]
    let signing = signing.or_else(|| super::signing::signing_key(&key));
    signing.ok_or(TlsError::KeyKind { path })
}

/// The authorities that may sign the certificates of others: those in the file, or by default those of the system.
/// `None` if certificates are not verified.
fn authorities(
    settings: &TlsSettings,
    contents: &FileContents,
) -> Result<Option<Authorities>, TlsError> {
    if settings.self_signed {
        return Ok(None);
    }
    let mut authorities = Authorities::default();
    if let Some((path, bytes)) = contents.file(&settings.trusted_ca_file) {
        for certificate in certificates(&path, bytes)? {
            let added = authorities.add(certificate);
            added.map_err(|reason| unusable(&path, reason))?;
        }
    } else {
        for certificate in rustls_native_certs::load_native_certs().certs {
            // Systems have some that cannot be used.
            let _ = authorities.add(certificate);
        }
    }
    Ok(Some(authorities))
}

fn rules(settings: &TlsSettings, contents: &FileContents) -> Result<CertificateRules, TlsError> {
    let revoked = match contents.file(&settings.crl_file) {
        Some((path, bytes)) => {
            let read = RevokedSerials::read(bytes).map_err(|error| error.to_string());
            Some(read.map_err(|reason| TlsError::Crl { path, reason })?)
        }
        None => None,
    };
    Ok(CertificateRules {
        common_names: settings.allowed_cns.clone(),
        hostnames: settings.allowed_hostnames.clone(),
        revoked,
    })
}

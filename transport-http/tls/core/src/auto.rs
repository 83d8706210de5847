//! Generates a self-signed certificate for a member (`--auto-tls`, `--peer-auto-tls`).
//!
//! Other members do not verify the certificate, so it provides encryption but not authentication.
//!
//! etcd: client/pkg/transport/listener.go, `SelfCert`.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io::{self, Write},
    path::Path,
};

use jiff::{Timestamp, ToSpan, civil::Date, tz::TimeZone};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, date_time_ymd,
};

use super::{
    error::TlsError,
    files::{FileContents, TlsConfigs},
    settings::TlsSettings,
};

/// Maximum validity period. Larger values are rejected, because they would overflow Go's `time.Duration`.
const MAX_YEARS: u32 = 290;

impl TlsSettings {
    /// Replaces the configured files with a self-signed certificate for `hosts` (names or IP addresses), stored in
    /// `dir`. Other members' certificates are then not verified.
    ///
    /// A usable certificate in `dir` is reused. Otherwise a new one is generated, valid for `years`.
    pub fn with_self_signed(
        self,
        dir: &Path,
        hosts: &[String],
        years: u64,
    ) -> Result<TlsSettings, TlsError> {
        if years == 0 {
            return Err(TlsError::Validity);
        }
        let years = u32::try_from(years)
            .ok()
            .filter(|years| *years <= MAX_YEARS)
            .ok_or(TlsError::ValidityTooLong { max: MAX_YEARS })?;
        let mut builder = DirBuilder::new();
        // Permissions are set only on Unix. Elsewhere, new files and directories inherit them.
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder
            .recursive(true)
            .create(dir)
            .map_err(write_error(dir))?;
        let dir = fs::canonicalize(dir).map_err(write_error(dir))?;
        let settings = TlsSettings {
            cert_file: Some(dir.join("cert.pem")),
            key_file: Some(dir.join("key.pem")),
            min_version: self.min_version,
            max_version: self.max_version,
            cipher_suites: self.cipher_suites,
            protocols: self.protocols,
            self_signed: true,
            ..TlsSettings::default()
        };
        let load_result = FileContents::read(&settings)
            .and_then(|contents| TlsConfigs::build(&settings, &contents, None).map(drop));
        match load_result {
            Ok(()) => return Ok(settings),
            Err(TlsError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(error = %error, "replacing a self-signed certificate that cannot be used");
            }
        }
        generate(&dir, hosts, years)?;
        Ok(settings)
    }
}

fn write_error(path: &Path) -> impl FnOnce(io::Error) -> TlsError + use<> {
    let path = path.display().to_string();
    move |source| TlsError::Write { path, source }
}

fn generate(dir: &Path, hosts: &[String], years: u32) -> Result<(), TlsError> {
    let today = Timestamp::now().to_zoned_datetime(TimeZone::UTC).date();
    let expiry = today.saturating_add((i64::from(years) * 365).days());
    tracing::warn!("certificate-validity-bound-not-after" = %expiry, "automatically generate certificates");
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "etcd");
    let (year, month, day) = ymd(today);
    let (expiry_year, expiry_month, expiry_day) = ymd(expiry);
    params.not_before = date_time_ymd(year, month, day);
    params.not_after = date_time_ymd(expiry_year, expiry_month, expiry_day);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::CrlSign,
    ];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.self_signed(&key)?;
    // The key is written last. If it is missing after a crash, both files are generated again.
    let cert_path = dir.join("cert.pem");
    let key_path = dir.join("key.pem");
    write(&cert_path, &certificate.pem(), 0o644)?;
    tracing::info!(path = %cert_path.display(), "created cert file");
    write(&key_path, &key.serialize_pem(), 0o600)?;
    tracing::info!(path = %key_path.display(), "created key file");
    Ok(())
}

fn ymd(date: Date) -> (i32, u8, u8) {
    let month = date.month().unsigned_abs();
    let day = date.day().unsigned_abs();
    (date.year().into(), month, day)
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), TlsError> {
    // An existing file would keep its mode, so it is deleted first.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(write_error(path)(error));
        }
        _ => {}
    }
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    #[cfg(not(unix))]
    let _ = mode;
    options
        .write(true)
        .create_new(true)
        .open(path)
        .and_then(|mut file| {
            file.write_all(text.as_bytes())
                .and_then(|()| file.sync_all())
        })
        .map_err(write_error(path))
}

//! The settings of `--self-heal`.

use std::{path::PathBuf, time::Duration};

use transport_http::tls::TlsSettings;

use super::{LoadError, TlsConfig, invalid, settings::Settings};

/// How a member replaces itself.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HealingConfig {
    /// The certificates for the client ports of the others.
    pub tls: TlsSettings,
    /// A file with `user:password`.
    pub user_file: Option<PathBuf>,
    /// Shortest time between two healings.
    pub interval: Duration,
    /// The learner that a healing has added. A member that joins takes no other id.
    #[doc(hidden)]
    pub joins_as: Option<u64>,
}

/// `None` without `--self-heal`. `own` is the TLS of this member's client port.
pub(super) fn read(
    settings: &Settings,
    own: &TlsConfig,
) -> Result<Option<HealingConfig>, LoadError> {
    if !settings.get::<bool>("self-heal") {
        return Ok(None);
    }
    let (own, is_generated) = (own.settings.clone(), own.auto);
    let (cert_file, key_file) =
        match ["self-heal-cert", "self-heal-key"].map(|flag| settings.path(flag)) {
            [None, None] if own.client_cert_file.is_some() => {
                (own.client_cert_file, own.client_key_file)
            }
            [None, None] => (own.cert_file, own.key_file),
            [cert @ Some(_), key @ Some(_)] => (cert, key),
            _ => return invalid("--self-heal-cert and --self-heal-key need each other"),
        };
    let trusted_ca_file = settings.path("self-heal-cacert").or(own.trusted_ca_file);
    Ok(Some(HealingConfig {
        tls: TlsSettings {
            // Certificates of `--auto-tls` cannot be verified.
            self_signed: is_generated && trusted_ca_file.is_none(),
            cert_file,
            key_file,
            trusted_ca_file,
            ..TlsSettings::default()
        },
        user_file: settings.path("self-heal-user-file"),
        joins_as: None,
        interval: settings.duration("unsafe-self-heal-interval"),
    }))
}

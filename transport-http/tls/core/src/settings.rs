//! TLS settings, validated as etcd validates them.
//!
//! etcd: client/pkg/transport/listener.go, `TLSInfo`; client/pkg/tlsutil.

use std::path::{Path, PathBuf};

use go_fmt::quoted;
use rustls::{
    SupportedCipherSuite, SupportedProtocolVersion,
    crypto::{CryptoProvider, aws_lc_rs},
    version::{TLS12, TLS13},
};

use super::{algorithms::ALGORITHMS, error::TlsError, key_exchange::GROUPS};

/// A supported version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// 1.2
    V1_2,
    /// 1.3
    V1_3,
}

impl TlsVersion {
    /// Parses `TLS1.2` or `TLS1.3`. Returns `None` for an empty string.
    pub fn parse(text: &str) -> Result<Option<TlsVersion>, TlsError> {
        match text {
            "" => Ok(None),
            "TLS1.2" => Ok(Some(TlsVersion::V1_2)),
            "TLS1.3" => Ok(Some(TlsVersion::V1_3)),
            _ => Err(TlsError::Version(text.to_owned())),
        }
    }

    fn name(self) -> &'static str {
        match self {
            TlsVersion::V1_2 => "TLS1.2",
            TlsVersion::V1_3 => "TLS1.3",
        }
    }
}

/// Configures [`Tls`](super::Tls). The default has no certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// This member's certificate chain. Also used for outgoing connections if `client_cert_file` is not set.
    pub cert_file: Option<PathBuf>,
    /// Key of `cert_file`.
    pub key_file: Option<PathBuf>,
    /// Certificate chain for outgoing connections.
    pub client_cert_file: Option<PathBuf>,
    /// Key of `client_cert_file`.
    pub client_key_file: Option<PathBuf>,
    /// CAs that are trusted to sign peer and client certificates. Defaults to the system trust store.
    pub trusted_ca_file: Option<PathBuf>,
    /// Certificate revocation list in DER or PEM format, up to 256 MiB.
    pub crl_file: Option<PathBuf>,
    /// Whether clients must present a certificate. Setting `trusted_ca_file` also makes certificates mandatory.
    pub client_cert_auth: bool,
    /// Common names allowed in the other side's certificate. An empty list allows any name.
    pub allowed_cns: Vec<String>,
    /// The other side's certificate must be valid for one of these host names or IP addresses. An empty list allows
    /// any.
    pub allowed_hostnames: Vec<String>,
    /// Skips checking a client's source address against the subject alternative names in its certificate.
    pub skip_client_san_verification: bool,
    /// Minimum TLS version. Defaults to 1.2.
    pub min_version: Option<TlsVersion>,
    /// Maximum TLS version. Defaults to 1.3.
    pub max_version: Option<TlsVersion>,
    /// Allowed TLS 1.2 cipher suites, by IANA name. An empty list allows all. TLS 1.3 suites cannot be restricted.
    pub cipher_suites: Vec<String>,
    /// ALPN protocols in order of preference. Peer connections do not use ALPN.
    pub protocols: Vec<String>,
    /// Whether the certificate is self-signed. If so, traffic is encrypted but no certificates are verified.
    pub self_signed: bool,
}

impl TlsSettings {
    /// Describes the settings for the log, in the format of etcd's `tls-info` field.
    pub fn summary(&self) -> String {
        format!(
            "cert = {}, key = {}, client-cert={}, client-key={}, trusted-ca = {}, client-cert-auth = {}, crl-file = {}",
            display_path(&self.cert_file),
            display_path(&self.key_file),
            display_path(&self.client_cert_file),
            display_path(&self.client_key_file),
            display_path(&self.trusted_ca_file),
            self.client_cert_auth,
            display_path(&self.crl_file),
        )
    }

    /// Whether neither a certificate nor a key is set, in which case the member cannot accept TLS connections.
    pub fn is_empty(&self) -> bool {
        self.cert_file.is_none() && self.key_file.is_none()
    }

    /// Validates the settings without reading the files, using etcd's rules and error messages.
    pub fn check(&self) -> Result<(), TlsError> {
        self.check_protocol()?;
        if self.is_empty() {
            return Ok(());
        }
        if self.cert_file.is_none() || self.key_file.is_none() {
            return Err(TlsError::KeyAndCert {
                key: display_path(&self.key_file),
                cert: display_path(&self.cert_file),
            });
        }
        if self.client_cert_file.is_some() != self.client_key_file.is_some() {
            return Err(TlsError::ClientKeyAndCert {
                key: display_path(&self.client_key_file),
                cert: display_path(&self.client_cert_file),
            });
        }
        if !self.allowed_cns.is_empty() && !self.allowed_hostnames.is_empty() {
            return Err(TlsError::CnsAndHostnames {
                cns: quote_list(&self.allowed_cns),
                hostnames: quote_list(&self.allowed_hostnames),
            });
        }
        Ok(())
    }

    fn check_protocol(&self) -> Result<(), TlsError> {
        let min = self.min_version.unwrap_or(TlsVersion::V1_2);
        if let Some(max) = self.max_version.filter(|max| min > *max) {
            return Err(TlsError::VersionRange {
                min: min.name(),
                max: max.name(),
            });
        }
        if min == TlsVersion::V1_3 && !self.cipher_suites.is_empty() {
            return Err(TlsError::SuitesWithTls13);
        }
        let provider = self.provider()?;
        let is_usable = |version: &&SupportedProtocolVersion| {
            let mut suites = provider.cipher_suites.iter();
            suites.any(|suite| suite.version().version == version.version)
        };
        if self.versions().iter().any(is_usable) {
            Ok(())
        } else {
            Err(TlsError::NoSuite)
        }
    }

    pub(super) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let min = self.min_version.unwrap_or(TlsVersion::V1_2);
        let max = self.max_version.unwrap_or(TlsVersion::V1_3);
        [(TlsVersion::V1_2, &TLS12), (TlsVersion::V1_3, &TLS13)]
            .into_iter()
            .filter(|(version, _)| (min..=max).contains(version))
            .map(|(_, version)| version)
            .collect()
    }

    /// The cryptography provider with the allowed cipher suites.
    pub(super) fn provider(&self) -> Result<CryptoProvider, TlsError> {
        let mut provider = CryptoProvider {
            signature_verification_algorithms: ALGORITHMS,
            kx_groups: GROUPS.into(),
            ..aws_lc_rs::default_provider()
        };
        if self.cipher_suites.is_empty() {
            return Ok(provider);
        }
        let allowed_suites = self
            .cipher_suites
            .iter()
            .map(|name| find_suite(&provider, name))
            .collect::<Result<Vec<_>, _>>()?;
        // As in Go, the list does not apply to TLS 1.3.
        provider.cipher_suites.retain(|suite| {
            suite.version().version == TLS13.version || allowed_suites.contains(suite)
        });
        Ok(provider)
    }
}

/// Finds a cipher suite by its IANA name, or by one of the two short names that Go also accepts.
fn find_suite(provider: &CryptoProvider, name: &str) -> Result<SupportedCipherSuite, TlsError> {
    let full_name = match name {
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" | "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => {
            format!("{name}_SHA256")
        }
        _ => name.to_owned(),
    };
    let suites = &provider.cipher_suites;
    let found = suites.iter().find(|suite| iana_name(suite) == full_name);
    match found {
        Some(suite) => Ok(*suite),
        None if UNSUPPORTED_SUITES.contains(&name) => Err(TlsError::SuiteUnsupported {
            name: name.to_owned(),
            supported: suites.iter().map(iana_name).collect::<Vec<_>>().join(", "),
        }),
        None => Err(TlsError::Suite(name.to_owned())),
    }
}

/// rustls adds the version to the names of TLS 1.3 suites, as in `TLS13_AES_128_GCM_SHA256`.
fn iana_name(suite: &SupportedCipherSuite) -> String {
    let name = suite.suite().as_str().unwrap_or_default();
    name.replacen("TLS13_", "TLS_", 1)
}

/// Weak cipher suites that etcd accepts and rustls does not support.
const UNSUPPORTED_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

fn display_path(path: &Option<PathBuf>) -> String {
    path.as_deref()
        .map(Path::display)
        .map_or_else(String::new, |path| path.to_string())
}

/// Formats a list like Go's `%q`.
fn quote_list(items: &[String]) -> String {
    let items: Vec<String> = items.iter().map(quoted).collect();
    format!("[{}]", items.join(" "))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn settings_with_files() -> TlsSettings {
        TlsSettings {
            cert_file: Some("c".into()),
            key_file: Some("k".into()),
            ..TlsSettings::default()
        }
    }

    fn strings(list: &[&str]) -> Vec<String> {
        list.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn invalid_settings_are_rejected_with_etcd_error_messages() {
        let cases = [
            (
                TlsSettings {
                    key_file: None,
                    ..settings_with_files()
                },
                "KeyFile and CertFile must both be present[key: , cert: c]",
            ),
            (
                TlsSettings {
                    client_key_file: Some("x".into()),
                    ..settings_with_files()
                },
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: x, cert: ]",
            ),
            (
                TlsSettings {
                    allowed_cns: strings(&["a", "b"]),
                    allowed_hostnames: strings(&["c"]),
                    ..settings_with_files()
                },
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\" \"b\"], hostnames=[\"c\"])",
            ),
            (
                TlsSettings {
                    min_version: Some(TlsVersion::V1_3),
                    max_version: Some(TlsVersion::V1_2),
                    ..TlsSettings::default()
                },
                "min version (TLS1.3) is greater than max version (TLS1.2)",
            ),
            (
                TlsSettings {
                    min_version: Some(TlsVersion::V1_3),
                    cipher_suites: strings(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]),
                    ..TlsSettings::default()
                },
                "cipher suites cannot be configured when only TLS1.3 is enabled",
            ),
            (
                TlsSettings {
                    cipher_suites: strings(&["foo"]),
                    ..TlsSettings::default()
                },
                "unexpected TLS cipher suite \"foo\"",
            ),
        ];
        for (settings, message) in cases {
            assert_eq!(settings.check().unwrap_err().to_string(), message);
        }
        let version = TlsVersion::parse("TLS1.1").unwrap_err();
        assert_eq!(
            version.to_string(),
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)"
        );
        assert!(TlsSettings::default().check().is_ok() && settings_with_files().check().is_ok());
    }

    #[test]
    fn weak_cipher_suites_are_rejected_with_a_list_of_supported_suites() {
        for name in UNSUPPORTED_SUITES {
            let settings = TlsSettings {
                cipher_suites: strings(&[name]),
                ..TlsSettings::default()
            };
            let message = settings.check().unwrap_err().to_string();
            assert!(
                message.contains(name) && message.contains("TLS_AES_128_GCM_SHA256"),
                "{message}"
            );
        }
    }

    #[test]
    fn cipher_suite_list_applies_only_to_tls_1_2() {
        let names = [
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
            "TLS_AES_128_GCM_SHA256",
        ];
        let mut settings = TlsSettings {
            cipher_suites: strings(&names),
            ..TlsSettings::default()
        };
        let suites = settings.provider().unwrap().cipher_suites;
        let tls12_suites: Vec<_> = suites
            .iter()
            .filter(|suite| suite.version().version == TLS12.version)
            .map(iana_name)
            .collect();
        assert_eq!(
            tls12_suites,
            [
                "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
                "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"
            ]
        );
        assert_eq!(suites.len(), 2 + 3);
        settings.cipher_suites = strings(&names[2..]);
        assert!(settings.check().is_ok());
        settings.max_version = Some(TlsVersion::V1_2);
        assert_matches!(settings.check(), Err(TlsError::NoSuite));
    }

    #[test]
    fn min_and_max_version_limit_the_enabled_tls_versions() {
        let count = |min, max| {
            let settings = TlsSettings {
                min_version: min,
                max_version: max,
                ..TlsSettings::default()
            };
            settings.versions().len()
        };
        assert_eq!(count(None, None), 2);
        assert_eq!(count(Some(TlsVersion::V1_3), None), 1);
        assert_eq!(count(None, Some(TlsVersion::V1_2)), 1);
    }
}

//! The peer and client TLS flags (etcd: server/embed/etcd.go, `configurePeerListeners`, `configureClientListeners` and
//! `createMetricsListener`).
//!
//! Invariant: every HTTPS listen URL has a certificate. A flag that restricts access to such a URL is either enforced
//! or rejected.
//!
//! The files are read later. The client TLS files are read only if an HTTPS URL needs them.

use transport_http::tls::{TlsError, TlsSettings, TlsVersion};

use super::{
    Audience, Config, LoadError, invalid,
    settings::{Note, Settings},
    url::Url,
};

/// ALPN protocols of the client port. Peer connections do not use ALPN.
const CLIENT_PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

/// TLS settings of the peer port or the client port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// The values of the flags.
    pub settings: TlsSettings,
    /// Whether this member generates a self-signed certificate.
    pub auto: bool,
    /// Validity of a generated certificate, in years.
    pub self_signed_years: u64,
}

impl TlsConfig {
    /// Whether a certificate is configured or will be generated.
    pub(crate) fn has_certificate(&self) -> bool {
        !self.settings.is_empty() || self.auto
    }

    /// Whether the flags require client certificates.
    pub(crate) fn requires_client_certificates(&self) -> bool {
        self.settings.client_cert_auth || self.settings.trusted_ca_file.is_some()
    }

    /// Whether TLS is used at all. A CA file alone is enough to dial https URLs of other members.
    pub fn is_wanted(&self) -> bool {
        self.has_certificate() || self.settings.trusted_ca_file.is_some()
    }
}

/// Reads the peer TLS settings and validates them against the listen URLs.
pub(super) fn read_peers(
    settings: &Settings,
    config: &Config,
    notes: &mut Vec<Note>,
) -> Result<TlsConfig, LoadError> {
    let listen_urls = &config.listen_peer_urls;
    let uses_tls = settings.path("peer-cert-file").is_some() || is_any_secure([listen_urls]);
    let tls = TlsSettings {
        skip_client_san_verification: settings.get("peer-skip-client-san-verification"),
        ..read(settings, ["peer-", "peer-"], uses_tls, notes)?
    };
    let auto = settings.get("peer-auto-tls");
    let tls = build_config(settings, tls, auto, Audience::Peers, notes)?;
    if let Some(url) = url_missing_certificate(&tls, listen_urls) {
        return invalid(format!(
            "cannot listen on TLS for {}: KeyFile and CertFile are not presented",
            url.address()
        ));
    }
    if is_any_secure([listen_urls]) {
        check_restrictions(&tls, ["peer-", "peer-"])?;
    } else if tls.settings.client_cert_auth {
        return cert_auth_without_tls("peer-", "peer");
    }
    warn_about_plaintext(&tls, listen_urls, Audience::Peers, notes);
    Ok(tls)
}

/// Reads the client TLS settings and validates them against the listen URLs.
pub(super) fn read_clients(
    settings: &Settings,
    config: &Config,
    notes: &mut Vec<Note>,
) -> Result<TlsConfig, LoadError> {
    let urls = [
        &config.listen_client_urls,
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
    ];
    let uses_tls = is_any_secure(urls);
    let tls = TlsSettings {
        // Clients may connect from any address.
        skip_client_san_verification: true,
        protocols: CLIENT_PROTOCOLS.map(Into::into).into(),
        ..read(settings, ["", "client-"], uses_tls, &mut Vec::new())?
    };
    if tls.client_cert_auth && !is_any_secure([urls[0], urls[1]]) {
        return cert_auth_without_tls("", "client");
    }
    let auto = settings.get("auto-tls");
    if !uses_tls {
        let tls = TlsConfig {
            settings: tls,
            auto,
            ..TlsConfig::default()
        };
        for listen_urls in &urls[..2] {
            warn_about_plaintext(&tls, listen_urls, Audience::Clients, notes);
        }
        return Ok(TlsConfig::default());
    }
    let tls = build_config(settings, tls, auto, Audience::Clients, notes)?;
    for listen_urls in &urls[..2] {
        if let Some(url) = url_missing_certificate(&tls, listen_urls) {
            return invalid(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            ));
        }
        warn_about_plaintext(&tls, listen_urls, Audience::Clients, notes);
    }
    if url_missing_certificate(&tls, &config.listen_metrics_urls).is_some() {
        return invalid(
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        );
    }
    check_restrictions(&tls, ["", "client-"])?;
    Ok(tls)
}

/// Rejects a flag that restricts access to a TLS port if the restriction would not be enforced. Upstream etcd, by
/// contrast, starts and accepts every client. See [`read`] for the meaning of `prefix` and `client_prefix`.
fn check_restrictions(
    tls: &TlsConfig,
    [prefix, client_prefix]: [&str; 2],
) -> Result<(), LoadError> {
    let settings = &tls.settings;
    let flag = if settings.client_cert_auth {
        format!("--{prefix}client-cert-auth")
    } else if settings.trusted_ca_file.is_some() {
        format!("--{prefix}trusted-ca-file")
    } else if !settings.allowed_cns.is_empty() {
        format!("--{client_prefix}cert-allowed-cn")
    } else if !settings.allowed_hostnames.is_empty() {
        format!("--{client_prefix}cert-allowed-hostname")
    } else {
        return Ok(());
    };
    if tls.auto {
        return invalid(format!(
            "{flag} cannot be enforced, because --{prefix}auto-tls does not verify certificates; use --{prefix}cert-file \
             and --{prefix}key-file instead"
        ));
    }
    if !tls.requires_client_certificates() {
        return invalid(format!(
            "{flag} cannot be enforced, because client certificates are not required; add --{prefix}trusted-ca-file"
        ));
    }
    if settings.trusted_ca_file.is_none() {
        return invalid(format!(
            "{flag} would accept certificates from every CA that the system trusts; add --{prefix}trusted-ca-file"
        ));
    }
    Ok(())
}

fn cert_auth_without_tls<T>(prefix: &str, port: &str) -> Result<T, LoadError> {
    invalid(format!(
        "--{prefix}client-cert-auth cannot be enforced, because no {port} URL uses TLS; use https in \
         --listen-{port}-urls, or remove --{prefix}client-cert-auth"
    ))
}

fn is_any_secure<const N: usize>(urls: [&Vec<Url>; N]) -> bool {
    urls.into_iter().flatten().any(|url| url.is_secure())
}

/// Reads the TLS flags of one port, and the flags shared by both ports. `prefix` is the name prefix of the port's
/// flags. `client_prefix` is the prefix of the flags that restrict client certificates, except for
/// `{prefix}client-cert-auth`.
fn read(
    settings: &Settings,
    [prefix, client_prefix]: [&str; 2],
    uses_tls: bool,
    notes: &mut Vec<Note>,
) -> Result<TlsSettings, LoadError> {
    let file = |name: &str| settings.path(&format!("{prefix}{name}"));
    let version = |name| {
        TlsVersion::parse(settings.text_or_default(name))
            .map_err(|error| LoadError::Invalid(error.to_string()))
    };
    let tls = TlsSettings {
        cert_file: file("cert-file"),
        key_file: file("key-file"),
        client_cert_file: file("client-cert-file"),
        client_key_file: file("client-key-file"),
        trusted_ca_file: file("trusted-ca-file"),
        crl_file: settings.path(&format!("{client_prefix}crl-file")),
        client_cert_auth: settings.get(&format!("{prefix}client-cert-auth")),
        allowed_cns: settings.list(&format!("{client_prefix}cert-allowed-cn")),
        allowed_hostnames: settings.list(&format!("{client_prefix}cert-allowed-hostname")),
        min_version: version("tls-min-version")?,
        max_version: version("tls-max-version")?,
        cipher_suites: settings.list("cipher-suites"),
        ..TlsSettings::default()
    };
    let (cipher_suites, unsupported) = split_supported_suites(&tls.cipher_suites);
    if cipher_suites.is_empty() && uses_tls {
        // No supported cipher suite remains. Keep any unsupported ones in the list, so that validation rejects them.
        return Ok(tls);
    }
    notes.extend(unsupported.into_iter().map(Note::SuiteIgnored));
    Ok(TlsSettings {
        cipher_suites,
        ..tls
    })
}

/// Splits off the cipher suites that etcd accepts but node-bin does not support. Deployment templates often list them
/// alongside supported ones.
fn split_supported_suites(names: &[String]) -> (Vec<String>, Vec<String>) {
    names.iter().cloned().partition(|name| {
        let single_suite = TlsSettings {
            cipher_suites: vec![name.clone()],
            ..TlsSettings::default()
        };
        !matches!(single_suite.check(), Err(TlsError::SuiteUnsupported { .. }))
    })
}

fn build_config(
    settings: &Settings,
    tls: TlsSettings,
    auto: bool,
    port_kind: Audience,
    notes: &mut Vec<Note>,
) -> Result<TlsConfig, LoadError> {
    tls.check().map_err(|error| {
        let hint = match &error {
            TlsError::Suite(_) => {
                "; --cipher-suites takes names such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, without spaces"
            }
            _ => "",
        };
        LoadError::Invalid(format!("{error}{hint}"))
    })?;
    if auto && !tls.is_empty() {
        notes.push(Note::AutoTlsIgnored(port_kind));
    }
    Ok(TlsConfig {
        auto: auto && tls.is_empty(),
        self_signed_years: settings.get("self-signed-cert-validity"),
        settings: tls,
    })
}

/// Returns the first HTTPS URL if no certificate is configured.
fn url_missing_certificate<'a>(tls: &TlsConfig, listen_urls: &'a [Url]) -> Option<&'a Url> {
    let mut secure = listen_urls.iter().filter(|url| url.is_secure());
    secure.next().filter(|_| !tls.has_certificate())
}

fn warn_about_plaintext(
    tls: &TlsConfig,
    listen_urls: &[Url],
    port_kind: Audience,
    notes: &mut Vec<Note>,
) {
    for url in listen_urls.iter().filter(|url| !url.is_secure()) {
        if tls.has_certificate() {
            notes.push(Note::CertificateUnused(port_kind, url.to_string()));
        }
        if tls.settings.client_cert_auth {
            notes.push(Note::CertAuthUnused(port_kind, url.to_string()));
        }
    }
}

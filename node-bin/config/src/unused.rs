//! Reports settings that have no effect because another setting they depend on is missing.
//!
//! Invariant: a non-default setting either changes the configuration, is reported, or is rejected. A test checks this
//! for each flag in isolation. The `tls` module rejects settings that would leave a TLS port unprotected.

use super::{
    AuthToken, AutoCompaction, Config, TlsConfig,
    discovery::Discovery,
    features,
    flags::Effect,
    settings::{Note, Settings},
    table::flags,
    url::Url,
};

/// Reports the specified settings whose prerequisites are missing.
pub(super) fn report(settings: &Settings, config: &Config, notes: &mut Vec<Note>) {
    for flag in flags().filter(|flag| flag.effect == Effect::Used && settings.is_changed(flag)) {
        let name = flag.name;
        notes.extend(
            missing_prerequisite(name, config).map(|reason| Note::Ignored { name, reason }),
        );
    }
}

/// Returns the reason why a setting has no effect in this configuration, or `None` if it takes effect.
fn missing_prerequisite(name: &str, config: &Config) -> Option<&'static str> {
    let client_tls = &config.client_tls;
    let peer_tls = &config.peer_tls;
    let verifies_clients = |tls: &TlsConfig| tls.requires_client_certificates() && !tls.auto;
    let (is_met, reason) = match name {
        "client-crl-file" => (
            verifies_clients(client_tls),
            "client certificates are not required",
        ),
        "cert-file"
        | "key-file"
        | "auto-tls"
        | "trusted-ca-file"
        | "client-cert-auth"
        | "client-cert-file"
        | "client-key-file"
        | "client-cert-allowed-cn"
        | "client-cert-allowed-hostname" => (client_tls.is_wanted(), "no client URL uses TLS"),
        "peer-crl-file" if peer_tls.auto => (false, "--peer-auto-tls does not verify certificates"),
        "peer-trusted-ca-file"
        | "peer-crl-file"
        | "peer-cert-allowed-cn"
        | "peer-cert-allowed-hostname" => (
            config.listen_peer_urls.iter().any(Url::is_secure),
            "none of this member's peer URLs uses TLS, so incoming connections are not verified",
        ),
        "cipher-suites" | "tls-min-version" | "tls-max-version" => (
            client_tls.is_wanted() || peer_tls.is_wanted(),
            "no URL uses TLS",
        ),
        "self-signed-cert-validity" => (
            client_tls.auto || peer_tls.auto,
            "no certificate is generated",
        ),
        "auth-token-ttl" => (
            config.auth_token == AuthToken::Simple,
            "it applies only to simple tokens; for JWT, set the ttl option in --auth-token",
        ),
        "auto-compaction-mode" => (
            config.auto_compaction != AutoCompaction::Off,
            "it needs --auto-compaction-retention",
        ),
        "compact-hash-check-time" => (
            config.features.in_effect(&features::COMPACT_HASH_CHECK),
            "it needs --feature-gates=CompactHashCheck=true",
        ),
        "log-rotation-config-json" => (
            config.log.rotation.is_some(),
            "it needs --enable-log-rotation",
        ),
        _ if name.starts_with("discovery-srv") => (
            matches!(config.discovery, Some(Discovery::Dns(_))),
            "it applies only with --discovery-srv and without --initial-cluster",
        ),
        _ if name.starts_with("discovery-") => (
            matches!(config.discovery, Some(Discovery::Service(_))),
            "it applies only with --discovery-endpoints and without --initial-cluster",
        ),
        _ if name.starts_with("distributed-tracing-") => (
            config.tracing.is_some(),
            "it needs --enable-distributed-tracing",
        ),
        "self-heal-cacert" | "self-heal-cert" | "self-heal-key" | "self-heal-user-file"
            if config.has_members_file() =>
        {
            (false, "--members-file uses only the peer port")
        }
        _ if name.contains("self-heal-") => (config.healing.is_some(), "it needs --self-heal"),
        _ => return None,
    };
    (!is_met).then_some(reason)
}

//! Loads the TLS certificates, or generates them for `--auto-tls` and `--peer-auto-tls` (etcd: server/embed/config.go,
//! `PeerSelfCert` and `ClientSelfCert`).

use std::path::Path;

use node_config::{Audience, Config, TlsConfig, Url};
use transport_http::{
    SharedRecorder,
    tls::{Tls, TlsError, TlsSettings},
};

/// Loads the certificates for the peer or client ports. Returns `None` if no flag enables TLS.
pub fn load(
    config: &Config,
    audience: Audience,
    recorder: &SharedRecorder,
) -> Result<Option<Tls>, TlsError> {
    let (tls_config, urls, name): (_, [&[Url]; 2], _) = match audience {
        Audience::Peers => (&config.peer_tls, [&config.listen_peer_urls, &[]], "peer"),
        Audience::Clients => (
            &config.client_tls,
            [&config.listen_client_urls, &config.listen_client_http_urls],
            "client",
        ),
    };
    if !tls_config.is_wanted() {
        return Ok(None);
    }
    let settings = if tls_config.auto {
        let dir = config.data_dir.join("fixtures").join(name);
        generate_certificate(tls_config, &dir, urls.into_iter().flatten())?
    } else {
        tls_config.settings.clone()
    };
    if !settings.is_empty() {
        tracing::info!(tls_info = settings.summary(), "starting with {name} TLS");
    }
    let tls = Tls::load_for_server(settings, recorder)?;
    let is_for_peers = matches!(audience, Audience::Peers);
    log_invalid(&tls, if is_for_peers { "peer-" } else { "" });
    Ok(Some(tls))
}

/// Logs each of the member's own certificates that is outside its validity period. Otherwise, the log would show only
/// a "remote error", which seems to blame the other side. `prefix` is the common prefix of the files' flag names.
pub fn log_invalid(tls: &Tls, prefix: &str) {
    let now = node_go::clock::unix_time().as_secs();
    for (file, validity) in tls.loaded_validity_periods() {
        let (state, advice) = if now > validity.not_after {
            ("has expired", "renew it; no restart is needed")
        } else if now < validity.not_before {
            ("is not valid yet", "check this machine's clock")
        } else {
            continue;
        };
        tracing::error!(
            flag = format!("--{prefix}{file}"),
            help = format!("{advice}. Runbook: node-bin/docs/runbooks/certificate-expired.md"),
            "this member's own certificate {state}; TLS connections that verify it will fail"
        );
    }
}

fn generate_certificate<'a>(
    tls_config: &TlsConfig,
    dir: &Path,
    urls: impl Iterator<Item = &'a Url>,
) -> Result<TlsSettings, TlsError> {
    let hosts = urls.filter_map(Url::host_port);
    let mut hosts: Vec<String> = hosts.map(|(host, _)| host.to_owned()).collect();
    hosts.sort();
    hosts.dedup();
    let settings = tls_config.settings.clone();
    settings.with_self_signed(dir, &hosts, tls_config.self_signed_years)
}

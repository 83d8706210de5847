//! The entry point to path validation without a handshake, for the fuzz targets and the comparison with Go. It may change
//! in any version.

use std::time::Duration;

use rustls::{
    client::danger::ServerCertVerifier,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::ClientCertVerifier,
};

use super::{
    authorities::Authorities,
    refusal::with_reason,
    verify::{CertificateRules, Verifier},
};

/// Verifies a chain in DER as a handshake would: that of a server with this name, or else that of a client.
///
/// # Errors
/// Why the chain is refused.
pub fn verify(
    trusted: &[Vec<u8>],
    chain: &[Vec<u8>],
    server_name: Option<&str>,
    unix_seconds: u64,
) -> Result<(), String> {
    let mut authorities = Authorities::default();
    for certificate in trusted {
        // As in a file, an unreadable one does not disturb the others.
        let _ = authorities.add(certificate.clone().into());
    }
    let verifier = Verifier::new(Some(authorities), CertificateRules::default());
    let chain = Vec::from_iter(chain.iter().map(|der| CertificateDer::from_slice(der)));
    let (own, others) = chain.split_first().ok_or("no certificate")?;
    let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_seconds));
    let name = server_name.map(ServerName::try_from).transpose();
    let name = name.map_err(|error| error.to_string())?;
    with_reason(|| match name {
        None => verifier.verify_client_cert(own, others, now).map(drop),
        Some(name) => (verifier.verify_server_cert(own, others, &name, &[], now)).map(drop),
    })
}

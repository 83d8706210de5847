//! Internal API, which may change in any version. It exposes path validation without a handshake, which fuzzing and
//! differential tests against Go use. It also exposes the key parsers, which the server uses for its JWT keys, and
//! the CRL parser for fuzzing.

use std::time::Duration;

use rustls::{
    client::danger::ServerCertVerifier,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::ClientCertVerifier,
};

pub use super::private_key::{Curve, PrivateKey};
use super::{
    authorities::Authorities,
    certificate,
    crl::RevokedSerials,
    pem::PemFile,
    rejection::with_reason,
    verify::{CertificateRules, Verifier},
};

/// Verifies a DER chain as a handshake would: as a server's chain if `server_name` is given, and as a client's
/// otherwise.
///
/// # Errors
/// Returns the reason if the chain is rejected.
pub fn verify(
    trusted: &[Vec<u8>],
    chain: &[Vec<u8>],
    server_name: Option<&str>,
    unix_seconds: u64,
) -> Result<(), String> {
    let mut authorities = Authorities::default();
    for certificate in trusted {
        // Skip unparsable certificates, so that they do not affect the others.
        let _ = authorities.add(certificate.clone().into());
    }
    let verifier = Verifier::new(Some(authorities), CertificateRules::default());
    let chain = Vec::from_iter(chain.iter().map(|der| CertificateDer::from_slice(der)));
    let (leaf, intermediates) = chain.split_first().ok_or("no certificate")?;
    let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_seconds));
    let name = server_name.map(ServerName::try_from).transpose();
    let name = name.map_err(|error| error.to_string())?;
    with_reason(|| match name {
        None => verifier
            .verify_client_cert(leaf, intermediates, now)
            .map(drop),
        Some(name) => (verifier.verify_server_cert(leaf, intermediates, &name, &[], now)).map(drop),
    })
}

/// Decodes the first intact block of a PEM file, whatever its label.
pub fn first_pem_block(file: &[u8]) -> Option<Vec<u8>> {
    Some(PemFile::read(file).blocks.into_iter().next()?.der)
}

/// Extracts the DER SubjectPublicKeyInfo from a DER certificate.
pub fn certificate_public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    certificate::public_key(certificate).ok()
}

/// Whether a CRL file lists a serial number, given without leading zeros. Returns `None` if the file is invalid.
pub fn is_revoked(file: &[u8], serial: &[u8]) -> Option<bool> {
    Some(RevokedSerials::parse(file).ok()?.contains(serial))
}

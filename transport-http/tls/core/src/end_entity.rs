//! Prepares a certificate for rustls, which verifies the handshake signature.
//!
//! The parser in rustls rejects certificates that Go accepts, such as version 1 or those with critical policies. It is
//! therefore given a copy with the same key and no extensions. The chain is always verified using the original.

use rustls::{CertificateError, Error, pki_types::CertificateDer};

use super::elements::{CONTEXT_CONSTRUCTED, DerReader, SEQUENCE, encode_element};

/// The version field, which version 1 certificates omit.
const VERSION_3: &[u8] = &[CONTEXT_CONSTRUCTED, 3, 2, 1, 2];
/// The number of fields from the serial number to the key.
const BASIC_FIELDS: usize = 6;

/// Builds the simplified copy that is passed to rustls.
pub(super) fn simplify(certificate: &[u8]) -> Result<CertificateDer<'static>, Error> {
    let copy = strip_extensions(certificate).ok_or(CertificateError::BadEncoding)?;
    Ok(copy.into())
}

fn strip_extensions(certificate: &[u8]) -> Option<Vec<u8>> {
    let mut parts = DerReader(certificate).read(SEQUENCE)?;
    let mut tbs = parts.read(SEQUENCE)?;
    tbs.optional(CONTEXT_CONSTRUCTED)?;
    let mut fields = VERSION_3.to_vec();
    for _ in 0..BASIC_FIELDS {
        fields.extend(tbs.read_raw()?);
    }
    encode_element(
        SEQUENCE,
        &[&encode_element(SEQUENCE, &fields)?, parts.0].concat(),
    )
}

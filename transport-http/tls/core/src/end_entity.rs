//! Prepares a certificate for rustls, which verifies the handshake signature.
//!
//! The parser in rustls rejects certificates that Go accepts, such as version 1 or those with critical policies. It is
//! therefore given a copy with the same key and no extensions. The chain is always verified using the original.

use rustls::{CertificateError, Error, pki_types::CertificateDer};

use super::elements::{Elements, NESTED_FIELD, SEQUENCE, element};

/// The version field, which version 1 certificates omit.
const VERSION_3: &[u8] = &[NESTED_FIELD, 3, 2, 1, 2];
/// The number of fields from the serial number to the key.
const BASIC_FIELDS: usize = 6;

/// Builds the simplified copy that is passed to rustls.
pub(super) fn plain(certificate: &[u8]) -> Result<CertificateDer<'static>, Error> {
    let copy = copied(certificate).ok_or(CertificateError::BadEncoding)?;
    Ok(copy.into())
}

fn copied(certificate: &[u8]) -> Option<Vec<u8>> {
    let mut parts = Elements(certificate).read(SEQUENCE)?;
    let mut signed = parts.read(SEQUENCE)?;
    signed.optional(NESTED_FIELD)?;
    let mut fields = VERSION_3.to_vec();
    for _ in 0..BASIC_FIELDS {
        fields.extend(signed.whole()?);
    }
    element(SEQUENCE, &[&element(SEQUENCE, &fields)?, parts.0].concat())
}

//! Presents a certificate to rustls, which checks the signature of the handshake.
//!
//! Its parser refuses forms that Go accepts, such as version 1 and critical policies. So it gets a copy with the same key
//! and no extension. The chain is always verified with the original.

use rustls::{CertificateError, Error, pki_types::CertificateDer};

use super::elements::{Elements, NESTED_FIELD, SEQUENCE, element};

/// The field with the version, which version 1 lacks.
const VERSION_3: &[u8] = &[NESTED_FIELD, 3, 2, 1, 2];
/// The number of fields from the serial number to the key.
const BASIC_FIELDS: usize = 6;

/// The copy of a certificate that rustls reads.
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

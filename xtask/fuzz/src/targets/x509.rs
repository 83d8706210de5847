//! X.509 parsing and path validation.
//!
//! A mutated certificate would fail the signature check before reaching most other rules, so the target re-signs each
//! one.

use rcgen::SigningKey;
use transport_http_tls_core::internal::verify;
use x509_cert::der::{Decode, asn1::AnyRef};

use super::super::seeds::certificates::{HOST_NAME, KEY};

const MAX_CERTIFICATES: usize = 5;
/// Length of the Ed25519 signature at the end of a certificate.
const SIGNATURE_BYTES: usize = 64;
/// The error from a path search that has reached its limit. The result of such a search depends on the order of the
/// intermediates.
const LIMIT_ERROR: &str = "attempts limit reached";
const NOW_SECONDS: u64 = 1_700_000_000;

/// The input is a sequence of DER certificates: a trusted CA, followed by a chain. The order of the intermediates must
/// not change the result, and no chain may verify without the trusted CA.
pub fn x509(mut data: &[u8]) {
    let mut certificates = Vec::new();
    while !data.is_empty() && certificates.len() < MAX_CERTIFICATES {
        let (certificate, rest) = first_element(data).unwrap_or((data, &[]));
        certificates.push(re_sign(certificate).unwrap_or_else(|| certificate.to_vec()));
        data = rest;
    }
    let Some((trusted, chain @ [_, ..])) = certificates.split_at_checked(1) else {
        return;
    };
    let mut reversed = chain.to_vec();
    reversed[1..].reverse();
    for name in [None, Some(HOST_NAME)] {
        match [chain, &reversed].map(|chain| verify(trusted, chain, name, NOW_SECONDS)) {
            [Ok(()), Err(reason)] | [Err(reason), Ok(())] => {
                assert!(reason.contains(LIMIT_ERROR), "{reason}")
            }
            _ => {}
        }
        assert!(verify(&[], chain, name, NOW_SECONDS).is_err());
    }
}

/// Splits off the first DER element, including its tag and length.
fn first_element(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (_, rest) = AnyRef::from_der_partial(bytes).ok()?;
    Some(bytes.split_at(bytes.len() - rest.len()))
}

/// Re-signs a certificate with `KEY`. Returns `None` unless its signature has exactly the length of an Ed25519
/// signature.
fn re_sign(certificate: &[u8]) -> Option<Vec<u8>> {
    let (tbs_certificate, rest) = first_element(AnyRef::from_der(certificate).ok()?.value())?;
    let (_, signature) = first_element(rest)?;
    // The 3 extra bytes are the tag, the length, and the number of unused bits.
    (signature.len() == 3 + SIGNATURE_BYTES).then(|| {
        let without_signature = &certificate[..certificate.len() - SIGNATURE_BYTES];
        [without_signature, &KEY.sign(tbs_certificate).unwrap()].concat()
    })
}

#[cfg(test)]
mod tests {
    use super::{super::super::seeds::certificates::chain, *};

    /// The seed must pass validation, or else no mutated input would reach the later validation rules.
    #[test]
    fn the_seed_chain_is_valid_and_unchanged_by_re_signing() {
        let chain = chain();
        for certificate in &chain {
            assert_eq!(re_sign(certificate).as_ref(), Some(certificate));
        }
        for name in [None, Some(HOST_NAME)] {
            assert_eq!(verify(&chain[..1], &chain[1..], name, NOW_SECONDS), Ok(()));
        }
    }
}

//! X.509 parsing and path validation.
//!
//! A changed certificate would fail at its signature, before most rules. So the target signs each one again.

use rcgen::SigningKey;
use transport_http_tls_core::internal::verify;
use x509_cert::der::{Decode, asn1::AnyRef};

use super::super::seeds::certificates::{KEY, NAME};

const CERTIFICATES_MAX: usize = 5;
/// Length of a signature of Ed25519, with which a certificate ends.
const SIGNATURE_BYTES: usize = 64;
/// The error of a search that has reached its limit. Such a search depends on the order of the intermediates.
const LIMIT: &str = "attempts limit reached";
const NOW_SECONDS: u64 = 1_700_000_000;

/// Certificates in DER: a trusted one, and then a chain. The order of its intermediates must not change the result, and
/// nothing passes without the trusted one.
pub fn x509(mut data: &[u8]) {
    let mut certificates = Vec::new();
    while !data.is_empty() && certificates.len() < CERTIFICATES_MAX {
        let (certificate, rest) = first_element(data).unwrap_or((data, &[]));
        certificates.push(signed_again(certificate).unwrap_or_else(|| certificate.to_vec()));
        data = rest;
    }
    let Some((trusted, chain @ [_, ..])) = certificates.split_at_checked(1) else {
        return;
    };
    let mut reversed = chain.to_vec();
    reversed[1..].reverse();
    for name in [None, Some(NAME)] {
        match [chain, &reversed].map(|chain| verify(trusted, chain, name, NOW_SECONDS)) {
            [Ok(()), Err(why)] | [Err(why), Ok(())] => assert!(why.contains(LIMIT), "{why}"),
            _ => {}
        }
        assert!(verify(&[], chain, name, NOW_SECONDS).is_err());
    }
}

/// The first element with its tag and length, and the rest.
fn first_element(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (_, rest) = AnyRef::from_der_partial(bytes).ok()?;
    Some(bytes.split_at(bytes.len() - rest.len()))
}

/// `None` unless it has room for our signature, and for no longer one.
fn signed_again(certificate: &[u8]) -> Option<Vec<u8>> {
    let (signed, rest) = first_element(AnyRef::from_der(certificate).ok()?.value())?;
    let (_, signature) = first_element(rest)?;
    // Tag, length, and the number of unused bits.
    (signature.len() == 3 + SIGNATURE_BYTES).then(|| {
        let kept = &certificate[..certificate.len() - SIGNATURE_BYTES];
        [kept, &KEY.sign(signed).unwrap()].concat()
    })
}

#[cfg(test)]
mod tests {
    use super::{super::super::seeds::certificates::chain, *};

    /// Otherwise no input would reach the last rules.
    #[test]
    fn the_seed_is_a_valid_chain_that_is_signed_as_before() {
        let chain = chain();
        for certificate in &chain {
            assert_eq!(signed_again(certificate).as_ref(), Some(certificate));
        }
        for name in [None, Some(NAME)] {
            assert_eq!(verify(&chain[..1], &chain[1..], name, NOW_SECONDS), Ok(()));
        }
    }
}

//! The parsers of PEM files, private keys and certificate revocation lists (CRLs).

use std::sync::LazyLock;

use transport_http_tls_core::internal::{Curve, PrivateKey, first_pem_block, is_revoked};

use super::super::seeds::certificates::{CRL_LABEL, REVOKED_SERIAL, pem_block, revocation_list};

/// A PEM file. No text may hide or change an intact block that follows it.
pub fn pem(data: &[u8]) {
    let content = b"content";
    let extended = [data, &b"\n"[..], &pem_block("ANY", content)[..]].concat();
    let expected = first_pem_block(data).unwrap_or_else(|| content.to_vec());
    assert_eq!(first_pem_block(&extended), Some(expected));
}

/// A private key in DER. An ECDSA scalar must have the length of its curve.
pub fn private_key(data: &[u8]) {
    if let Some(PrivateKey::Ecdsa(curve, scalar)) = PrivateKey::parse(data) {
        let expected = match curve {
            Curve::P256 => 32,
            Curve::P384 => 48,
            Curve::P521 => 66,
        };
        assert_eq!(scalar.len(), expected);
    }
}

/// A CRL file. A list must mean the same in DER and in PEM, and must not hide the entries of a list that follows it.
pub fn crl(data: &[u8]) {
    static VALID_CRL: LazyLock<Vec<u8>> =
        LazyLock::new(|| pem_block(CRL_LABEL, &revocation_list()));
    let der_result = is_revoked(data, &[REVOKED_SERIAL]);
    let mut file = pem_block(CRL_LABEL, data);
    let pem_result = is_revoked(&file, &[REVOKED_SERIAL]);
    assert!(pem_result.is_none() || pem_result == der_result);
    file.extend_from_slice(VALID_CRL.as_slice());
    assert_eq!(
        is_revoked(&file, &[REVOKED_SERIAL]),
        pem_result.and(Some(true))
    );
}

//! X.509 path building: the trusted CAs, and the search for a chain from a certificate to one of them.
//!
//! No existing library is suitable. webpki rejects critical policies, name constraints on URIs and email addresses, and
//! chains with more than six intermediates. certval and pkix-path parse with `x509_cert`, which rejects the long policy
//! OIDs that enterprise CAs use. OpenSSL needs more than a C compiler to build. All of them also follow RFC 5280 in
//! places where Go deviates from it.
//!
//! Invariant: the validation rules and the search order match Go's `crypto/x509`. The order matters because the search
//! gives up after a fixed number of candidates. A certificate that is itself trusted needs no chain.

use std::iter::once;

use rustls::{
    DistinguishedName,
    pki_types::{CertificateDer, UnixTime},
};

use super::{
    chain::{self, ChainError, Purpose},
    error::ParseError,
    fields::ParsedCertificate,
};

/// Maximum number of candidate issuers tried for one certificate, as in Go, since each costs a signature check. If it
/// is exceeded, the certificate is rejected.
const MAX_ISSUERS: usize = 100;

/// The trusted CA certificates, from a CA file or the system trust store.
#[derive(Debug, Default)]
pub(super) struct Authorities(Vec<TrustedCertificate>);

#[derive(Debug)]
struct TrustedCertificate {
    /// A copy of the subject, so that a search parses only the certificates it needs.
    subject: Vec<u8>,
    certificate: CertificateDer<'static>,
}

impl Authorities {
    pub(super) fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), ParseError> {
        let subject = ParsedCertificate::read(&certificate)?
            .identity
            .subject
            .to_vec();
        self.0.push(TrustedCertificate {
            subject,
            certificate,
        });
        Ok(())
    }

    pub(super) fn names(&self) -> Vec<DistinguishedName> {
        let name = |trusted: &TrustedCertificate| DistinguishedName::in_sequence(&trusted.subject);
        self.0.iter().map(name).collect()
    }

    /// Verifies that a certificate is trusted for `purpose`, either directly or by a chain through `intermediates`.
    pub(super) fn verify(
        &self,
        purpose: Purpose,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), ChainError> {
        let leaf_fields = parse_presented(leaf)?;
        // Like Go, reject a malformed certificate even if the chain does not need it.
        let presented = intermediates
            .iter()
            .map(|intermediate| parse_presented(intermediate));
        let presented = presented.collect::<Result<Vec<_>, _>>()?;
        chain::check_certificate(&leaf_fields, now)?;
        chain::check_purpose(&leaf_fields, purpose)?;
        if self.0.iter().any(|trusted| trusted.certificate == *leaf) {
            return Ok(());
        }
        let mut search = Search {
            authorities: self,
            presented: &presented,
            purpose,
            now,
            remaining_issuers: MAX_ISSUERS,
        };
        search.extend_chain(&leaf_fields, &[])
    }
}

fn parse(certificate: &[u8]) -> Result<ParsedCertificate<'_>, ChainError> {
    ParsedCertificate::read(certificate).map_err(ChainError::Unparsable)
}

/// Parses a certificate from the handshake, with the checks that Go applies before it builds a chain.
fn parse_presented(certificate: &[u8]) -> Result<ParsedCertificate<'_>, ChainError> {
    let fields = parse(certificate)?;
    if fields.validity().is_none() {
        return Err(ChainError::Unparsable(ParseError::Invalid("validity")));
    }
    if fields.key.is_oversized_rsa_key() {
        return Err(ChainError::OversizedKey);
    }
    Ok(fields)
}

/// A depth-first search for a valid chain.
struct Search<'a> {
    authorities: &'a Authorities,
    presented: &'a [ParsedCertificate<'a>],
    purpose: Purpose,
    now: UnixTime,
    remaining_issuers: usize,
}

impl<'a> Search<'a> {
    /// Extends the chain until it reaches a trusted CA. The search continues from the last of the `intermediates`, or
    /// from the leaf certificate `leaf` if there are none. On failure, returns the first error that is more specific
    /// than an unknown issuer.
    fn extend_chain(
        &mut self,
        leaf: &ParsedCertificate<'a>,
        intermediates: &[&ParsedCertificate<'a>],
    ) -> Result<(), ChainError> {
        let partial_chain: Vec<_> = once(leaf).chain(intermediates.iter().copied()).collect();
        let last = intermediates.last().unwrap_or(&leaf);
        let name = last.issuer;
        let key_id = last.issuer_key_id;
        let roots = self.authorities.0.iter();
        let roots = roots.filter(|root| root.subject == name);
        let roots = roots.map(|root| parse(&root.certificate));
        let roots = roots.collect::<Result<Vec<_>, _>>()?;
        let presented = self
            .presented
            .iter()
            .filter(|presented| presented.identity.subject == name);
        let roots = roots.iter().map(|root| (root, true));
        let mut issuers =
            Vec::from_iter(roots.chain(presented.map(|presented| (presented, false))));
        issuers.sort_by_key(|(issuer, is_trusted)| {
            let key_id_differs = issuer.key_id != key_id;
            let are_both_known = !issuer.key_id.is_empty() && !key_id.is_empty();
            (
                !is_trusted,
                key_id_differs,
                key_id_differs && are_both_known,
            )
        });

        let mut rejection = ChainError::UnknownIssuer;
        for (issuer, is_trusted) in issuers {
            let remaining = self.remaining_issuers.checked_sub(1);
            self.remaining_issuers = remaining.ok_or(ChainError::TooManyIssuers)?;
            let issuer_check = chain::check_issuer(issuer, is_trusted, &partial_chain)
                .and_then(|()| chain::check_certificate(issuer, self.now));
            let outcome = issuer_check.and_then(|()| {
                if is_trusted {
                    chain::check_chain(leaf, intermediates, issuer, self.purpose)
                } else {
                    self.extend_chain(leaf, &[intermediates, &[issuer]].concat())
                }
            });
            match outcome {
                Ok(()) | Err(ChainError::TooManyIssuers) => return outcome,
                Err(error) if rejection == ChainError::UnknownIssuer => rejection = error,
                Err(_) => {}
            }
        }
        Err(rejection)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, Issuer, KeyPair,
    };

    use super::*;

    fn authority() -> CertificateParams {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    fn member(issuer: &Issuer<'_, KeyPair>) -> CertificateDer<'static> {
        let params = CertificateParams::new(["member".into()]).unwrap();
        let leaf = params.signed_by(&KeyPair::generate().unwrap(), issuer);
        leaf.unwrap().der().clone()
    }

    #[test]
    fn an_unparsable_ca_certificate_does_not_affect_the_others() {
        let mut params = authority();
        let key = KeyPair::generate().unwrap();
        let parsable_cert = params.self_signed(&key).unwrap().der().clone();
        // An extended key usage that is not a sequence.
        let usage = CustomExtension::from_oid_content(&[2, 5, 29, 37], vec![5, 0]);
        params.custom_extensions.push(usage);
        let unparsable_cert = params.self_signed(&key).unwrap().der().clone();

        let mut authorities = Authorities::default();
        assert!(authorities.add(unparsable_cert).is_err());
        authorities.add(parsable_cert).unwrap();
        let leaf = member(&Issuer::new(authority(), key));
        let result = authorities.verify(Purpose::Server, &leaf, &[], UnixTime::now());
        assert_eq!(result, Ok(()));
    }

    #[test]
    fn the_search_terminates_when_authorities_all_sign_each_other() {
        let key = KeyPair::generate().unwrap();
        let same_key_authority = |number| {
            let mut params = authority();
            params.subject_alt_names = CertificateParams::new([format!("twin{number}")])
                .unwrap()
                .subject_alt_names;
            params.self_signed(&key).unwrap().der().clone()
        };
        let cross_signed: Vec<_> = (0..30).map(same_key_authority).collect();
        let leaf = member(&Issuer::new(authority(), key));
        let empty_store = Authorities::default();
        let result = empty_store.verify(Purpose::Server, &leaf, &cross_signed, UnixTime::now());
        assert_eq!(result, Err(ChainError::TooManyIssuers));
    }

    /// Found by `cargo xtask compare certificates`. Go's search loops until it reaches its limit.
    #[test]
    fn intermediates_with_the_same_key_can_exhaust_the_chain_search_limit() {
        let key = KeyPair::generate().unwrap();
        let root_key = KeyPair::generate().unwrap();
        let mut root = authority();
        root.distinguished_name.push(DnType::CommonName, "root");
        let mut authorities = Authorities::default();
        let trusted = root.self_signed(&root_key).unwrap().der().clone();
        authorities.add(trusted).unwrap();

        let mut san_params = CertificateParams::new(["twin".into()]).unwrap();
        san_params.is_ca = authority().is_ca;
        let without_san = authority().self_signed(&key).unwrap().der().clone();
        let with_san = san_params.self_signed(&key).unwrap().der().clone();
        let signed_by_root = authority().signed_by(&key, &Issuer::new(root, root_key));
        let signed_by_root = signed_by_root.unwrap().der().clone();
        let leaf = member(&Issuer::new(authority(), key));
        let verify = |intermediates: [_; 3]| {
            authorities.verify(Purpose::Server, &leaf, &intermediates, UnixTime::now())
        };
        assert_eq!(
            verify([&signed_by_root, &without_san, &with_san].map(Clone::clone)),
            Ok(())
        );
        assert_eq!(
            verify([without_san, with_san, signed_by_root]),
            Err(ChainError::TooManyIssuers)
        );
    }
}

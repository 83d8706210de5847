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
    fields::Fields,
};

/// Maximum number of candidate issuers tried for one certificate, as in Go, since each costs a signature check. If it
/// is exceeded, the certificate is rejected.
const ISSUERS_MAX: usize = 100;

/// The trusted CA certificates, from a CA file or the system trust store.
#[derive(Debug, Default)]
pub(super) struct Authorities(Vec<Trusted>);

#[derive(Debug)]
struct Trusted {
    /// A copy of the subject, so that a search parses only the certificates it needs.
    subject: Vec<u8>,
    certificate: CertificateDer<'static>,
}

impl Authorities {
    pub(super) fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), ParseError> {
        let subject = Fields::read(&certificate)?.owner.subject.to_vec();
        self.0.push(Trusted {
            subject,
            certificate,
        });
        Ok(())
    }

    pub(super) fn names(&self) -> Vec<DistinguishedName> {
        let name = |trusted: &Trusted| DistinguishedName::in_sequence(&trusted.subject);
        self.0.iter().map(name).collect()
    }

    /// Verifies that a certificate is trusted for `purpose`, either directly or by a chain through `others`.
    pub(super) fn verify(
        &self,
        purpose: Purpose,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), ChainError> {
        let own_fields = read_sent(own)?;
        // Like Go, reject a malformed certificate even if the chain does not need it.
        let sent = others.iter().map(|other| read_sent(other));
        let sent = sent.collect::<Result<Vec<_>, _>>()?;
        chain::check_certificate(&own_fields, now)?;
        chain::check_purpose(&own_fields, purpose)?;
        if self.0.iter().any(|trusted| trusted.certificate == *own) {
            return Ok(());
        }
        let mut search = Search {
            authorities: self,
            sent: &sent,
            purpose,
            now,
            issuers_left: ISSUERS_MAX,
        };
        search.complete(&own_fields, &[])
    }
}

fn read(certificate: &[u8]) -> Result<Fields<'_>, ChainError> {
    Fields::read(certificate).map_err(ChainError::Unreadable)
}

/// Parses a certificate from the handshake, with the checks that Go applies before it builds a chain.
fn read_sent(certificate: &[u8]) -> Result<Fields<'_>, ChainError> {
    let fields = read(certificate)?;
    if fields.validity().is_none() {
        return Err(ChainError::Unreadable(ParseError::Invalid("validity")));
    }
    if fields.key.is_oversized_rsa_key() {
        return Err(ChainError::OversizedKey);
    }
    Ok(fields)
}

/// A depth-first search for a valid chain.
struct Search<'a> {
    authorities: &'a Authorities,
    sent: &'a [Fields<'a>],
    purpose: Purpose,
    now: UnixTime,
    issuers_left: usize,
}

impl<'a> Search<'a> {
    /// Extends the chain until it reaches a trusted CA. The search continues from the last of the `intermediates`, or
    /// from the leaf certificate `own` if there are none. On failure, returns the first error that is more specific
    /// than an unknown issuer.
    fn complete(
        &mut self,
        own: &Fields<'a>,
        intermediates: &[&Fields<'a>],
    ) -> Result<(), ChainError> {
        let below: Vec<_> = once(own).chain(intermediates.iter().copied()).collect();
        let last = intermediates.last().unwrap_or(&own);
        let name = last.issuer;
        let key_id = last.issuer_key_id;
        let roots = self.authorities.0.iter();
        let roots = roots.filter(|root| root.subject == name);
        let roots = roots.map(|root| read(&root.certificate));
        let roots = roots.collect::<Result<Vec<_>, _>>()?;
        let sent = self.sent.iter().filter(|sent| sent.owner.subject == name);
        let roots = roots.iter().map(|root| (root, true));
        let mut issuers = Vec::from_iter(roots.chain(sent.map(|sent| (sent, false))));
        issuers.sort_by_key(|(issuer, is_trusted)| {
            let is_other = issuer.key_id != key_id;
            let are_both_known = !issuer.key_id.is_empty() && !key_id.is_empty();
            (!is_trusted, is_other, is_other && are_both_known)
        });

        let mut refusal = ChainError::UnknownIssuer;
        for (issuer, is_trusted) in issuers {
            let left = self.issuers_left.checked_sub(1);
            self.issuers_left = left.ok_or(ChainError::TooManyIssuers)?;
            let link = chain::check_issuer(issuer, is_trusted, &below)
                .and_then(|()| chain::check_certificate(issuer, self.now));
            let outcome = link.and_then(|()| match is_trusted {
                true => chain::check_whole(own, intermediates, issuer, self.purpose),
                false => self.complete(own, &[intermediates, &[issuer]].concat()),
            });
            match outcome {
                Ok(()) | Err(ChainError::TooManyIssuers) => return outcome,
                Err(error) if refusal == ChainError::UnknownIssuer => refusal = error,
                Err(_) => {}
            }
        }
        Err(refusal)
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
        let own = params.signed_by(&KeyPair::generate().unwrap(), issuer);
        own.unwrap().der().clone()
    }

    #[test]
    fn an_authority_that_cannot_be_read_does_not_disturb_the_others() {
        let mut params = authority();
        let key = KeyPair::generate().unwrap();
        let readable = params.self_signed(&key).unwrap().der().clone();
        // An extended key usage that is no list.
        let usage = CustomExtension::from_oid_content(&[2, 5, 29, 37], vec![5, 0]);
        params.custom_extensions.push(usage);
        let unreadable = params.self_signed(&key).unwrap().der().clone();

        let mut authorities = Authorities::default();
        assert!(authorities.add(unreadable).is_err());
        authorities.add(readable).unwrap();
        let own = member(&Issuer::new(authority(), key));
        let verified = authorities.verify(Purpose::Server, &own, &[], UnixTime::now());
        assert_eq!(verified, Ok(()));
    }

    #[test]
    fn the_search_ends_among_authorities_that_all_sign_each_other() {
        let key = KeyPair::generate().unwrap();
        let twin = |number| {
            let mut params = authority();
            params.subject_alt_names = CertificateParams::new([format!("twin{number}")])
                .unwrap()
                .subject_alt_names;
            params.self_signed(&key).unwrap().der().clone()
        };
        let twins: Vec<_> = (0..30).map(twin).collect();
        let own = member(&Issuer::new(authority(), key));
        let none = Authorities::default();
        let verified = none.verify(Purpose::Server, &own, &twins, UnixTime::now());
        assert_eq!(verified, Err(ChainError::TooManyIssuers));
    }

    /// `cargo xtask compare certificates` has found this chain. Go's search circles until it reaches its limit.
    #[test]
    fn twins_with_and_without_names_hide_the_way_to_the_root() {
        let key = KeyPair::generate().unwrap();
        let root_key = KeyPair::generate().unwrap();
        let mut root = authority();
        root.distinguished_name.push(DnType::CommonName, "root");
        let mut authorities = Authorities::default();
        let trusted = root.self_signed(&root_key).unwrap().der().clone();
        authorities.add(trusted).unwrap();

        let mut named = CertificateParams::new(["twin".into()]).unwrap();
        named.is_ca = authority().is_ca;
        let plain = authority().self_signed(&key).unwrap().der().clone();
        let named = named.self_signed(&key).unwrap().der().clone();
        let by_root = authority().signed_by(&key, &Issuer::new(root, root_key));
        let by_root = by_root.unwrap().der().clone();
        let own = member(&Issuer::new(authority(), key));
        let verify =
            |others: [_; 3]| authorities.verify(Purpose::Server, &own, &others, UnixTime::now());
        assert_eq!(verify([&by_root, &plain, &named].map(Clone::clone)), Ok(()));
        assert_eq!(
            verify([plain, named, by_root]),
            Err(ChainError::TooManyIssuers)
        );
    }
}

//! The trusted certificates, and the rules by which another certificate leads to one of them.
//!
//! webpki builds and checks the chain. For webpki an authority is only a name and a key, so the limits in the
//! authority's own certificate are checked here: its dates, its usage, and how many authorities may follow it. So are
//! the limits that webpki ignores in all certificates: key usage, policies, and constraints of an unknown kind.
//!
//! Invariant: the rules are those of Go's `crypto/x509`. A trusted certificate may identify its owner without a chain. It
//! signs others only if it is marked as an authority.

use std::{cell::Cell, iter::once, time::Duration};

use rustls::{
    DistinguishedName,
    pki_types::{CertificateDer, TrustAnchor, UnixTime},
};
use webpki::{
    EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage,
    RequiredEkuNotFoundContext, VerifiedPath, anchor_from_trusted_cert,
};
use x509_cert::{
    der::{self, Decode},
    ext::pkix::{BasicConstraints, ExtendedKeyUsage},
};

use super::{
    algorithms::ALGORITHMS, certificate::Certificate, end_entity::EndEntity, fields::Fields,
    policies,
};

/// Why a certificate is not trusted.
#[derive(Debug, PartialEq)]
pub(super) enum ChainError {
    /// A reason that webpki has a name for.
    Invalid(Error),
    /// One of the certificates that the other side has sent cannot be read.
    Unreadable(String),
    /// An authority requires a policy that the chain does not have.
    Policies,
}

impl From<Error> for ChainError {
    fn from(error: Error) -> Self {
        ChainError::Invalid(error)
    }
}

/// What a certificate is used for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Server,
    Client,
}

impl Purpose {
    fn usage(self) -> KeyUsage {
        match self {
            Purpose::Server => KeyUsage::server_auth(),
            Purpose::Client => KeyUsage::client_auth(),
        }
    }

    /// Whether a certificate with these usages may serve the purpose. No usage at all means any.
    fn is_among(self, present: Vec<Vec<usize>>) -> Result<(), Error> {
        let required = self.usage();
        let wanted: Vec<usize> = required.oid_values().collect();
        if present.is_empty()
            || present
                .iter()
                .any(|usage| *usage == wanted || usage == ANY_USAGE)
        {
            return Ok(());
        }
        Err(Error::RequiredEkuNotFoundContext(
            RequiredEkuNotFoundContext { required, present },
        ))
    }
}

/// The usage that stands for all.
const ANY_USAGE: &[usize] = &[2, 5, 29, 37, 0];

impl ExtendedKeyUsageValidator for Purpose {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), Error> {
        let present =
            usages.map(|usage| usage.map(|usage: KeyPurposeId<'_>| usage.to_decoded_oid()));
        self.is_among(present.collect::<Result<_, _>>()?)
    }
}

/// The certificates in a file of trusted authorities, or those of the system.
#[derive(Debug, Default)]
pub(super) struct Authorities {
    /// The names and keys.
    roots: Vec<TrustAnchor<'static>>,
    /// The certificates, in the same order.
    trusted: Vec<Trusted>,
}

impl Authorities {
    pub(super) fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), String> {
        Fields::read(&certificate)?;
        let anchor = anchor_from_trusted_cert(&certificate).map_err(|error| error.to_string())?;
        let root = anchor.to_owned();
        let trusted = Trusted::read(certificate).map_err(|error| error.to_string())?;
        // Only now, because the two lists must have the same order.
        self.roots.push(root);
        self.trusted.push(trusted);
        Ok(())
    }

    pub(super) fn names(&self) -> Vec<DistinguishedName> {
        let names = self.roots.iter().map(|root| &root.subject);
        names
            .map(|name| DistinguishedName::in_sequence(name))
            .collect()
    }

    /// Checks that a certificate is trusted for this purpose, by itself or by a chain through the `others`.
    pub(super) fn verify(
        &self,
        purpose: Purpose,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), ChainError> {
        let own_fields = read(own)?;
        // Go also refuses a malformed certificate that the chain does not need.
        let sent = others.iter().map(|other| Ok((other, read(other)?)));
        let sent = sent.collect::<Result<Vec<_>, ChainError>>()?;
        if own_fields.has_unknown_limit {
            return Err(Error::UnsupportedCriticalExtension.into());
        }
        if let Some(trusted) = self
            .trusted
            .iter()
            .find(|trusted| trusted.certificate == *own)
        {
            return Ok(trusted.permits(purpose, now)?);
        }
        let check = |path: &VerifiedPath<'_>| {
            let mut pairs = self.roots.iter().zip(&self.trusted);
            let found = pairs.find(|(root, _)| std::ptr::eq(*root, path.anchor()));
            let (_, root) = found.ok_or(Error::UnknownIssuer)?;
            let intermediates = path.intermediate_certificates().map(|used| {
                let found = sent.iter().find(|(other, _)| **other == used.der());
                found.map(|(_, fields)| fields).ok_or(Error::UnknownIssuer)
            });
            let intermediates = intermediates.collect::<Result<Vec<_>, _>>()?;
            check_chain(&own_fields, &intermediates, &read(&root.certificate)?)?;
            root.allows_between(intermediates.len())?;
            Ok::<_, ChainError>(root.permits(purpose, now)?)
        };
        // webpki tries the next chain after an error. It has no name for some of these reasons.
        let refusal = Cell::new(None);
        let within_limits = |path: &VerifiedPath<'_>| {
            check(path).map_err(|error| {
                refusal.set(Some(error));
                Error::UnknownIssuer
            })
        };
        let end_entity = EndEntity::new(own);
        let of_original = end_entity.algorithms(&ALGORITHMS);
        let algorithms: Vec<_> = of_original.iter().map(|algorithm| algorithm as _).collect();
        EndEntityCert::try_from(&*end_entity.certificate)?
            .verify_for_usage(
                &algorithms,
                &self.roots,
                others,
                now,
                purpose,
                None,
                Some(&within_limits),
            )
            .map_err(|error| refusal.take().unwrap_or(error.into()))?;
        Ok(())
    }
}

fn read(certificate: &[u8]) -> Result<Fields<'_>, ChainError> {
    Fields::read(certificate).map_err(ChainError::Unreadable)
}

/// Checks the rules of Go that webpki lacks. The `intermediates` begin with the issuer of `own`.
fn check_chain(
    own: &Fields<'_>,
    intermediates: &[&Fields<'_>],
    root: &Fields<'_>,
) -> Result<(), ChainError> {
    let mut below = vec![own];
    for issuer in intermediates.iter().copied().chain(once(root)) {
        if !issuer.may_sign() {
            return Err(Error::EndEntityUsedAsCa.into());
        }
        if issuer.has_unknown_limit {
            return Err(Error::UnsupportedCriticalExtension.into());
        }
        if below.iter().any(|signed| signed.owner == issuer.owner) {
            return Err(Error::UnknownIssuer.into());
        }
        if issuer.has_name_constraints && below.iter().any(|signed| signed.has_incomparable_name) {
            return Err(Error::NameConstraintViolation.into());
        }
        below.push(issuer);
    }
    match policies::are_valid(own, intermediates) {
        true => Ok(()),
        false => Err(ChainError::Policies),
    }
}

/// A trusted certificate with its limits.
#[derive(Debug)]
struct Trusted {
    certificate: CertificateDer<'static>,
    /// The first and the last moment at which it is valid, since 1970.
    valid: (Duration, Duration),
    /// Empty permits any usage.
    usages: Vec<Vec<usize>>,
    /// Most authorities between this one and the certificate of a client or server.
    path_length: Option<u8>,
}

impl Trusted {
    fn read(certificate: CertificateDer<'static>) -> der::Result<Trusted> {
        let parsed = Certificate::from_der(&certificate)?;
        let fields = parsed.tbs_certificate();
        let marks = fields.get_extension::<BasicConstraints>()?;
        let usages = fields.get_extension::<ExtendedKeyUsage>()?;
        let validity = fields.validity();
        Ok(Trusted {
            valid: (
                validity.not_before.to_unix_duration(),
                validity.not_after.to_unix_duration(),
            ),
            usages: usages
                .into_iter()
                .flat_map(|(_, usages)| usages.0)
                .map(|usage| usage.arcs().map(|arc| arc as usize).collect())
                .collect(),
            path_length: marks.and_then(|(_, marks)| marks.path_len_constraint),
            certificate,
        })
    }

    /// Whether the certificate is valid now and serves the purpose.
    fn permits(&self, purpose: Purpose, time: UnixTime) -> Result<(), Error> {
        let seconds = |moment: Duration| UnixTime::since_unix_epoch(moment);
        let (not_before, not_after) = (seconds(self.valid.0), seconds(self.valid.1));
        if time < not_before {
            return Err(Error::CertNotValidYet { time, not_before });
        }
        if time > not_after {
            return Err(Error::CertExpired { time, not_after });
        }
        purpose.is_among(self.usages.clone())
    }

    /// Whether this many authorities may follow the certificate.
    fn allows_between(&self, between: usize) -> Result<(), Error> {
        if self.path_length.is_some_and(|most| between > most.into()) {
            return Err(Error::PathLenConstraintViolated);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CustomExtension, IsCa, Issuer, KeyPair};

    use super::*;

    #[test]
    fn an_authority_that_cannot_be_read_does_not_disturb_the_others() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = params.self_signed(&key).unwrap().der().clone();
        let own_key = KeyPair::generate().unwrap();
        let own = CertificateParams::new(["member".into()]).unwrap();
        let own = own
            .signed_by(&own_key, &Issuer::new(params.clone(), key))
            .unwrap();
        // An extended key usage that is no list.
        let usage = CustomExtension::from_oid_content(&[2, 5, 29, 37], vec![5, 0]);
        params.custom_extensions.push(usage);
        let unreadable = params.self_signed(&own_key).unwrap().der().clone();

        let mut authorities = Authorities::default();
        assert!(authorities.add(unreadable).is_err());
        authorities.add(authority).unwrap();
        let verified = authorities.verify(Purpose::Server, own.der(), &[], UnixTime::now());
        assert_eq!(verified, Ok(()));
    }
}

//! Certificate validity periods, for monitoring. Nothing here affects whether a handshake succeeds.

use std::cell::Cell;

use rustls::pki_types::CertificateDer;

use super::fields::ParsedCertificate;

/// The validity period of a certificate, in Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ValidityPeriod {
    /// Start of the validity period (`notBefore`).
    pub not_before: u64,
    /// End of the validity period (`notAfter`).
    pub not_after: u64,
    /// Whether the issuer and the subject are the same.
    pub is_self_issued: bool,
}

tokio::task_local! {
    /// The validity period of the certificate presented in the current handshake. It is stored here because rustls
    /// retains nothing from a failed handshake.
    static PRESENTED_VALIDITY: Cell<Option<ValidityPeriod>>;
}

impl ValidityPeriod {
    fn from_certificate(fields: &ParsedCertificate<'_>) -> Option<ValidityPeriod> {
        let [not_before, not_after] = fields.validity()?.map(|time| time.as_secs());
        Some(ValidityPeriod {
            not_before,
            not_after,
            is_self_issued: fields.issuer == fields.identity.subject,
        })
    }

    /// Returns the validity period that ends first in a chain, which consists of the certificate `leaf` and its issuers
    /// in `intermediates`.
    pub(super) fn from_chain(
        leaf: &[u8],
        intermediates: &[CertificateDer<'_>],
    ) -> Option<ValidityPeriod> {
        let mut last = ParsedCertificate::read(leaf).ok()?;
        let mut earliest = ValidityPeriod::from_certificate(&last)?;
        for next in intermediates
            .iter()
            .filter_map(|other| ParsedCertificate::read(other).ok())
        {
            if next.identity.subject == last.issuer && last.issuer != last.identity.subject {
                if let Some(earlier) = ValidityPeriod::from_certificate(&next)
                    .filter(|next| next.not_after < earliest.not_after)
                {
                    earliest.not_before = earlier.not_before;
                    earliest.not_after = earlier.not_after;
                }
                last = next;
            }
        }
        Some(earliest)
    }

    /// Returns the validity period that ends last among the CAs in `bundle` that signed `chain`, or among all its CAs
    /// if none did. The latest is used because, during a rotation, the bundle still contains an old CA that is no
    /// longer needed.
    pub(super) fn from_authorities(
        bundle: &[CertificateDer<'_>],
        chain: &[CertificateDer<'_>],
    ) -> Option<ValidityPeriod> {
        let chain: Vec<_> = chain
            .iter()
            .flat_map(|certificate| ParsedCertificate::read(certificate))
            .collect();
        let ranked = bundle.iter().filter_map(|authority| {
            let fields = ParsedCertificate::read(authority).ok()?;
            let has_signed = chain
                .iter()
                .any(|certificate| certificate.issuer == fields.identity.subject);
            Some((has_signed, ValidityPeriod::from_certificate(&fields)?))
        });
        let best = ranked.max_by_key(|(has_signed, validity)| (*has_signed, validity.not_after));
        best.map(|(_, validity)| validity)
    }
}

/// Runs a client handshake and returns the validity period of the server's certificate, whether or not the handshake
/// succeeds.
pub(super) async fn capture_presented_validity(handshake: impl Future) -> Option<ValidityPeriod> {
    let capture = async {
        handshake.await;
        PRESENTED_VALIDITY.with(Cell::get)
    };
    PRESENTED_VALIDITY.scope(Cell::new(None), capture).await
}

/// Records a server's chain for [`capture_presented_validity`]. Does nothing outside that function.
pub(super) fn record_presented_chain(leaf: &[u8], intermediates: &[CertificateDer<'_>]) {
    let _ = PRESENTED_VALIDITY
        .try_with(|presented| presented.set(ValidityPeriod::from_chain(leaf, intermediates)));
}

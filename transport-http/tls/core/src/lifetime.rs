//! Certificate validity periods, for monitoring. Nothing here affects whether a handshake succeeds.

use std::cell::Cell;

use rustls::pki_types::CertificateDer;

use super::fields::Fields;

/// The validity period of a certificate, in Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lifetime {
    /// Start of the validity period (`notBefore`).
    pub begin: u64,
    /// End of the validity period (`notAfter`).
    pub end: u64,
    /// Whether the issuer and the subject are the same.
    pub is_self_issued: bool,
}

tokio::task_local! {
    /// The validity period of the certificate presented in the current handshake. It is stored here because rustls
    /// retains nothing from a failed handshake.
    static SHOWN: Cell<Option<Lifetime>>;
}

impl Lifetime {
    fn of(fields: &Fields<'_>) -> Option<Lifetime> {
        let [begin, end] = fields.validity()?.map(|time| time.as_secs());
        Some(Lifetime {
            begin,
            end,
            is_self_issued: fields.issuer == fields.owner.subject,
        })
    }

    /// Returns the validity period that ends first in a chain, which consists of the certificate `own` and its issuers
    /// in `others`.
    pub(super) fn of_chain(own: &[u8], others: &[CertificateDer<'_>]) -> Option<Lifetime> {
        let mut last = Fields::read(own).ok()?;
        let mut first = Lifetime::of(&last)?;
        for next in others.iter().filter_map(|other| Fields::read(other).ok()) {
            if next.owner.subject == last.issuer && last.issuer != last.owner.subject {
                if let Some(earlier) = Lifetime::of(&next).filter(|next| next.end < first.end) {
                    first.begin = earlier.begin;
                    first.end = earlier.end;
                }
                last = next;
            }
        }
        Some(first)
    }

    /// Returns the validity period that ends last among the CAs in `bundle` that signed `chain`, or among all its CAs
    /// if none did. The latest is used because, during a rotation, the bundle still contains an old CA that is no
    /// longer needed.
    pub(super) fn of_authorities(
        bundle: &[CertificateDer<'_>],
        chain: &[CertificateDer<'_>],
    ) -> Option<Lifetime> {
        let chain: Vec<_> = chain.iter().flat_map(|one| Fields::read(one)).collect();
        let ranked = bundle.iter().filter_map(|authority| {
            let fields = Fields::read(authority).ok()?;
            let has_signed = chain.iter().any(|one| one.issuer == fields.owner.subject);
            Some((has_signed, Lifetime::of(&fields)?))
        });
        let best = ranked.max_by_key(|(has_signed, lifetime)| (*has_signed, lifetime.end));
        best.map(|(_, lifetime)| lifetime)
    }
}

/// Runs a client handshake and returns the validity period of the server's certificate, whether or not the handshake
/// succeeds.
pub(super) async fn shown_in(handshake: impl Future) -> Option<Lifetime> {
    let noted = async {
        handshake.await;
        SHOWN.with(Cell::get)
    };
    SHOWN.scope(Cell::new(None), noted).await
}

/// Records a server's chain for [`shown_in`]. Does nothing outside that function.
pub(super) fn note(own: &[u8], others: &[CertificateDer<'_>]) {
    let _ = SHOWN.try_with(|shown| shown.set(Lifetime::of_chain(own, others)));
}

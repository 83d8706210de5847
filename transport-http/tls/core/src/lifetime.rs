//! When certificates begin and expire, for monitoring. No handshake is decided here.

use std::cell::Cell;

use rustls::pki_types::CertificateDer;

use super::fields::Fields;

/// The validity period of a certificate, in Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lifetime {
    /// Its `notBefore`.
    pub begin: u64,
    /// Its `notAfter`.
    pub end: u64,
    /// Whether it names itself as its issuer.
    pub is_self_issued: bool,
}

tokio::task_local! {
    /// What the server has shown in the current handshake. rustls keeps nothing of a handshake that fails.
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

    /// Of a certificate and its issuers in `others`, the one that expires first.
    pub(super) fn of_chain(own: &[u8], others: &[CertificateDer<'_>]) -> Option<Lifetime> {
        let mut last = Fields::read(own).ok()?;
        let mut first = Lifetime::of(&last)?;
        for next in others.iter().filter_map(|other| Fields::read(other).ok()) {
            if next.owner.subject == last.issuer && last.issuer != last.owner.subject {
                if let Some(earlier) = Lifetime::of(&next).filter(|next| next.end < first.end) {
                    (first.begin, first.end) = (earlier.begin, earlier.end);
                }
                last = next;
            }
        }
        Some(first)
    }

    /// Of the authorities that have signed `chain`, or else of all, the one that expires last. During a rotation, a
    /// bundle has an old one that nobody needs.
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

/// Runs a handshake as a client, and returns what the server has shown, whether or not either side accepts the other.
pub(super) async fn shown_in(handshake: impl Future) -> Option<Lifetime> {
    let noted = async {
        handshake.await;
        SHOWN.with(Cell::get)
    };
    SHOWN.scope(Cell::new(None), noted).await
}

/// Notes a server's chain for [`shown_in`]. Elsewhere it does nothing.
pub(super) fn note(own: &[u8], others: &[CertificateDer<'_>]) {
    let _ = SHOWN.try_with(|shown| shown.set(Lifetime::of_chain(own, others)));
}

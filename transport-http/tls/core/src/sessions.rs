//! Lets clients resume their TLS sessions, which saves the signatures of a full handshake.
//!
//! rustls does not verify the certificate of a resumed session. Each ticket therefore also carries the client's chain,
//! which is verified before rustls sees the session. If that fails, the client gets a full handshake, in which it can
//! present a new certificate. The server stores nothing but its ticket keys, which every reload of the files replaces.
//!
//! Invariant: a session is resumed only if a full handshake with its certificate would succeed.

use std::{cell::RefCell, iter::once, sync::Arc};

use rustls::{
    Error, crypto::aws_lc_rs::Ticketer, pki_types::CertificateDer, server::ProducesTickets,
};

use super::{
    elements::{DerReader, OCTET_STRING, SEQUENCE, encode_element},
    verify::Verifier,
};

/// A client with a longer chain gets no ticket, because the ticket must fit in its next hello message.
const MAX_TICKET_BYTES: usize = 32 << 10;

tokio::task_local! {
    /// The chain that the current handshake has verified last, as a series of DER octet strings.
    static CLIENT_CHAIN: RefCell<Vec<u8>>;
}

/// Runs a server handshake whose session can be resumed.
pub(super) async fn resumable<T>(handshake: impl Future<Output = T>) -> T {
    CLIENT_CHAIN.scope(RefCell::default(), handshake).await
}

/// Remembers a verified chain for the tickets of the current handshake.
pub(super) fn record_chain(leaf: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) {
    let _ = CLIENT_CHAIN.try_with(|recorded| {
        let chain = once(leaf).chain(intermediates);
        let elements: Option<Vec<_>> = chain.map(|der| encode_element(OCTET_STRING, der)).collect();
        recorded.replace(elements.unwrap_or_default().concat())
    });
}

/// Encrypts and checks the tickets of one server configuration.
#[derive(Debug)]
pub(super) struct Tickets {
    keys: Arc<dyn ProducesTickets>,
    /// `None` if clients present no certificate.
    verifier: Option<Arc<Verifier>>,
}

impl Tickets {
    pub(super) fn new(verifier: Option<Arc<Verifier>>) -> Result<Tickets, Error> {
        let keys = Ticketer::new()?;
        Ok(Tickets { keys, verifier })
    }
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.keys.lifetime()
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let chain = CLIENT_CHAIN.try_with(|chain| encode_element(SEQUENCE, &chain.borrow()));
        let ticket = self.keys.encrypt(&[&chain.ok()??, session].concat())?;
        (ticket.len() <= MAX_TICKET_BYTES).then_some(ticket)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let plaintext = self.keys.decrypt(ticket)?;
        let mut rest = DerReader(&plaintext);
        let mut elements = rest.read(SEQUENCE)?;
        if let Some(verifier) = &self.verifier {
            let leaf = elements.read(OCTET_STRING)?.0.into();
            let mut intermediates = Vec::new();
            while !elements.is_empty() {
                intermediates.push(elements.read(OCTET_STRING)?.0.into());
            }
            if !verifier.accepts_client(&leaf, &intermediates) {
                return None;
            }
            record_chain(&leaf, &intermediates);
        }
        Some(rest.0.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd,
    };

    use super::*;
    use crate::{authorities::Authorities, verify::CertificateRules};

    #[tokio::test]
    async fn a_ticket_needs_a_certificate_that_has_not_expired() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let mut authorities = Authorities::default();
        authorities.add(issuer.der().clone()).unwrap();
        let verifier = Verifier::new(Some(authorities), CertificateRules::default());
        let tickets = Tickets::new(Some(verifier.into())).unwrap();
        for (last_year, is_resumed) in [(Some(2200), true), (Some(2020), false), (None, false)] {
            let session = resumable(async {
                if let Some(year) = last_year {
                    let mut params = CertificateParams::default();
                    params.not_after = date_time_ymd(year, 1, 1);
                    record_chain(params.signed_by(&key, &issuer).unwrap().der(), &[]);
                }
                tickets.decrypt(&tickets.encrypt(b"session").unwrap())
            });
            assert_eq!(session.await, is_resumed.then(|| b"session".to_vec()));
        }
    }
}

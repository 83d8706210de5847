//! Verifies client and server certificates, including for mutual TLS (mTLS). As in etcd, the chain is checked first,
//! followed by names and revocation.
//!
//! The allowed names and the revocation list apply to both directions. etcd uses its revocation list for incoming
//! connections only.

use std::sync::Arc;

use go_fmt::{quoted, quoted_list};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use transport_http_net::{HandshakeCause, HandshakeError, internal::Introduction};

use super::{
    algorithms::ALGORITHMS,
    authorities::Authorities,
    certificate::{CertificateNames, serial},
    chain::{ChainError, Purpose},
    crl::RevokedSerials,
    end_entity::simplify,
    rejection::{from_chain_error, parse_failure, reject_certificate},
    revocation::RevocationFile,
    sessions, validity,
};

/// Additional checks for a certificate whose chain is valid.
#[derive(Debug, Default)]
pub(super) struct CertificateRules {
    pub(super) common_names: Vec<String>,
    pub(super) hostnames: Vec<String>,
    pub(super) crl: Option<Arc<RevocationFile>>,
}

impl CertificateRules {
    /// Checks the other side's certificate and the rest of its chain (`intermediates`).
    pub(super) fn check(
        &self,
        purpose: Purpose,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), HandshakeError> {
        self.check_names(end_entity)?;
        let revoked = match (&self.crl, purpose) {
            (None, _) => None,
            (Some(crl), Purpose::Client) => Some(crl.list()?),
            (Some(crl), Purpose::Server) => crl.last_usable(),
        };
        revoked.map_or(Ok(()), |revoked| {
            check_serials(&revoked, end_entity, intermediates)
        })
    }

    fn check_names(&self, end_entity: &CertificateDer<'_>) -> Result<(), HandshakeError> {
        if self.common_names.is_empty() && self.hostnames.is_empty() {
            return Ok(());
        }
        let names = CertificateNames::read(end_entity).map_err(parse_failure)?;
        if self.common_names.contains(&names.common_name)
            || self.hostnames.iter().any(|name| names.matches_host(name))
        {
            return Ok(());
        }
        Err(HandshakeError::new(
            HandshakeCause::Name,
            format!(
                "client certificate authentication failed: common name {}, DNS names {} and addresses {} are not allowed",
                quoted(&names.common_name),
                quoted_list(&names.dns),
                quoted_list(names.ips.iter().map(ToString::to_string))
            ),
        ))
    }
}

fn check_serials(
    revoked: &RevokedSerials,
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Result<(), HandshakeError> {
    for certificate in std::iter::once(end_entity).chain(intermediates) {
        let serial = serial(certificate).map_err(parse_failure)?;
        if revoked.contains(&serial) {
            let hex = hex::encode(&serial);
            return Err(HandshakeError::new(
                HandshakeCause::Revoked,
                format!("transport: certificate serial {hex} revoked"),
            ));
        }
    }
    Ok(())
}

/// Checks that the certificate is valid for the server name. The check in rustls is not used, because it rejects
/// wildcards such as `*.svc`.
fn check_server_name(certificate: &[u8], name: &ServerName<'_>) -> Result<(), Error> {
    let names = CertificateNames::read(certificate).map_err(|_| CertificateError::BadEncoding)?;
    if names.matches_host(&name.to_str()) {
        return Ok(());
    }
    let dns = names.dns.iter().map(go_fmt::escaped);
    let ips = names.ips.iter().map(ToString::to_string);
    Err(CertificateError::NotValidForNameContext {
        expected: name.to_owned(),
        presented: dns.chain(ips).collect(),
    }
    .into())
}

/// The methods that are the same for clients and servers.
macro_rules! delegate_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            if self.authorities.is_none() {
                return Ok(HandshakeSignatureValid::assertion());
            }
            verify_tls12_signature(message, &simplify(certificate)?, signed, &ALGORITHMS)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            if self.authorities.is_none() {
                return Ok(HandshakeSignatureValid::assertion());
            }
            verify_tls13_signature(message, &simplify(certificate)?, signed, &ALGORITHMS)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            ALGORITHMS.supported_schemes()
        }
    };
}

/// Verifies the certificates of clients and servers.
#[derive(Debug)]
pub(super) struct Verifier {
    /// The trusted CAs, or `None` to accept any server when members use self-signed certificates. With `None`, the
    /// handshake signature is not checked either, since it would only prove possession of an untrusted certificate's
    /// key.
    authorities: Option<Authorities>,
    /// The CAs' distinguished names, which clients use to choose a certificate.
    names: Vec<DistinguishedName>,
    rules: CertificateRules,
}

impl Verifier {
    pub(super) fn new(authorities: Option<Authorities>, rules: CertificateRules) -> Self {
        Verifier {
            names: authorities
                .as_ref()
                .map(Authorities::names)
                .unwrap_or_default(),
            authorities,
            rules,
        }
    }

    /// Whether a client with this chain would pass a handshake now. A failure is not reported.
    pub(super) fn accepts_client(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        let is_trusted = self.authorities.as_ref().is_none_or(|authorities| {
            authorities
                .verify(Purpose::Client, end_entity, intermediates, UnixTime::now())
                .is_ok()
        });
        is_trusted
            && self
                .rules
                .check(Purpose::Client, end_entity, intermediates)
                .is_ok()
    }

    /// Returns why a chain that was accepted at `opened_at` must no longer be trusted, if there is a reason.
    pub(super) fn distrust(
        &self,
        purpose: Purpose,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        opened_at: UnixTime,
    ) -> Option<String> {
        if let Some(revoked) = self.rules.crl.as_ref().and_then(|crl| crl.last_usable())
            && let Err(error) = check_serials(&revoked, end_entity, intermediates)
        {
            return Some(error.to_string());
        }
        let authorities = self.authorities.as_ref()?;
        match authorities.verify(purpose, end_entity, intermediates, opened_at) {
            // A renewed CA certificate has the same key, but another validity period.
            Ok(()) | Err(ChainError::Expired { .. } | ChainError::NotValidYet { .. }) => None,
            Err(_) => Some("its CA is no longer trusted".into()),
        }
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.names
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let names = CertificateNames::read(end_entity)
            .map_err(|reason| reject_certificate(parse_failure(reason)))?;
        Introduction::add(|peer_info| {
            peer_info.ip_addresses = Some(names.ips.iter().map(ToString::to_string).collect());
            peer_info.dns_names = Some(names.dns);
        });
        if let Some(authorities) = &self.authorities {
            let result = authorities.verify(Purpose::Client, end_entity, intermediates, now);
            result.map_err(from_chain_error)?;
        }
        self.rules
            .check(Purpose::Client, end_entity, intermediates)
            .map_err(reject_certificate)?;
        sessions::record_chain(end_entity, intermediates);
        Ok(ClientCertVerified::assertion())
    }

    delegate_signatures!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        validity::record_presented_chain(end_entity, intermediates);
        if let Some(authorities) = &self.authorities {
            let result = authorities.verify(Purpose::Server, end_entity, intermediates, now);
            result.map_err(from_chain_error)?;
            check_server_name(end_entity, name)?;
            self.rules
                .check(Purpose::Server, end_entity, intermediates)
                .map_err(reject_certificate)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    delegate_signatures!();
}

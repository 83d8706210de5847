//! Handshake error messages, worded like those of Go's `crypto/tls` because troubleshooting guides quote them.

use std::{cell::RefCell, io};

use jiff::Timestamp;
use rustls::{
    AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible, PeerMisbehaved,
    pki_types::UnixTime,
};
use transport_http_net::{HandshakeCause, HandshakeError};

use super::{
    chain::ChainError,
    error::{NEEDS_FEATURE, ParseError},
};

pub(super) fn unreadable(reason: ParseError) -> HandshakeError {
    HandshakeError::new(
        HandshakeCause::BadCertificate,
        format!("cannot parse the remote certificate: {reason}"),
    )
}

/// Converts a chain error to a rustls error, which determines the alert that the other side receives.
pub(super) fn of_certificate(error: ChainError) -> Error {
    let (cause, message) = match error {
        ChainError::Unreadable(reason) => return of_rules(unreadable(reason)),
        ChainError::UnknownIssuer => return CertificateError::UnknownIssuer.into(),
        ChainError::Expired { time, not_after } => {
            return CertificateError::ExpiredContext { time, not_after }.into();
        }
        ChainError::NotValidYet { time, not_before } => {
            return CertificateError::NotValidYetContext { time, not_before }.into();
        }
        ChainError::OtherKey => (
            HandshakeCause::UnknownAuthority,
            "certificate signed by unknown authority: a trusted CA has the same name but a different key",
        ),
        ChainError::MayNotSign => (
            HandshakeCause::UnknownAuthority,
            "certificate signed by unknown authority: its issuer is not allowed to sign certificates; reissue the CA \
             certificate with basicConstraints CA:TRUE and keyUsage keyCertSign",
        ),
        ChainError::OtherUsage => (
            HandshakeCause::BadCertificate,
            "certificate specifies an incompatible key usage: issue it with extendedKeyUsage clientAuth and serverAuth",
        ),
        ChainError::UnknownAlgorithm => (
            HandshakeCause::BadCertificate,
            "cannot verify signature: insecure or unknown algorithm; issue the certificate again with SHA-256",
        ),
        ChainError::UnknownKindOfKey => (
            HandshakeCause::BadCertificate,
            "cannot verify signature: unknown kind of key; supported are RSA, ECDSA on P-256, P-384 and P-521, and \
             Ed25519",
        ),
        ChainError::LargeExponent => (
            HandshakeCause::BadCertificate,
            "cannot verify signature: public exponent too large; make a new RSA key with the exponent 65537",
        ),
        ChainError::OversizedKey => (
            HandshakeCause::BadCertificate,
            "the chain contains an RSA key larger than 8192 bits; only a trusted CA may have one, and its certificate must \
             not be sent",
        ),
        ChainError::Unsupported(kind) => (
            HandshakeCause::BadCertificate,
            &*format!("cannot verify signature: {kind} {NEEDS_FEATURE}"),
        ),
        ChainError::PathLength => (
            HandshakeCause::BadCertificate,
            "too many intermediates for path length constraint",
        ),
        ChainError::Names => (
            HandshakeCause::Name,
            "a root or intermediate certificate is not authorized to sign for this name",
        ),
        ChainError::UnknownLimit => (
            HandshakeCause::BadCertificate,
            "unhandled critical extension",
        ),
        ChainError::Policies => (
            HandshakeCause::BadCertificate,
            "no valid chains built: invalid policies; issue the certificate with a policy that its authorities allow",
        ),
        ChainError::TooManyIssuers => (
            HandshakeCause::UnknownAuthority,
            "signature check attempts limit reached while verifying certificate chain",
        ),
    };
    of_rules(HandshakeError::new(
        cause,
        format!("{UNVERIFIED}x509: {message}"),
    ))
}

tokio::task_local! {
    /// The reason why the certificate in the current handshake was rejected. Go sends a `bad certificate` alert in this
    /// case, but no rustls error that sends this alert can carry a message, so the message is stored here.
    static REFUSAL: RefCell<Option<HandshakeError>>;
}

/// Builds the rustls error for a certificate that fails one of etcd's checks. [`explained`] recovers the message.
pub(super) fn of_rules(error: HandshakeError) -> Error {
    // Fails only outside of `explained`.
    let _ = REFUSAL.try_with(|refusal| refusal.replace(Some(error)));
    CertificateError::NotValidForName.into()
}

/// Runs a verification outside a handshake, and returns the reason if it fails.
pub(super) fn with_reason(verify: impl FnOnce() -> Result<(), Error>) -> Result<(), String> {
    REFUSAL.sync_scope(RefCell::new(None), || {
        verify().map_err(|error| match REFUSAL.with(RefCell::take) {
            Some(refusal) => refusal.to_string(),
            None => error.to_string(),
        })
    })
}

/// Runs a handshake. `hint` is added to the error if the other side does not speak TLS.
pub(super) async fn explained<T>(
    handshake: impl Future<Output = io::Result<T>>,
    hint: &str,
) -> Result<T, HandshakeError> {
    let explained = async {
        let explain = |error| {
            let refusal = REFUSAL.with(RefCell::take);
            refusal.unwrap_or_else(|| of_handshake(error, hint))
        };
        handshake.await.map_err(explain)
    };
    REFUSAL.scope(RefCell::default(), explained).await
}

const UNVERIFIED: &str = "tls: failed to verify certificate: ";

const INVALID_SNI: &str = "tls: the server name (SNI) that the client sent is not a valid host name, for example because it \
    contains a port or a wildcard; configure the client or load balancer to send only the host name, or no SNI (HAProxy: \
    `sni req.hdr(host),field(1,:)`)";

fn of_handshake(error: io::Error, hint: &str) -> HandshakeError {
    let Some(tls) = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<Error>())
    else {
        return HandshakeError::new(HandshakeCause::Closed, error.to_string());
    };
    let message = match tls {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            format!("tls: first record does not look like a TLS handshake: {hint}")
        }
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".into(),
        Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::SupportedVersionsExtensionRequired
            // TLS versions before 1.2 do not send this extension.
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired,
        ) => "tls: client offered only unsupported versions".into(),
        // Go ignores an invalid server name (SNI). rustls 0.23 cannot be configured to do so, but 0.24 adds
        // `ServerConfig::invalid_sni_policy`.
        Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName) => INVALID_SNI.into(),
        Error::AlertReceived(alert) => remote_error(*alert),
        Error::InvalidCertificate(error) => format!("{UNVERIFIED}x509: {}", unverified(error)),
        _ => format!("tls: {tls}"),
    };
    HandshakeError::new(cause(tls), message)
}

fn unverified(error: &CertificateError) -> String {
    let expired = |time: &UnixTime, relation, bound: &UnixTime| {
        let time = at(time);
        let bound = at(bound);
        format!(
            "certificate has expired or is not yet valid: current time {time} is {relation} {bound}"
        )
    };
    match error {
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".into(),
        CertificateError::ExpiredContext { time, not_after } => expired(time, "after", not_after),
        CertificateError::NotValidYetContext { time, not_before } => {
            expired(time, "before", not_before)
        }
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => {
            let expected = expected.to_str();
            let fix = format!("reissue it with {expected} as a subject alternative name");
            if presented.is_empty() {
                return format!("certificate is not valid for any names; {fix}");
            }
            let names = presented.join(", ");
            format!(
                "certificate is valid for {names}, not {expected}; connect to a name that it lists, or {fix}"
            )
        }
        _ => error.to_string(),
    }
}

fn at(time: &UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    Timestamp::from_second(seconds).map_or_else(|error| error.to_string(), |time| time.to_string())
}

/// Gives an alert that arrives after the handshake the same wording as one during the handshake.
pub(super) fn of_stream(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::AlertReceived(alert)) => io::Error::new(error.kind(), remote_error(*alert)),
        _ => error,
    }
}

fn remote_error(alert: AlertDescription) -> String {
    format!("remote error: tls: {}", of_alert(alert))
}

/// The text of an alert that the other side has sent.
fn of_alert(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InternalError => "internal error",
        AlertDescription::UnrecognisedName => "unrecognized name",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        other => return format!("{other:?}"),
    };
    text.into()
}

fn cause(error: &Error) -> HandshakeCause {
    match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => HandshakeCause::SchemeMismatch,
        Error::NoCertificatesPresented => HandshakeCause::NoCertificate,
        Error::PeerIncompatible(PeerIncompatible::NoCertificateRequestSignatureSchemesInCommon) => {
            HandshakeCause::BadCertificate
        }
        Error::PeerIncompatible(_) => HandshakeCause::Incompatible,
        Error::AlertReceived(
            AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure,
        ) => HandshakeCause::Incompatible,
        Error::AlertReceived(_) => HandshakeCause::Refused,
        Error::InvalidCertificate(reason) => match reason {
            CertificateError::UnknownIssuer => HandshakeCause::UnknownAuthority,
            CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYetContext { .. } => HandshakeCause::Expired,
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                HandshakeCause::Name
            }
            _ => HandshakeCause::BadCertificate,
        },
        _ => HandshakeCause::Protocol,
    }
}

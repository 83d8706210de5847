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

pub(super) fn parse_failure(reason: ParseError) -> HandshakeError {
    HandshakeError::new(
        HandshakeCause::BadCertificate,
        format!("cannot parse the remote certificate: {reason}"),
    )
}

/// Converts a chain error to a rustls error, which determines the alert that the other side receives.
pub(super) fn from_chain_error(error: ChainError) -> Error {
    let (cause, message) = match error {
        ChainError::Unparsable(reason) => return reject_certificate(parse_failure(reason)),
        ChainError::UnknownIssuer => return CertificateError::UnknownIssuer.into(),
        ChainError::Expired { time, not_after } => {
            return CertificateError::ExpiredContext { time, not_after }.into();
        }
        ChainError::NotValidYet { time, not_before } => {
            return CertificateError::NotValidYetContext { time, not_before }.into();
        }
        ChainError::BadSignature => (
            HandshakeCause::UnknownAuthority,
            "certificate signed by unknown authority: a trusted CA has the same name but a different key",
        ),
        ChainError::NotAuthorizedToSign => (
            HandshakeCause::UnknownAuthority,
            "certificate signed by unknown authority: its issuer is not allowed to sign certificates; reissue the CA \
             certificate with basicConstraints CA:TRUE and keyUsage keyCertSign",
        ),
        ChainError::IncompatibleUsage => (
            HandshakeCause::BadCertificate,
            "certificate specifies an incompatible key usage: issue it with extendedKeyUsage clientAuth and serverAuth",
        ),
        ChainError::UnknownAlgorithm => (
            HandshakeCause::BadCertificate,
            "cannot verify signature: insecure or unknown algorithm; issue the certificate again with SHA-256",
        ),
        ChainError::UnknownKeyType => (
            HandshakeCause::BadCertificate,
            "cannot verify signature: unknown kind of key; supported are RSA, ECDSA on P-256, P-384 and P-521, \
             Ed25519 and ML-DSA",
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
        ChainError::NameConstraintViolation => (
            HandshakeCause::Name,
            "a root or intermediate certificate is not authorized to sign for this name",
        ),
        ChainError::UnhandledCriticalExtension => (
            HandshakeCause::BadCertificate,
            "unhandled critical extension",
        ),
        ChainError::PolicyViolation => (
            HandshakeCause::BadCertificate,
            "no valid chains built: invalid policies; issue the certificate with a policy that its authorities allow",
        ),
        ChainError::TooManyIssuers => (
            HandshakeCause::UnknownAuthority,
            "signature check attempts limit reached while verifying certificate chain",
        ),
    };
    reject_certificate(HandshakeError::new(
        cause,
        format!("{VERIFY_FAILED_PREFIX}x509: {message}"),
    ))
}

tokio::task_local! {
    /// The reason why the certificate in the current handshake was rejected. Go sends a `bad certificate` alert in this
    /// case, but no rustls error that sends this alert can carry a message, so the message is stored here.
    static REJECTION: RefCell<Option<HandshakeError>>;
}

/// Builds the rustls error for a certificate that fails one of etcd's checks. [`run_handshake`] recovers the message.
pub(super) fn reject_certificate(error: HandshakeError) -> Error {
    // Fails only outside of `run_handshake`.
    let _ = REJECTION.try_with(|rejection| rejection.replace(Some(error)));
    CertificateError::NotValidForName.into()
}

/// Runs a verification outside a handshake, and returns the reason if it fails.
pub(super) fn with_reason(verify: impl FnOnce() -> Result<(), Error>) -> Result<(), String> {
    REJECTION.sync_scope(RefCell::new(None), || {
        verify().map_err(|error| match REJECTION.with(RefCell::take) {
            Some(rejection) => rejection.to_string(),
            None => error.to_string(),
        })
    })
}

/// Runs a handshake. `hint` is added to the error if the other side does not speak TLS.
pub(super) async fn run_handshake<T>(
    handshake: impl Future<Output = io::Result<T>>,
    hint: &str,
) -> Result<T, HandshakeError> {
    let future = async {
        let explain = |error| {
            let rejection = REJECTION.with(RefCell::take);
            rejection.unwrap_or_else(|| to_handshake_error(error, hint))
        };
        handshake.await.map_err(explain)
    };
    REJECTION.scope(RefCell::default(), future).await
}

const VERIFY_FAILED_PREFIX: &str = "tls: failed to verify certificate: ";

const INVALID_SNI: &str = "tls: the server name (SNI) that the client sent is not a valid host name, for example because it \
    contains a port or a wildcard; configure the client or load balancer to send only the host name, or no SNI (HAProxy: \
    `sni req.hdr(host),field(1,:)`)";

fn to_handshake_error(error: io::Error, hint: &str) -> HandshakeError {
    let Some(tls_error) = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<Error>())
    else {
        return HandshakeError::new(HandshakeCause::Closed, error.to_string());
    };
    let message = match tls_error {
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
        Error::InvalidCertificate(error) => format!("{VERIFY_FAILED_PREFIX}x509: {}", certificate_error_message(error)),
        _ => format!("tls: {tls_error}"),
    };
    HandshakeError::new(cause(tls_error), message)
}

fn certificate_error_message(error: &CertificateError) -> String {
    let expired = |time: &UnixTime, relation, bound: &UnixTime| {
        let time = format_time(time);
        let bound = format_time(bound);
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

fn format_time(time: &UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    Timestamp::from_second(seconds).map_or_else(|error| error.to_string(), |time| time.to_string())
}

/// Gives an alert that arrives after the handshake the same wording as one during the handshake.
pub(super) fn map_stream_error(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::AlertReceived(alert)) => io::Error::new(error.kind(), remote_error(*alert)),
        _ => error,
    }
}

fn remote_error(alert: AlertDescription) -> String {
    format!("remote error: tls: {}", alert_text(alert))
}

/// The text of an alert that the other side has sent.
fn alert_text(alert: AlertDescription) -> String {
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
        other => return format!("alert({})", u8::from(other)),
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

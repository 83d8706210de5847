//! Converts an `object_store` error into a one-line message and an `ErrorKind` that callers can act on.
//!
//! | kind | response from the service |
//! |---|---|
//! | `NotFound` | the object does not exist |
//! | `NotADirectory` | any other 404: the bucket is missing, or a proxy cannot find the service |
//! | `PermissionDenied` | 401 or 403, or an expired or invalid token |
//! | `AlreadyExists` | a conditional write failed |
//! | `ResourceBusy` | the request was throttled |
//! | `Unsupported` | a header is not supported |
//! | `InvalidInput` | any other rejection that the settings may have caused, including in the TLS handshake |

use std::{
    error::Error as StdError,
    io::{self, ErrorKind},
    iter::successors,
};

use object_store::{
    Error, RetryError,
    client::{HttpError, HttpErrorKind},
};
use quick_xml::{Reader, escape::unescape, events::Event};

/// Maximum length of an error message, which could otherwise include an entire error page.
const MAX_TEXT_CHARS: usize = 500;

pub(super) fn classify_error(error: Error) -> io::Error {
    let response = find_cause::<RetryError>(&error)
        .and_then(|retry_error| Some((retry_error.status()?, retry_error.body())));
    let (kind, text) = if let Some((status, body)) = response {
        // The rest of the S3 response only echoes the request, possibly including its token.
        let [code, message] =
            ["Code", "Message"].map(|tag| xml_element(body.unwrap_or(""), tag).unwrap_or_default());
        let text = match &*code {
            "" => format!("the server returned {status}"),
            _ => format!("the server returned {} {code}: {message}", status.as_u16()),
        };
        (error_kind(status.as_u16(), &code), text)
    } else if let Some(http_error) = find_cause::<HttpError>(&error) {
        let kind = match http_error.kind() {
            HttpErrorKind::InvalidRequest => ErrorKind::InvalidInput,
            _ => ErrorKind::Other,
        };
        let reason = http_error.source().unwrap_or(http_error);
        (kind, reason.to_string())
    } else if let Some(io_error) = find_cause::<io::Error>(&error) {
        (io_error.kind(), io_error.to_string())
    } else if find_cause::<RetryError>(&error).is_some() {
        let text =
            "the service redirects to another endpoint; check AWS_ENDPOINT_URL and AWS_REGION";
        (ErrorKind::InvalidInput, text.into())
    } else {
        (ErrorKind::Other, error.to_string())
    };
    let text = text.replace(char::is_control, " ");
    io::Error::new(kind, text.chars().take(MAX_TEXT_CHARS).collect::<String>())
}

/// Whether the same request would fail again, unless the settings or the bucket change.
pub(crate) fn is_rejection(error: &io::Error) -> bool {
    use ErrorKind::*;
    matches!(
        error.kind(),
        NotFound | NotADirectory | PermissionDenied | Unsupported | InvalidInput
    )
}

/// Whether the error came from an attempted HTTP request.
pub(super) fn is_request_error(error: &Error) -> bool {
    find_cause::<RetryError>(error).is_some() || find_cause::<HttpError>(error).is_some()
}

fn error_kind(status: u16, code: &str) -> ErrorKind {
    match (status, code) {
        (404, "NoSuchKey") => ErrorKind::NotFound,
        (404, _) => ErrorKind::NotADirectory,
        (401 | 403, _) => ErrorKind::PermissionDenied,
        // S3 and STS report these with status 400.
        (
            400,
            "ExpiredToken"
            | "ExpiredTokenException"
            | "TokenRefreshRequired"
            | "InvalidToken"
            | "InvalidIdentityToken",
        ) => ErrorKind::PermissionDenied,
        (304 | 412, _) => ErrorKind::AlreadyExists,
        (429, _) | (503, "SlowDown") => ErrorKind::ResourceBusy,
        (501, _) | (400, "InvalidArgument" | "InvalidRequest" | "NotImplemented") => {
            ErrorKind::Unsupported
        }
        // Status 409 only says that another request is in progress.
        (408 | 409, _) => ErrorKind::Other,
        (400, "RequestTimeout" | "Throttling" | "IDPCommunicationError") => ErrorKind::Other,
        (300..=499, _) => ErrorKind::InvalidInput,
        _ => ErrorKind::Other,
    }
}

fn find_cause<T: StdError + 'static>(error: &Error) -> Option<&T> {
    let mut chain = successors(error.source(), |error| (*error).source());
    chain.find_map(|error| error.downcast_ref())
}

/// Returns the text of the first XML element with this name.
pub(super) fn xml_element(xml: &str, tag: &str) -> Option<String> {
    let mut reader = Reader::from_str(xml);
    loop {
        match reader.read_event().ok()? {
            Event::Start(start) if start.name().0 == tag => {
                let text = reader.read_text(start.name()).ok()?;
                return Some(unescape(&text).ok()?.into_owned());
            }
            Event::Eof => return None,
            _ => {}
        }
    }
}

//! Validates environment variable values.

use url::Url;

use super::{Environment, http::parse_origin};
use crate::error::BackupError;

/// Normalises an endpoint for signing: lower case, and without a default port.
pub(super) fn normalize_origin(variable: &'static str, text: &str) -> Result<String, BackupError> {
    let text = text.trim_end_matches('/');
    let url = parse_origin(text).and(Url::parse(text).ok());
    let url = url.ok_or(BackupError::Variable(
        variable,
        "must be http:// or https://, a host, and an optional port",
    ))?;
    Ok(url.origin().ascii_serialization())
}

/// Normalises an endpoint like [`normalize_origin`], but allows a path, which is kept as it is.
pub(super) fn normalize_origin_and_path(
    variable: &'static str,
    text: &str,
) -> Result<String, BackupError> {
    let path_start = text.match_indices('/').nth(2);
    let (start, path) = text.split_at(path_start.map_or(text.len(), |(index, _)| index));
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%:".contains(&byte);
    match normalize_origin(variable, start) {
        Ok(origin) if path.bytes().all(is_allowed) => Ok(origin + path),
        _ => Err(BackupError::Variable(
            variable,
            "must have the form http[s]://HOST[:PORT][/PATH]",
        )),
    }
}

pub(super) fn read_bool(
    environment: Environment<'_>,
    variable: &'static str,
) -> Result<Option<bool>, BackupError> {
    let value = environment(variable).map(|value| value.to_ascii_lowercase().parse());
    (value.transpose()).or(Err(BackupError::Variable(
        variable,
        "must be true or false",
    )))
}

/// Checks that a value is valid in an HTTP header, because `object_store` panics if it is not.
pub(super) fn check_header_value(name: &'static str, value: String) -> Result<String, BackupError> {
    if value.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(value)
    } else {
        Err(BackupError::InvalidHeaderValue(name))
    }
}

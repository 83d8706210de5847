//! Describes invalid argument values in the user's terms, in place of the wording of the libraries that parse them.

use std::{
    error::Error,
    num::{IntErrorKind, ParseIntError},
};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use go_fmt::quoted;
use http::header::InvalidHeaderValue;

/// Says why `text` is not a decimal integer of the expected type.
pub fn not_a_number(text: &str, error: &ParseIntError) -> String {
    let problem = match error.kind() {
        IntErrorKind::PosOverflow => "is too large",
        IntErrorKind::NegOverflow => "is too small",
        // An unsigned type takes the minus sign for an invalid digit.
        _ if text.parse::<i128>().is_ok() => "must not be negative",
        _ => "is not a whole number",
    };
    format!("{} {problem}", quoted(text))
}

/// Says why `text` is not a hexadecimal ID.
pub fn not_an_id(text: &str, error: &ParseIntError) -> String {
    let problem = match error.kind() {
        // JSON output has decimal IDs, which are longer.
        IntErrorKind::PosOverflow if text.bytes().all(|byte| byte.is_ascii_digit()) => {
            "looks like a decimal number"
        }
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "is out of range",
        _ if text.starts_with("0x") => "must not start with 0x",
        _ => "is not a hexadecimal number",
    };
    format!("{} {problem}", quoted(text))
}

/// Returns a message for an option value that a library has rejected, or `None` for any other error.
pub(crate) fn reword(error: &clap::Error) -> Option<String> {
    if error.kind() != ErrorKind::ValueValidation {
        return None;
    }
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    };
    // The option's name is followed by a placeholder for its value.
    let option = context(ContextKind::InvalidArg)?.split([' ', '[']).next()?;
    let source = error.source()?;
    let problem = if source.is::<InvalidHeaderValue>() {
        // The value is a token, so it is not shown.
        "it contains a line break or another control character".into()
    } else {
        not_a_number(context(ContextKind::InvalidValue)?, source.downcast_ref()?)
    };
    Some(format!("invalid value for {option}: {problem}"))
}

//! Types and values of settings, and their syntax on the command line.
//!
//! Invariant: a value is accepted if and only if Go's `flag` package and etcd's flag types accept it, and the error
//! messages match theirs.

use std::collections::BTreeSet;

use go_fmt::quoted;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::ValueError::{Range, Syntax, Uint32};
use super::{
    duration,
    features::{FeatureGates, parse_bool},
    url::{self, Url},
};

/// Type of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `true` or `false`. A flag without a value means `true`.
    Bool,
    /// An unsigned integer of up to 64 bits.
    Uint,
    /// An unsigned integer of up to 32 bits.
    Uint32,
    /// A signed integer.
    Int,
    /// A duration in Go's syntax.
    Duration,
    /// An arbitrary string.
    Text,
    /// A comma-separated list; the order is kept.
    List,
    /// A comma-separated set.
    Set,
    /// A comma-separated list of URLs; an empty value keeps the default.
    Urls,
    /// `*` or a comma-separated set of URLs.
    Origins,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// A comma-separated list of these words.
    SomeOf(&'static [&'static str]),
    /// Feature gates: `Name=bool,…`
    Gates,
    /// Obsolete; accepts any value or none.
    Anything,
}

impl Kind {
    /// Whether the value is stored as a single string.
    pub(crate) fn is_text(self) -> bool {
        matches!(
            self,
            Kind::Text | Kind::OneOf(_) | Kind::SomeOf(_) | Kind::Gates
        )
    }
}

/// A type as which settings can be read.
pub(crate) trait SettingType: DeserializeOwned + Default {
    /// Whether this type can hold the values of such a setting, apart from negative numbers.
    fn can_hold(kind: Kind) -> bool;
}

macro_rules! setting_types {
    ($($type:ty => $kinds:pat,)*) => {$(
        impl SettingType for $type {
            fn can_hold(kind: Kind) -> bool {
                matches!(kind, $kinds)
            }
        }
    )*};
}

setting_types! {
    bool => Kind::Bool,
    u32 => Kind::Uint32,
    u64 => Kind::Uint | Kind::Uint32 | Kind::Int,
    usize => Kind::Uint | Kind::Uint32 | Kind::Int,
    i64 => Kind::Int,
    Vec<String> => Kind::List | Kind::Set | Kind::Origins,
    BTreeSet<String> => Kind::List | Kind::Set | Kind::Origins,
}

/// An error from parsing a value, with the same message as in Go.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("parse error")]
    Syntax,
    #[error("value out of range")]
    Range,
    #[error("strconv.ParseUint: parsing {}: {}", quoted(.0), .1)]
    Uint32(String, &'static str),
    #[error(transparent)]
    Url(url::UrlError),
    #[error("invalid value")]
    Choice,
    #[error("invalid value {}", quoted(.0))]
    Word(String),
    #[error("{0}")]
    Gates(String),
}

/// Parses a value of the given type. Durations are stored in nanoseconds. An empty URL list or an obsolete flag yields
/// null, which selects the default.
pub(crate) fn parse(kind: Kind, text: &str) -> Result<Value, ValueError> {
    match kind {
        Kind::Bool => Ok(parse_bool(text).ok_or(Syntax)?.into()),
        Kind::Uint => Ok(parse_uint(text, u64::MAX)?.into()),
        Kind::Uint32 => match parse_uint(text, u64::from(u32::MAX)) {
            Ok(number) => Ok(number.into()),
            Err(Syntax) => Err(Uint32(text.into(), "invalid syntax")),
            Err(_) => Err(Uint32(text.into(), "value out of range")),
        },
        Kind::Int => Ok(parse_int(text)?.into()),
        Kind::Duration => {
            let duration = duration::parse_setting(text).ok_or(Syntax)?;
            // A non-negative Go duration fits in 63 bits.
            Ok((duration.as_nanos() as u64).into())
        }
        Kind::Text => Ok(text.into()),
        Kind::List => Ok(text.split(',').collect()),
        Kind::Set => Ok(set(text.split(','))),
        Kind::Urls if text.is_empty() => Ok(Value::Null),
        Kind::Origins if text == "*" => Ok(set(["*"])),
        Kind::Urls | Kind::Origins => match Url::parse_list(text) {
            Ok(urls) => Ok(url::strings(&urls).into()),
            Err(error) => Err(ValueError::Url(error)),
        },
        Kind::OneOf(choices) if choices.contains(&text) => Ok(text.into()),
        Kind::OneOf(_) => Err(ValueError::Choice),
        Kind::SomeOf(choices) => match text.split(',').find(|word| !choices.contains(word)) {
            Some(word) => Err(ValueError::Word(word.into())),
            None => Ok(text.into()),
        },
        Kind::Anything => Ok(Value::Null),
        Kind::Gates => FeatureGates::parse(text)
            .map(|_| text.into())
            .map_err(ValueError::Gates),
    }
}

/// Converts a set of strings to a setting value.
pub(crate) fn set<'a>(items: impl IntoIterator<Item = &'a str>) -> Value {
    items
        .into_iter()
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

/// Parses a number with Go's optional base prefix (`0x`, `0o`, `0b`, `0`) and underscores between digits.
fn parse_uint(text: &str, max: u64) -> Result<u64, ValueError> {
    let (digits, radix) = match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => (&text[2..], 16),
        [b'0', b'o' | b'O', ..] => (&text[2..], 8),
        [b'0', b'b' | b'B', ..] => (&text[2..], 2),
        [b'0', _, ..] => (&text[1..], 8),
        _ => (text, 10),
    };
    let has_misplaced_underscore =
        text.starts_with('_') || text.ends_with('_') || text.contains("__");
    let digits: String = digits.chars().filter(|c| *c != '_').collect();
    if has_misplaced_underscore || digits.is_empty() || !digits.chars().all(|c| c.is_digit(radix)) {
        return Err(Syntax);
    }
    match u64::from_str_radix(&digits, radix) {
        Ok(number) if number <= max => Ok(number),
        _ => Err(Range),
    }
}

fn parse_int(text: &str) -> Result<i64, ValueError> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.trim_prefix('+')),
    };
    let number = sign * i128::from(parse_uint(digits, u64::MAX)?);
    i64::try_from(number).map_err(|_| Range)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(kind: Kind, text: &str) -> Result<Value, String> {
        super::parse(kind, text).map_err(|error| error.to_string())
    }

    #[test]
    fn numbers_follow_go_syntax() {
        assert_eq!(parse(Kind::Uint, "0x10"), Ok(16.into()));
        assert_eq!(parse(Kind::Uint, "1_000"), Ok(1000.into()));
        assert_eq!(parse(Kind::Uint, "010"), Ok(8.into()));
        assert_eq!(parse(Kind::Uint, "0"), Ok(0.into()));
        assert_eq!(parse(Kind::Int, "-0x8000000000000000"), Ok(i64::MIN.into()));
        assert_eq!(parse(Kind::Int, "-1"), Ok((-1).into()));
        for text in [
            "", "abc", "-1", "+1", "1.5", "_1", "1__0", "0x", "100 # ms", "09",
        ] {
            assert_eq!(parse(Kind::Uint, text), Err("parse error".into()), "{text}");
        }
        assert_eq!(
            parse(Kind::Uint, "99999999999999999999"),
            Err("value out of range".into())
        );
        assert_eq!(
            parse(Kind::Int, "9223372036854775808"),
            Err("value out of range".into())
        );
        let message = "strconv.ParseUint: parsing \"x\": invalid syntax";
        assert_eq!(parse(Kind::Uint32, "x"), Err(message.into()));
        let message = "strconv.ParseUint: parsing \"4294967296\": value out of range";
        assert_eq!(parse(Kind::Uint32, "4294967296"), Err(message.into()));
    }

    #[test]
    fn only_listed_choices_are_valid() {
        let kind = Kind::OneOf(&["new", "existing"]);
        assert_eq!(parse(kind, "new"), Ok("new".into()));
        assert_eq!(parse(kind, ""), Err("invalid value".into()));
        assert_eq!(
            parse(Kind::SomeOf(&["a", "b"]), "a,c"),
            Err("invalid value \"c\"".into())
        );
    }

    #[test]
    fn lists_of_urls_keep_their_default_when_empty() {
        assert_eq!(parse(Kind::Urls, ""), Ok(Value::Null));
        assert_eq!(parse(Kind::Origins, "*"), Ok(set(["*"])));
        assert!(parse(Kind::Origins, "foo").is_err());
    }
}

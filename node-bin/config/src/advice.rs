//! Suggestions for mistyped values, unknown flags and stray arguments.
//!
//! Invariant: a suggested value is always valid for its setting.

use std::fmt::Display;

use go_fmt::quoted;

use super::{
    features::parse_bool,
    flags::{Effect, Flag},
    lenient,
    table::{find, flags},
    value::Kind,
};

/// Flags that etcd has removed, each with advice on what to do instead.
const REMOVED_FLAGS: [(&str, &str); 9] = [
    ("ca-file", "use --trusted-ca-file"),
    ("peer-ca-file", "use --peer-trusted-ca-file"),
    ("addr", "use --advertise-client-urls"),
    ("bind-addr", "use --listen-client-urls"),
    ("debug", "use --log-level=debug"),
    ("log-output", "use --log-outputs"),
    ("log-package-levels", "use --log-level"),
    ("enable-v2", "there is no v2 API; remove the flag"),
    ("proxy", "there is no v2 proxy; remove the flag"),
];

/// Minimum similarity for a flag name to be suggested.
const MIN_SIMILARITY: f64 = 0.85;

/// Formats `reason`, which explains why a value was rejected, and appends a hint about valid values.
pub(crate) fn explain(flag: &Flag, text: &str, reason: &impl Display) -> String {
    match correction(flag, text) {
        Some(suggestion) => format!("{reason}; did you mean {}?", quoted(&suggestion)),
        None => match expected(flag) {
            "" => reason.to_string(),
            expected => format!("{reason}; it must be {expected}"),
        },
    }
}

/// Describes the values that a setting accepts. Returns an empty string if the parse error already describes them.
pub(crate) fn expected(flag: &Flag) -> &'static str {
    match flag.kind {
        Kind::Uint if flag.is_lenient() => lenient::SIZE_SYNTAX,
        Kind::Bool => "true or false",
        Kind::Uint | Kind::Uint32 => "a whole number, 0 or more",
        Kind::Int => "a whole number",
        Kind::Duration => "a duration with a unit, such as 10s or 1h30m",
        Kind::Text => "a string",
        Kind::List | Kind::Set => "a list of strings",
        Kind::Urls | Kind::Origins => "a list of URLs, such as http://127.0.0.1:2379",
        Kind::OneOf(_) | Kind::SomeOf(_) | Kind::Gates | Kind::Anything => "",
    }
}

/// Guesses the value that the user intended. Returns it only if it is valid for the setting.
fn correction(flag: &Flag, text: &str) -> Option<String> {
    let is_trimmable = |c: char| c.is_whitespace() || "\"'“”‘’`,;".contains(c);
    let trimmed = text.trim_matches(is_trimmable);
    let is_valid = |suggestion: &String| suggestion != text && flag.parse(suggestion).is_ok();
    let mut candidates = vec![trimmed.to_owned(), trimmed.to_ascii_lowercase()];
    match flag.kind {
        Kind::Bool => candidates.extend(correct_bool(trimmed)),
        Kind::Uint | Kind::Uint32 | Kind::Int => candidates.extend(correct_number(flag, trimmed)),
        Kind::Duration => candidates.extend([format!("{trimmed}s"), trimmed.replace(' ', "")]),
        Kind::Urls | Kind::Origins => {
            let urls = trimmed.split(|c: char| c.is_whitespace() || ",;".contains(c));
            let urls = urls.filter(|url| !url.is_empty());
            candidates.push(
                urls.map(|url| with_port(flag, url))
                    .collect::<Vec<_>>()
                    .join(","),
            );
        }
        _ => {}
    }
    if let (Kind::Duration, Some(days)) = (flag.kind, trimmed.strip_suffix('d')) {
        let hours = days
            .trim()
            .parse()
            .ok()
            .and_then(|days: u32| days.checked_mul(24));
        candidates.extend(hours.map(|hours| format!("{hours}h")));
    }
    candidates
        .into_iter()
        .filter(|suggestion| !suggestion.is_empty())
        .find(is_valid)
}

fn correct_bool(text: &str) -> Option<String> {
    let enabled = match text.to_ascii_lowercase().as_str() {
        "yes" | "y" | "on" | "enabled" => true,
        "no" | "n" | "off" | "disabled" => false,
        other => parse_bool(other)?,
    };
    Some(enabled.to_string())
}

/// Removes separators from a number, or converts it to the flag's unit.
fn correct_number(flag: &Flag, text: &str) -> Option<String> {
    let text = text.replace([',', ' ', '\''], "");
    if flag.help.contains("in bytes") {
        // etcd's documentation writes 8GB to mean 8 GiB.
        let text = text.to_ascii_lowercase();
        let text = text.trim_suffix('b');
        let binary_size = lenient::size(&format!("{text}i")).or_else(|| lenient::size(text));
        return binary_size.map(|bytes| bytes.to_string());
    }
    let end = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let (digits, unit) = text.split_at(end);
    let number: u64 = digits.parse().ok()?;
    let factor = match unit.to_ascii_lowercase().as_str() {
        "" => 1,
        "ms" if flag.help.contains("in milliseconds") => 1,
        "s" if flag.help.contains("in milliseconds") => 1000,
        "s" if flag.help.contains("in seconds") => 1,
        "m" if flag.help.contains("in seconds") => 60,
        _ => return None,
    };
    number.checked_mul(factor).map(|number| number.to_string())
}

/// Adds a missing scheme and port to a URL, and removes its path.
fn with_port(flag: &Flag, url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let host = rest.split('/').next().unwrap_or_default();
    let has_port = host.rsplit(']').next().is_some_and(|end| end.contains(':'));
    let port = match (flag.kind, scheme) {
        (Kind::Origins, "https") => 443,
        (Kind::Origins, _) => 80,
        _ if flag.name.contains("peer") => 2380,
        _ => 2379,
    };
    if has_port {
        format!("{scheme}://{host}")
    } else {
        format!("{scheme}://{host}:{port}")
    }
}

/// Suggests a replacement for an unknown flag. Empty if there is no suggestion.
pub(crate) fn suggest_flag(name: &str) -> String {
    if let Some((_, advice)) = REMOVED_FLAGS.iter().find(|(removed, _)| *removed == name) {
        return format!("; {advice}");
    }
    if name.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
        return "; it contains a non-breaking space, which must be replaced with a regular space"
            .into();
    }
    let normalized = name.to_ascii_lowercase().replace('_', "-");
    let known_flags =
        flags().filter(|flag| !matches!(flag.effect, Effect::Alias(_) | Effect::Gate(_)));
    let scored = known_flags.map(|flag| (strsim::jaro_winkler(&normalized, flag.name), flag.name));
    let best = scored.max_by(|a, b| a.0.total_cmp(&b.0));
    match best.filter(|(similarity, _)| *similarity >= MIN_SIMILARITY) {
        Some((_, name)) => format!("; did you mean --{name}?"),
        None => String::new(),
    }
}

/// Returns a hint about `arg`, an unexpected non-flag argument. `previous` is the argument that precedes it. Returns an
/// empty string if there is no hint.
pub(crate) fn stray_arg_hint(arg: &str, previous: Option<&str>) -> String {
    let previous = previous.unwrap_or_default();
    let flag = find(previous.trim_start_matches('-'));
    if arg.starts_with(['–', '—', '−']) {
        "; a flag begins with two hyphens: --".into()
    } else if previous.ends_with([',', '=']) || arg.starts_with(',') {
        "; remove the space before it, or put quotes around the whole value".into()
    } else if flag.is_some_and(|flag| flag.kind == Kind::Bool) && correct_bool(arg).is_some() {
        format!("; write {previous}={arg}")
    } else if matches!(arg, "help" | "version") {
        format!("; did you mean --{arg}?")
    } else {
        "; only flags are allowed here, and each begins with --".into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrected_value_is_suggested_for_invalid_input() {
        for (flag, text, suggestion) in [
            ("quota-backend-bytes", "8GB", "8589934592"),
            ("quota-backend-bytes", "8,589,934,592", "8589934592"),
            ("snapshot-count", "\"10000\"", "10000"),
            ("heartbeat-interval", "100ms", "100"),
            ("election-timeout", "1s", "1000"),
            ("auth-token-ttl", "5m", "300"),
            ("grpc-keepalive-interval", "5", "5s"),
            ("grpc-keepalive-interval", "1d", "24h"),
            ("pre-vote", "no", "false"),
            ("initial-cluster-state", "\"New\"", "new"),
            (
                "listen-client-urls",
                "127.0.0.1:2379",
                "http://127.0.0.1:2379",
            ),
            (
                "listen-peer-urls",
                "http://127.0.0.1",
                "http://127.0.0.1:2380",
            ),
            (
                "listen-client-urls",
                "'http://[::1]:2379/'",
                "http://[::1]:2379",
            ),
            (
                "listen-client-urls",
                "http://a:1; http://b:2",
                "http://a:1,http://b:2",
            ),
        ] {
            let flag = find(flag).unwrap();
            assert_eq!(
                correction(flag, text).as_deref(),
                Some(suggestion),
                "{text}"
            );
        }
        for (flag, text) in [
            ("snapshot-count", "5m"),
            ("snapshot-count", "many"),
            ("corrupt-check-time", "soon"),
        ] {
            assert_eq!(correction(find(flag).unwrap(), text), None, "{text}");
        }
    }

    #[test]
    fn similar_flags_are_suggested() {
        for (name, advice) in [
            ("election-timout", "; did you mean --election-timeout?"),
            ("data_dir", "; did you mean --data-dir?"),
            ("listen-client-url", "; did you mean --listen-client-urls?"),
            ("debug", "; use --log-level=debug"),
            ("nonsense", ""),
        ] {
            assert_eq!(suggest_flag(name), advice, "{name}");
        }
    }

    #[test]
    fn a_stray_argument_is_explained() {
        for (arg, previous, advice) in [
            (
                "n2=http://b:1",
                Some("--initial-cluster=n1=http://a:1,"),
                "remove the space",
            ),
            ("false", Some("--pre-vote"), "write --pre-vote=false"),
            ("help", None, "did you mean --help?"),
            ("—name", None, "two hyphens"),
            ("start", None, "only flags"),
        ] {
            assert!(stray_arg_hint(arg, previous).contains(advice), "{arg}");
        }
    }
}

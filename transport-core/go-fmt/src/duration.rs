//! Go duration syntax, such as `1h30m`, `300ms` or `0`, for flags, environment variables and log fields.
//!
//! Invariant: [`parse`] exactly reverses [`format()`].

use std::time::Duration;

/// Units, in nanoseconds.
const MICROSECOND: u128 = 1_000;
const MILLISECOND: u128 = 1_000_000;
const SECOND: u128 = 1_000_000_000;

/// Longest duration that Go can represent: 2^63 - 1 ns, about 292 years.
const MAX_NS: u128 = i64::MAX as u128;

/// Parses a flag value with [`parse`].
pub fn flag(text: &str) -> Result<Duration, &'static str> {
    parse(text).ok_or("invalid duration")
}

/// Parses a sequence of decimal numbers with the units `h`, `m`, `s`, `ms`, `us`/`µs` or `ns`, or a plain `0`.
///
/// Returns `None` for everything that Go's `time.ParseDuration` rejects, and for negative durations.
pub fn parse(text: &str) -> Option<Duration> {
    let mut rest = text.trim_prefix('+');
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    if rest.is_empty() {
        return None;
    }
    let mut total: u128 = 0;
    while !rest.is_empty() {
        let (part, after) = parse_part(rest)?;
        total = total.checked_add(part)?;
        rest = after;
    }
    (total <= MAX_NS).then(|| Duration::from_nanos(total as u64))
}

/// Like [`parse`], but treats a negative duration as 0. etcd accepts negative durations in its settings, and gives them
/// no special meaning.
pub fn parse_setting(text: &str) -> Option<Duration> {
    match text.strip_prefix('-').filter(|rest| !rest.starts_with('+')) {
        Some(rest) => parse(rest).map(|_| Duration::ZERO),
        None => parse(text),
    }
}

/// Parses one number with its unit. Returns the nanoseconds and the rest of the text.
fn parse_part(text: &str) -> Option<(u128, &str)> {
    let number_end = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, rest) = text.split_at(number_end);
    let unit_end = rest
        .find(|c: char| c.is_ascii_digit() || c == '.')
        .unwrap_or(rest.len());
    let (unit, rest) = rest.split_at(unit_end);
    let scale = match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => MICROSECOND,
        "ms" => MILLISECOND,
        "s" => SECOND,
        "m" => 60 * SECOND,
        "h" => 3600 * SECOND,
        _ => return None,
    };
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    if integer.is_empty() && fraction.is_empty() {
        return None;
    }
    let integer: u128 = format!("0{integer}").parse().ok()?;
    let mut nanos = integer.checked_mul(scale)?;
    let mut digit_scale = scale;
    for digit in fraction.chars() {
        digit_scale /= 10;
        nanos = nanos.checked_add(u128::from(digit.to_digit(10)?) * digit_scale)?;
    }
    (nanos <= MAX_NS).then_some((nanos, rest))
}

/// Writes a duration as Go does: `1h0m0s`, `1.5s`, `100ms`, `0s`.
pub fn format(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    match nanos {
        0 => "0s".into(),
        n if n < MICROSECOND => format!("{n}ns"),
        n if n < MILLISECOND => format!("{}µs", format_decimal(n, MICROSECOND)),
        n if n < SECOND => format!("{}ms", format_decimal(n, MILLISECOND)),
        n => {
            let seconds = n / SECOND;
            let hours = seconds / 3600;
            let minutes = seconds / 60 % 60;
            let seconds = format_decimal(n % (60 * SECOND), SECOND);
            match (hours, minutes) {
                (0, 0) => format!("{seconds}s"),
                (0, _) => format!("{minutes}m{seconds}s"),
                _ => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

/// Formats `nanos / unit` without trailing zeros.
fn format_decimal(nanos: u128, unit: u128) -> String {
    let digits = unit.ilog10() as usize;
    let text = format!("{}.{:0digits$}", nanos / unit, nanos % unit);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_matches_go() {
        let cases = [
            ("0", 0),
            ("5s", 5_000_000_000),
            ("1h30m", 5_400_000_000_000),
            ("300ms", 300_000_000),
            ("1.5s", 1_500_000_000),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("2us", 2_000),
            ("2µs", 2_000),
            ("7ns", 7),
            ("+1m", 60_000_000_000),
            ("0.0000000001s", 0),
        ];
        for (text, nanos) in cases {
            assert_eq!(parse(text).map(|d| d.as_nanos()), Some(nanos), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_and_negative_durations() {
        for text in [
            "",
            "5",
            "s",
            ".s",
            "1x",
            "1 s",
            "-1s",
            "1h-2m",
            "9999999999h",
            "340282366920938463463374607431768211.999us",
            "1e3s",
            "1..5s",
            "+",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn formatting_matches_go() {
        let cases = [
            (0, "0s"),
            (1, "1ns"),
            (1_500, "1.5µs"),
            (100_000_000, "100ms"),
            (1_000_000_000, "1s"),
            (90_000_000_000, "1m30s"),
            (7_200_000_000_000, "2h0m0s"),
            (3_661_500_000_000, "1h1m1.5s"),
            (1_000_000_001, "1.000000001s"),
        ];
        for (nanos, text) in cases {
            assert_eq!(format(Duration::from_nanos(nanos)), text);
            assert_eq!(parse(text), Some(Duration::from_nanos(nanos)), "{text}");
        }
    }
}

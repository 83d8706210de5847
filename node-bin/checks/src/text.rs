//! Human-readable formatting of numbers and names.

/// Maximum length of a member name, in characters. Longer names are truncated.
pub const MAX_NAME_CHARS: usize = 48;

/// Escapes untrusted text so that it cannot alter the surrounding output or impersonate another string. Control
/// characters, bidirectional marks and invalid UTF-8 are escaped, and the text is truncated after `chars_max`
/// characters.
pub fn printable(bytes: impl AsRef<[u8]>, chars_max: usize) -> String {
    let chunks = bytes.as_ref().utf8_chunks();
    let mut escaped_chars = chunks.flat_map(|chunk| {
        let valid = chunk
            .valid()
            .chars()
            .map(|char| go_fmt::escaped(char.to_string()));
        valid.chain(chunk.invalid().iter().map(|byte| go_fmt::escaped([*byte])))
    });
    let mut text: String = escaped_chars.by_ref().take(chars_max).collect();
    text.extend(escaped_chars.next().map(|_| '…'));
    text
}

/// Formats a duration, such as `0.4 ms` or `26 h`.
pub fn time(seconds: f64) -> String {
    match seconds {
        ..1.0 => format!("{} ms", rounded(seconds * 1e3)),
        ..120.0 => format!("{} s", rounded(seconds)),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        ..172_800.0 => format!("{:.0} h", seconds / 3600.0),
        _ => format!("{:.0} days", seconds / 86_400.0),
    }
}

/// Formats a size, such as `420 MB`.
pub fn size(bytes: f64) -> String {
    go_fmt::bytes(bytes as u64)
}

/// Formats a fraction as a percentage, such as `26 %`.
pub fn percent(fraction: f64) -> String {
    format!("{:.0} %", fraction * 100.0)
}

/// Formats a list of names, such as `n1, n2 and n3`.
pub fn list<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> String {
    let names: Vec<S> = names.into_iter().collect();
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    match &names[..] {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

/// Rounds to one decimal place below 10, and to an integer otherwise.
fn rounded(number: f64) -> f64 {
    match number {
        ..10.0 => (number * 10.0).round() / 10.0,
        _ => number.round(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printable_escapes_and_truncates_untrusted_text() {
        let hostile = ["a\u{202e}\x1b[2J\n<é>\\".as_bytes(), b"\xff"].concat();
        let expected = r"a\u202e\x1b[2J\n<é>\\\xff";
        assert_eq!(printable(hostile, 99), expected);
        assert_eq!(printable("x".repeat(1 << 20), 3), "xxx…");
        assert_eq!(printable("xxx", 3), "xxx");
        assert_eq!(printable("हिन्दी e\u{301}", 99), "हिन्दी e\u{301}");
    }

    #[test]
    fn numbers_are_formatted_with_a_suitable_unit() {
        let times = [0.000_42, 0.032, 1.5, 600.0, 93_600.0, 1e6].map(time);
        assert_eq!(times.join("|"), "0.4 ms|32 ms|1.5 s|10 min|26 h|12 days");
        assert_eq!([12.0, 4.2e8].map(size), ["12 B", "420 MB"]);
        assert_eq!([list(["a"]), list(["a", "b", "c"])], ["a", "a, b and c"]);
    }
}

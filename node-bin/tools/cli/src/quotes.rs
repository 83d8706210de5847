//! Quotes words for a shell, and parses strings with Go's escape sequences.

use std::iter;

/// Quotes a text as one shell word, replacing control characters with `?`.
pub fn for_shell(word: &str) -> String {
    // Only a NUL character cannot be quoted.
    let word = word.replace(char::is_control, "?");
    shlex::try_quote(&word).unwrap_or_default().into_owned()
}

/// Quotes arbitrary bytes as one shell word. Anything but printable ASCII needs the `$'…'` syntax of bash and zsh.
pub fn bytes_for_shell(bytes: &[u8]) -> String {
    let is_printable = |byte: &u8| (b' '..=b'~').contains(byte);
    match bytes {
        _ if bytes.iter().all(is_printable) => for_shell(&String::from_utf8_lossy(bytes)),
        _ => format!("$'{}'", bytes.escape_ascii()),
    }
}

/// Parses a quoted string with Go escapes at the start of `text`. Returns its value and the remaining input.
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    let mut rest = text.strip_prefix('"')?;
    let mut bytes = Vec::new();
    loop {
        let ch = rest.chars().next()?;
        rest = &rest[ch.len_utf8()..];
        if ch == '"' {
            return Some((bytes, rest));
        }
        if ch != '\\' {
            bytes.extend(ch.encode_utf8(&mut [0; 4]).bytes());
            continue;
        }
        let escape = rest.chars().next()?;
        rest = &rest[escape.len_utf8()..];
        let (digits, radix) = match escape {
            'x' => (2, 16),
            'u' => (4, 16),
            'U' => (8, 16),
            '0'..='7' => {
                rest = &text[text.len() - rest.len() - 1..];
                (3, 8)
            }
            _ => {
                let index = "abfnrtv\\\"".find(escape)?;
                bytes.push(b"\x07\x08\x0c\n\r\t\x0b\\\""[index]);
                continue;
            }
        };
        let code = u32::from_str_radix(rest.get(..digits)?, radix).ok()?;
        rest = &rest[digits..];
        match escape {
            'u' | 'U' => bytes.extend(char::from_u32(code)?.encode_utf8(&mut [0; 4]).bytes()),
            _ => bytes.push(u8::try_from(code).ok()?),
        }
    }
}

/// Splits a line into words. Single-quoted words are literal, and double-quoted words may contain escapes.
pub fn split_words(line: &str) -> Option<Vec<Vec<u8>>> {
    let mut rest = line.trim_start();
    let words = iter::from_fn(|| {
        if rest.is_empty() {
            return None;
        }
        let (word, after) = match rest
            .strip_prefix('\'')
            .and_then(|text| text.split_once('\''))
        {
            Some((word, after)) => (Some(word.into()), after),
            None if rest.starts_with('"') => match unquote(rest) {
                Some((word, after)) => (Some(word), after),
                None => (None, ""),
            },
            None => {
                let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
                (Some(rest[..end].into()), &rest[end..])
            }
        };
        rest = after.trim_start();
        Some(word)
    });
    words.collect()
}

#[cfg(test)]
mod tests {
    use go_fmt::quoted;

    use super::*;

    #[test]
    fn quoting_matches_go_strconv() {
        for (bytes, text) in [
            (&b"a\tb\xff"[..], r#""a\tb\xff""#),
            (b"k\"q'\\", r#""k\"q'\\""#),
            (
                "\u{1}\u{7f}\u{a0}\u{e9}e\u{301}\u{1f34e}".as_bytes(),
                "\"\\x01\\x7f\\u00a0\u{e9}e\u{301}\u{1f34e}\"",
            ),
        ] {
            assert_eq!(quoted(bytes), text);
            assert_eq!(unquote(text), Some((bytes.to_vec(), "")));
        }
        assert_eq!(unquote(r#""\101\u0042" c"#), Some((b"AB".to_vec(), " c")));
        assert_eq!(unquote(r#""open"#), None);
    }

    #[test]
    fn a_line_is_split_at_spaces_outside_of_quotes() {
        let split = split_words(r#"put  k "a \"b\" c" 'd "e' --lease=1f"#).unwrap();
        let split: Vec<_> = split
            .iter()
            .map(|word| str::from_utf8(word).unwrap())
            .collect();
        assert_eq!(split, ["put", "k", "a \"b\" c", "d \"e", "--lease=1f"]);
        assert_eq!(split_words("put \"open"), None);
    }

    #[test]
    fn a_shell_quoted_word_keeps_its_bytes_and_has_no_control_characters() {
        for (bytes, expected) in [
            (&b"/config/"[..], "/config/"),
            (b"", "''"),
            (b"a b$'", r#"'a b$'"'""#),
            (b"\x1b[2J\xff'\n", r"$'\x1b[2J\xff\'\n'"),
        ] {
            assert_eq!(bytes_for_shell(bytes), expected);
        }
    }
}

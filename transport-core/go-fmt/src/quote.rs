//! Quoting with the escape sequences of Go's `strconv.Quote`.

use std::{fmt::Write, path::Path};

use unicode_properties::{GeneralCategoryGroup as Group, UnicodeGeneralCategory};

/// Whether a character is a letter, mark, number, punctuation, symbol or the ASCII space, like Go's `unicode.IsPrint`.
pub fn is_printable(ch: char) -> bool {
    if ch.is_ascii() {
        return !ch.is_ascii_control();
    }
    !matches!(ch.general_category_group(), Group::Separator | Group::Other)
}

/// Whether a character combines with the one before it, like Go's `unicode.IsMark`.
pub fn is_mark(ch: char) -> bool {
    !ch.is_ascii() && ch.general_category_group() == Group::Mark
}

/// Quotes bytes like Go's `%q`.
pub fn quoted(bytes: impl AsRef<[u8]>) -> String {
    format!("\"{}\"", escaped(bytes).replace('"', "\\\""))
}

/// Quotes a path, which need not be valid UTF-8.
pub fn quoted_path(path: impl AsRef<Path>) -> String {
    quoted(path.as_ref().as_os_str().as_encoded_bytes())
}

/// Quotes each item, and formats the list as `["a", "b"]`.
pub fn quoted_list(items: impl IntoIterator<Item: AsRef<[u8]>>) -> String {
    let items: Vec<String> = items.into_iter().map(quoted).collect();
    format!("[{}]", items.join(", "))
}

/// Escapes backslashes, unprintable characters and invalid UTF-8 as [`quoted`] does, but adds and escapes no quotes.
pub fn escaped(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::new();
    for chunk in bytes.as_ref().utf8_chunks() {
        for ch in chunk.valid().chars() {
            push_escaped(&mut text, ch);
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

fn push_escaped(text: &mut String, ch: char) {
    match ch {
        '\\' => *text += "\\\\",
        '\x07' => *text += "\\a",
        '\x08' => *text += "\\b",
        '\x0b' => *text += "\\v",
        '\x0c' => *text += "\\f",
        '\n' => *text += "\\n",
        '\r' => *text += "\\r",
        '\t' => *text += "\\t",
        _ if is_printable(ch) => text.push(ch),
        _ => {
            let code = u32::from(ch);
            // Writing to a string cannot fail.
            let _ = match code {
                0..0x80 => write!(text, "\\x{code:02x}"),
                0x80..0x1_0000 => write!(text, "\\u{code:04x}"),
                _ => write!(text, "\\U{code:08x}"),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_in_any_script_is_not_escaped() {
        for text in [
            "हिन्दी",
            "e\u{301}",
            "\u{301}",
            "ภาษาไทย",
            "한국어",
            "❤\u{fe0f}",
            "it's",
        ] {
            assert_eq!(quoted(text), format!("\"{text}\""));
        }
    }

    #[test]
    fn control_format_separator_and_unassigned_characters_are_escaped() {
        for (text, expected) in [
            ("\0\x07\x1b\x7f", r"\x00\a\x1b\x7f"),
            ("\u{85}\u{a0}\u{ad}", r"\u0085\u00a0\u00ad"),
            ("\u{200d}\u{2028}\u{202e}", r"\u200d\u2028\u202e"),
            ("\u{e000}\u{10ffff}", r"\ue000\U0010ffff"),
        ] {
            assert_eq!(escaped(text), expected);
        }
    }

    #[test]
    fn only_quoting_escapes_quotes() {
        assert_eq!(escaped(b"\\\"\xff"), r#"\\"\xff"#);
        assert_eq!(quoted(b"\\\"\xff"), r#""\\\"\xff""#);
        assert_eq!(quoted_list(["a", "\""]), r#"["a", "\""]"#);
    }
}

//! Prints the names in the output of node-bin's own commands, and parses them back.
//!
//! Invariant: a printed name cannot control the terminal or be mistaken for a placeholder, and [`parse_prefix`] restores
//! its bytes.

pub use kvstore::pb::key_text::{escaped, hex};

/// How keys are printed.
#[derive(Clone, Copy, Default)]
pub struct KeyFormat {
    /// Whether every byte is escaped.
    pub is_hex: bool,
}

impl KeyFormat {
    /// Formats a key so that it is safe to print.
    pub fn key(self, key: &[u8]) -> String {
        if self.is_hex { hex(key) } else { escaped(key) }
    }

    /// Appends `*` unless the prefix is a directory, because it would look like a complete key.
    pub fn prefix(self, prefix: &[u8]) -> String {
        self.key(prefix) + if prefix.ends_with(b"/") { "" } else { "*" }
    }
}

/// Formats a key that appears within a sentence or a log line.
pub fn quoted_key(key: &[u8]) -> String {
    format!("\"{}\"", escaped(key))
}

/// Replaces control characters with `\xNN`, for output that must otherwise stay as etcdctl prints it.
pub fn escape_control_chars(text: &str) -> String {
    let parts = text.chars().map(|char| {
        let text = char.to_string();
        if char.is_control() {
            hex(text.as_bytes())
        } else {
            text
        }
    });
    parts.collect()
}

/// Decodes each `\xNN` in a command-line argument, and drops a final `*`.
pub fn parse_prefix(argument: &[u8]) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut rest = argument.trim_suffix(b"*");
    let mut prefix = Vec::new();
    while let [first, after @ ..] = rest {
        if let [b'\\', b'x', high, low, after @ ..] = rest
            && let (Some(high), Some(low)) = (digit(high), digit(low))
        {
            prefix.push((high * 16 + low) as u8);
            rest = after;
        } else {
            prefix.push(*first);
            rest = after;
        }
    }
    prefix
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_unprintable_and_ambiguous_characters_are_escaped() {
        for (name, printed) in [
            ("/हिन्दी/a-(b)", "/हिन्दी/a-(b)"),
            ("\0\x01\n\\\u{202e}", r"\x00\x01\x0a\x5c\xe2\x80\xae"),
            ("(other)", r"\x28other)"),
            ("- *", r"\x2d\x20\x2a"),
        ] {
            assert_eq!(escaped(name), printed);
        }
    }

    #[test]
    fn only_control_characters_are_escaped_in_a_member_name() {
        assert_eq!(
            escape_control_chars("a b*é\x1b[2J\n\u{9b}"),
            r"a b*é\x1b[2J\x0a\xc2\x9b"
        );
    }

    proptest! {
        #[test]
        fn a_printed_prefix_round_trips_through_parse_prefix(bytes: Vec<u8>, text in r"(\\x41|\*|/|.){0,5}", is_hex: bool) {
            let prefix = [bytes, text.into_bytes()].concat();
            let printed = KeyFormat { is_hex }.prefix(&prefix);
            prop_assert_eq!(parse_prefix(printed.as_bytes()), prefix);
        }
    }
}

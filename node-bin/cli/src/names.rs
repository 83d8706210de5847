//! Prints the names in the reports of `du` and `top`, and parses them back.
//!
//! Invariant: a printed name cannot control the terminal or be mistaken for a placeholder, and [`parse_prefix`] restores
//! its bytes.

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

/// Replaces each byte that is unprintable or ambiguous with `\xNN`.
pub fn escaped(name: impl AsRef<[u8]>) -> String {
    let mut text = String::new();
    for chunk in name.as_ref().utf8_chunks() {
        for (at, char) in chunk.valid().char_indices() {
            let is_plain = match char {
                ' ' | '*' | '\'' | '…' => false,
                '(' | '-' => !text.is_empty(),
                '"' => true,
                _ if at == 0 => char.escape_debug().len() == 1,
                // A string's `escape_debug` accepts a combining mark that follows another character.
                _ => format!("a{char}").escape_debug().count() == 2,
            };
            if is_plain {
                text.push(char);
            } else {
                text += &hex(char.encode_utf8(&mut [0; 4]).as_bytes());
            }
        }
        text += &hex(chunk.invalid());
    }
    text
}

fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .fold(String::new(), |text, byte| text + &format!("\\x{byte:02x}"))
}

/// Decodes each `\xNN` in a command-line argument, and drops a final `*`.
pub fn parse_prefix(argument: &[u8]) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let (mut rest, mut prefix) = (argument.strip_suffix(b"*").unwrap_or(argument), Vec::new());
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

    proptest! {
        #[test]
        fn a_printed_prefix_can_be_pasted_back(bytes: Vec<u8>, text in r"(\\x41|\*|/|.){0,5}", is_hex: bool) {
            let prefix = [bytes, text.into_bytes()].concat();
            let printed = KeyFormat { is_hex }.prefix(&prefix);
            prop_assert_eq!(parse_prefix(printed.as_bytes()), prefix);
        }
    }
}

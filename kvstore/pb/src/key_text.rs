//! The single format in which reports and log messages print a key, so that `etcdctl du` accepts a prefix copied from
//! any of them.
//!
//! Invariant: a printed key cannot control the terminal, contains no space, and cannot be mistaken for a placeholder.

/// Replaces each byte that is unprintable or ambiguous with `\xNN`.
pub fn escaped(name: impl AsRef<[u8]>) -> String {
    let mut text = String::new();
    for chunk in name.as_ref().utf8_chunks() {
        for (offset, char) in chunk.valid().char_indices() {
            let is_plain = match char {
                ' ' | '*' | '\'' | '\\' | '…' => false,
                '(' | '-' => !text.is_empty(),
                // A leading mark would combine with the text before it.
                _ if offset == 0 && go_fmt::is_mark(char) => false,
                _ => go_fmt::is_printable(char),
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

/// Replaces every byte with `\xNN`.
pub fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .fold(String::new(), |text, byte| text + &format!("\\x{byte:02x}"))
}

//! Fuzzes the configuration file parser.

use node_config::internal::parse_file;

/// A file must parse to the same result in UTF-8 and in UTF-16.
pub fn yaml(data: &[u8]) {
    let parsed = parse_file(data);
    if let Ok(text) = str::from_utf8(data) {
        let units = [0xfeff].into_iter().chain(text.encode_utf16());
        let utf16 = Vec::from_iter(units.flat_map(u16::to_le_bytes));
        assert_eq!(parse_file(&utf16), parsed);
    }
}

//! Splits a PEM file into blocks by the rules of Go's `encoding/pem`.
//!
//! The reader in rustls drops blocks with unknown labels, rejects headers, and fails on a corrupt block. Go returns
//! every label, allows headers, and skips corrupt blocks. rustls still decodes the base64, which it does in constant
//! time.

use std::mem;

use rustls::pki_types::{PrivatePkcs8KeyDer, pem::PemObject};

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
const DASHES: &[u8] = b"-----";

/// The blocks of a PEM file. Text between the blocks is ignored.
#[derive(Default)]
pub(super) struct PemFile<'a> {
    pub(super) blocks: Vec<Block<'a>>,
    /// Number of blocks that were skipped because of invalid base64, or a missing or mismatched END line.
    pub(super) corrupt_blocks: usize,
    /// Whether the text between the blocks looks like a certificate or a key in some other form.
    pub(super) has_skipped_content: bool,
}

/// Whether a line outside of any block is more than a comment. A block that is commented out with `#` was disabled on
/// purpose.
fn is_content(line: &[u8]) -> bool {
    let is_binary = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    let has_begin = line.windows(BEGIN.len()).any(|window| window == BEGIN);
    line.iter().any(is_binary) || (has_begin && !line.trim_ascii_start().starts_with(b"#"))
}

/// An intact block.
pub(super) struct Block<'a> {
    /// For example `CERTIFICATE`.
    pub(super) label: &'a [u8],
    pub(super) der: Vec<u8>,
}

/// A block whose END line has not been read yet.
struct OpenBlock<'a> {
    /// The label and the dashes after it.
    boundary: &'a [u8],
    is_in_headers: bool,
    base64: Vec<u8>,
}

impl<'a> PemFile<'a> {
    pub(super) fn read(file: &'a [u8]) -> PemFile<'a> {
        let mut pem = PemFile::default();
        let mut open_block = None;
        let mut is_incomplete = false;
        for line in file
            .split(|byte| *byte == b'\n')
            .map(<[u8]>::trim_ascii_end)
        {
            if let Some(boundary) = line.strip_prefix(BEGIN) {
                pem.corrupt_blocks += usize::from(mem::replace(&mut is_incomplete, true));
                open_block = Some(OpenBlock {
                    boundary,
                    is_in_headers: true,
                    base64: Vec::new(),
                });
            } else if let Some(boundary) = line.strip_prefix(END) {
                if let Some(block) = open_block.take().and_then(|block| block.close(boundary)) {
                    pem.blocks.push(block);
                    is_incomplete = false;
                }
            } else if let Some(block) = &mut open_block {
                block.push(line);
            } else {
                pem.has_skipped_content |= is_content(line);
            }
        }
        pem.corrupt_blocks += usize::from(is_incomplete);
        pem
    }
}

impl Block<'_> {
    pub(super) fn is_certificate(&self) -> bool {
        self.label == b"CERTIFICATE"
    }

    /// Whether the label ends in `PRIVATE KEY`. A prefix such as `RSA` is ignored, because it does not reliably
    /// indicate the key's encoding.
    pub(super) fn is_private_key(&self) -> bool {
        self.label == b"PRIVATE KEY" || self.label.ends_with(b" PRIVATE KEY")
    }
}

impl<'a> OpenBlock<'a> {
    fn push(&mut self, line: &[u8]) {
        self.is_in_headers &= line.contains(&b':');
        if !self.is_in_headers {
            let text = line.iter().filter(|byte| !b" \t\r".contains(byte));
            self.base64.extend(text);
        }
    }

    fn close(self, boundary: &[u8]) -> Option<Block<'a>> {
        let label = self.boundary.strip_suffix(DASHES)?;
        // Check the length here. rustls does not require base64 padding, so it would not notice a missing character.
        if boundary != self.boundary || !self.base64.len().is_multiple_of(4) {
            return None;
        }
        let canonical_pem = [
            &b"-----BEGIN PRIVATE KEY-----\n"[..],
            &self.base64,
            b"\n-----END PRIVATE KEY-----\n",
        ];
        let decoded = PrivatePkcs8KeyDer::from_pem_slice(&canonical_pem.concat()).ok()?;
        let der = decoded.secret_pkcs8_der().to_vec();
        Some(Block { label, der })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_blocks_are_skipped_and_counted() {
        const GOOD: &str = "-----BEGIN A-----\nAQID\n-----END A-----\n";
        for corrupt in [
            "-----BEGIN A-----\nAQ!D\n-----END A-----\n",
            "-----BEGIN A-----\nAQI\n-----END A-----\n",
            "-----BEGIN A-----\nAQID\n-----END B-----\n",
            "-----BEGIN A----\nAQID\n-----END A----\n",
            "-----BEGIN A-----\nAQID\n",
            "-----BEGIN A-----\nAQID\n-----END A----------BEGIN A-----\nAQID\n-----END A-----\n",
        ] {
            for parts in [[corrupt, GOOD], [GOOD, corrupt]] {
                let file = parts.concat();
                let pem = PemFile::read(file.as_bytes());
                let contents: Vec<_> = pem.blocks.iter().map(|block| &block.der[..]).collect();
                assert_eq!(contents, [[1, 2, 3]], "{file}");
                assert_eq!(pem.corrupt_blocks, 1, "{file}");
            }
        }
    }

    #[test]
    fn a_block_that_go_ignores_is_noticed() {
        const GOOD: &str = "-----BEGIN A-----\nAQID\n-----END A-----\n";
        let prefixed = |prefix: &str| {
            GOOD.lines()
                .flat_map(|line| [prefix, line, "\n"])
                .collect::<String>()
                .into_bytes()
        };
        let utf16 = |bytes: fn(u16) -> [u8; 2]| GOOD.encode_utf16().flat_map(bytes).collect();
        for (suffix, is_noticed) in [
            (format!("\u{feff}{GOOD}").into_bytes(), true),
            (prefixed("  "), true),
            (format!("ca.crt: {GOOD}").into_bytes(), true),
            (utf16(u16::to_le_bytes), true),
            (utf16(u16::to_be_bytes), true),
            (b"\x30\x82\x01\x02\x30".to_vec(), true),
            (b"\x30\x2e\x02\x01\x00".to_vec(), true),
            (prefixed("# "), false),
            ("\u{feff}0 s:CN = Zürich\n".into(), false),
        ] {
            let file = [GOOD.as_bytes(), &suffix].concat();
            let pem = PemFile::read(&file);
            assert_eq!(
                pem.has_skipped_content,
                is_noticed,
                "{}",
                suffix.escape_ascii()
            );
            assert_eq!((pem.blocks.len(), pem.corrupt_blocks), (1, 0));
        }
    }
}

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
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// Part of a BEGIN line in UTF-16 of either byte order.
const UTF16_BEGIN: &[u8] = b"-\0B\0E\0G\0I\0N";

/// The blocks of a PEM file. Text between the blocks is ignored.
#[derive(Default)]
pub(super) struct PemFile<'a> {
    pub(super) blocks: Vec<Block<'a>>,
    /// Number of blocks that were skipped because of invalid base64, or a missing or mismatched END line.
    pub(super) corrupt_blocks: usize,
    /// Why a part of the file that looks like a certificate or a key was taken for text between the blocks.
    pub(super) skip_reason: Option<SkipReason>,
}

/// A form in which neither Go nor this reader finds a block. Each message ends with the fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SkipReason {
    #[error("a byte order mark precedes a BEGIN line; save the file as UTF-8 without one")]
    ByteOrderMark,
    #[error(
        "a BEGIN line is indented or follows other text; start every line of the block in the first column"
    )]
    Indented,
    #[error("the file contains UTF-16 text; save it as UTF-8 without a byte order mark")]
    Utf16,
    #[error(
        "the file contains binary data, such as DER or PKCS #12; convert it to PEM with `openssl x509`, `openssl pkey` \
         or `openssl pkcs12`"
    )]
    Der,
}

impl SkipReason {
    /// Examines the encoding of a file. Another encoding can start anywhere, because bundles are made by appending.
    pub(super) fn from_encoding(file: &[u8]) -> Option<SkipReason> {
        // A SEQUENCE of 128 bytes or more, which is never valid UTF-8, or a short key with its version number.
        let is_der =
            |bytes: &[u8]| matches!(bytes, [0x30, 0x81..=0x83, ..] | [0x30, _, 0x02, 0x01]);
        if contains(file, UTF16_BEGIN) {
            Some(SkipReason::Utf16)
        } else {
            file.windows(4).any(is_der).then_some(SkipReason::Der)
        }
    }

    /// Examines a line outside of any block. A block that is commented out with `#` was disabled on purpose.
    fn from_line(line: &[u8]) -> Option<SkipReason> {
        let without_bom = line.strip_prefix(BYTE_ORDER_MARK);
        let text = without_bom.unwrap_or(line).trim_ascii_start();
        if text.starts_with(b"#") || !contains(text, BEGIN) {
            return None;
        }
        Some(without_bom.map_or(SkipReason::Indented, |_| SkipReason::ByteOrderMark))
    }
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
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
        let mut pem = PemFile {
            skip_reason: SkipReason::from_encoding(file),
            ..PemFile::default()
        };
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
                pem.skip_reason = pem.skip_reason.or_else(|| SkipReason::from_line(line));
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
    fn a_block_that_go_ignores_is_skipped_with_a_reason() {
        const GOOD: &str = "-----BEGIN A-----\nAQID\n-----END A-----\n";
        let prefixed = |prefix: &str| {
            GOOD.lines()
                .flat_map(|line| [prefix, line, "\n"])
                .collect::<String>()
                .into_bytes()
        };
        let utf16 = |bytes: fn(u16) -> [u8; 2]| GOOD.encode_utf16().flat_map(bytes).collect();
        for (suffix, reason) in [
            (
                format!("\u{feff}{GOOD}").into_bytes(),
                Some(SkipReason::ByteOrderMark),
            ),
            (prefixed("  "), Some(SkipReason::Indented)),
            (
                format!("ca.crt: {GOOD}").into_bytes(),
                Some(SkipReason::Indented),
            ),
            (utf16(u16::to_le_bytes), Some(SkipReason::Utf16)),
            (utf16(u16::to_be_bytes), Some(SkipReason::Utf16)),
            (b"\x30\x82\x01\x02\x30".to_vec(), Some(SkipReason::Der)),
            (b"\x30\x2e\x02\x01\x00".to_vec(), Some(SkipReason::Der)),
            (prefixed("# "), None),
            ("\u{feff}0 s:CN = Zürich\n".into(), None),
        ] {
            let file = [GOOD.as_bytes(), &suffix].concat();
            let pem = PemFile::read(&file);
            assert_eq!(pem.skip_reason, reason, "{}", suffix.escape_ascii());
            assert_eq!((pem.blocks.len(), pem.corrupt_blocks), (1, 0));
        }
    }
}

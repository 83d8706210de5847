//! Splits a PEM file into blocks by the rules of Go's `encoding/pem`.
//!
//! The reader in rustls drops blocks with unknown labels, rejects headers, and fails on a damaged block. Go returns every
//! label, allows headers, and skips damaged blocks. rustls still decodes the base64, which it does in constant time.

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
    pub(super) damaged: usize,
    /// Whether the last block is damaged, as in a file that is still being written.
    pub(super) is_truncated: bool,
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
        let mut open = None;
        for line in file
            .split(|byte| *byte == b'\n')
            .map(<[u8]>::trim_ascii_end)
        {
            if let Some(boundary) = line.strip_prefix(BEGIN) {
                pem.damaged += usize::from(mem::replace(&mut pem.is_truncated, true));
                open = Some(OpenBlock {
                    boundary,
                    is_in_headers: true,
                    base64: Vec::new(),
                });
            } else if let Some(boundary) = line.strip_prefix(END) {
                if let Some(block) = open.take().and_then(|block| block.close(boundary)) {
                    pem.blocks.push(block);
                    pem.is_truncated = false;
                }
            } else if let Some(block) = &mut open {
                block.push(line);
            }
        }
        pem.damaged += usize::from(pem.is_truncated);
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
        let plain = [
            &b"-----BEGIN PRIVATE KEY-----\n"[..],
            &self.base64,
            b"\n-----END PRIVATE KEY-----\n",
        ];
        let decoded = PrivatePkcs8KeyDer::from_pem_slice(&plain.concat()).ok()?;
        let der = decoded.secret_pkcs8_der().to_vec();
        Some(Block { label, der })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_blocks_are_skipped_and_counted() {
        const GOOD: &str = "-----BEGIN A-----\nAQID\n-----END A-----\n";
        for damaged in [
            "-----BEGIN A-----\nAQ!D\n-----END A-----\n",
            "-----BEGIN A-----\nAQI\n-----END A-----\n",
            "-----BEGIN A-----\nAQID\n-----END B-----\n",
            "-----BEGIN A----\nAQID\n-----END A----\n",
            "-----BEGIN A-----\nAQID\n",
            "-----BEGIN A-----\nAQID\n-----END A----------BEGIN A-----\nAQID\n-----END A-----\n",
        ] {
            for (parts, is_truncated) in [([damaged, GOOD], false), ([GOOD, damaged], true)] {
                let file = parts.concat();
                let pem = PemFile::read(file.as_bytes());
                let found: Vec<_> = pem.blocks.iter().map(|block| &block.der[..]).collect();
                assert_eq!(found, [[1, 2, 3]], "{file}");
                assert_eq!((pem.damaged, pem.is_truncated), (1, is_truncated), "{file}");
            }
        }
    }
}

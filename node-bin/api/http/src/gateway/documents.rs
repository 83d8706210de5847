//! Splits the body of a streaming request into JSON documents.
//!
//! Invariant: each byte is scanned only once, however small the chunks are, and an incomplete document exceeds the size
//! limit by at most one chunk.

use bytes::{Buf, Bytes, BytesMut};

/// Splits one request body into documents, each of which must be a JSON object.
#[derive(Debug)]
pub(crate) struct Documents {
    /// Bytes not yet returned as a document.
    received: BytesMut,
    /// Maximum document size, in bytes.
    bytes_max: usize,
    /// Number of bytes in `received` that have been scanned.
    seen: usize,
    /// Number of open objects and arrays at the scan position.
    depth: usize,
    /// Whether the scan position is inside a string.
    within: LexerState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LexerState {
    Structure,
    Text,
    /// Inside a string, directly after a backslash.
    Escape,
}

/// An error from splitting a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoDocument {
    /// The document is not an object.
    #[error("expected a JSON object")]
    NoObject,
    /// The document exceeds the limit.
    #[error("a JSON object larger than {0} bytes")]
    TooLarge(usize),
    /// The body ended in the middle of a document.
    #[error("unexpected EOF")]
    CutShort,
}

impl Documents {
    /// Creates a splitter for documents of up to `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize) -> Documents {
        Documents {
            received: BytesMut::new(),
            bytes_max,
            seen: 0,
            depth: 0,
            within: LexerState::Structure,
        }
    }

    /// Adds a chunk of the body.
    pub(crate) fn push(&mut self, piece: &[u8]) {
        self.received.extend_from_slice(piece);
    }

    /// Number of bytes that have not been returned as a document yet.
    pub(crate) fn unread(&self) -> usize {
        self.received.len()
    }

    /// Copies the remaining bytes to a new buffer, so that they do not keep a large document's buffer alive.
    pub(crate) fn shrink(&mut self) {
        self.received = BytesMut::from(&self.received[..]);
    }

    /// Returns the next document, or `None` if it has not fully arrived yet.
    ///
    /// # Errors
    /// Returns `NoObject` or `TooLarge`, after which the rest of the body cannot be read.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, NoDocument> {
        if self.depth == 0 {
            let blank = self.received.len() - self.received.trim_ascii_start().len();
            self.received.advance(blank);
            match self.received.first() {
                None => return Ok(None),
                Some(b'{') => {}
                Some(_) => return Err(NoDocument::NoObject),
            }
        }
        while let Some(byte) = self.received.get(self.seen) {
            if self.seen == self.bytes_max {
                return Err(NoDocument::TooLarge(self.bytes_max));
            }
            self.seen += 1;
            self.within = match (self.within, byte) {
                (LexerState::Structure, b'"') => LexerState::Text,
                (LexerState::Structure, b'{' | b'[') => {
                    self.depth += 1;
                    LexerState::Structure
                }
                (LexerState::Structure, b'}' | b']') => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        let document = self.received.split_to(std::mem::take(&mut self.seen));
                        return Ok(Some(document.freeze()));
                    }
                    LexerState::Structure
                }
                (LexerState::Text, b'"') => LexerState::Structure,
                (LexerState::Text, b'\\') => LexerState::Escape,
                (LexerState::Escape, _) => LexerState::Text,
                (within, _) => within,
            };
        }
        Ok(None)
    }

    /// Checks that the body did not end in the middle of a document.
    ///
    /// # Errors
    /// Returns `CutShort` if it did.
    pub(crate) fn finish(&self) -> Result<(), NoDocument> {
        if self.received.is_empty() {
            Ok(())
        } else {
            Err(NoDocument::CutShort)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_are_found_in_any_chunks() {
        let body = br#" {"a":"}{\"\\"}{}
            {"b":[{"c":"]"},[]]} "#;
        for size in 1..=body.len() {
            let mut documents = Documents::new(100);
            let mut found = Vec::new();
            for piece in body.chunks(size) {
                documents.push(piece);
                while let Some(document) = documents.next().unwrap() {
                    found.push(document);
                }
            }
            assert_eq!(documents.finish(), Ok(()));
            assert_eq!(
                found,
                [&br#"{"a":"}{\"\\"}"#[..], b"{}", br#"{"b":[{"c":"]"},[]]}"#]
            );
        }
    }

    #[test]
    fn a_body_must_be_a_list_of_objects() {
        let next = |body: &[u8]| {
            let mut documents = Documents::new(9);
            documents.push(body);
            documents.next()
        };
        assert_eq!(next(b" 5"), Err(NoDocument::NoObject));
        assert_eq!(next(b"}"), Err(NoDocument::NoObject));
        assert_eq!(next(br#"{"a":"bcdef"#), Err(NoDocument::TooLarge(9)));
        assert_eq!(next(br#"{"a":"b"}"#).unwrap().unwrap().len(), 9);
        let mut documents = Documents::new(9);
        documents.push(b"{");
        assert_eq!(documents.next(), Ok(None));
        assert_eq!(documents.finish(), Err(NoDocument::CutShort));
    }
}

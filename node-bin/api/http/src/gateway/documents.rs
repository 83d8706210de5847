//! Splits the body of a streaming request into JSON documents.
//!
//! Invariant: each byte is scanned only once, however small the chunks are, and an incomplete document exceeds the size
//! limit by at most one chunk.

use bytes::{Buf, Bytes, BytesMut};

/// Splits one request body into documents, each of which must be a JSON object.
#[derive(Debug)]
pub(crate) struct DocumentSplitter {
    /// Bytes not yet returned as a document.
    buffer: BytesMut,
    /// Maximum document size, in bytes.
    max_bytes: usize,
    /// Number of bytes in `buffer` that have been scanned.
    scanned_len: usize,
    /// Number of open objects and arrays at the scan position.
    depth: usize,
    /// Whether the scan position is inside a string.
    state: LexerState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LexerState {
    OutsideString,
    InString,
    /// Inside a string, directly after a backslash.
    Escape,
}

/// An error from splitting a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SplitError {
    /// The document is not an object.
    #[error("expected a JSON object")]
    NotAnObject,
    /// The document exceeds the limit.
    #[error("a JSON object larger than {0} bytes")]
    TooLarge(usize),
    /// The body ended in the middle of a document.
    #[error("unexpected EOF")]
    Truncated,
}

impl DocumentSplitter {
    /// Creates a splitter for documents of up to `max_bytes` bytes.
    pub(crate) fn new(max_bytes: usize) -> DocumentSplitter {
        DocumentSplitter {
            buffer: BytesMut::new(),
            max_bytes,
            scanned_len: 0,
            depth: 0,
            state: LexerState::OutsideString,
        }
    }

    /// Adds a chunk of the body.
    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Number of bytes that have not been returned as a document yet.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Copies the remaining bytes to a new buffer, so that they do not keep a large document's buffer alive.
    pub(crate) fn shrink(&mut self) {
        self.buffer = BytesMut::from(&self.buffer[..]);
    }

    /// Returns the next document, or `None` if it has not fully arrived yet.
    ///
    /// # Errors
    /// Returns `NotAnObject` or `TooLarge`, after which the rest of the body cannot be read.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, SplitError> {
        if self.depth == 0 {
            let whitespace_len = self.buffer.len() - self.buffer.trim_ascii_start().len();
            self.buffer.advance(whitespace_len);
            match self.buffer.first() {
                None => return Ok(None),
                Some(b'{') => {}
                Some(_) => return Err(SplitError::NotAnObject),
            }
        }
        while let Some(byte) = self.buffer.get(self.scanned_len) {
            if self.scanned_len == self.max_bytes {
                return Err(SplitError::TooLarge(self.max_bytes));
            }
            self.scanned_len += 1;
            self.state = match (self.state, byte) {
                (LexerState::OutsideString, b'"') => LexerState::InString,
                (LexerState::OutsideString, b'{' | b'[') => {
                    self.depth += 1;
                    LexerState::OutsideString
                }
                (LexerState::OutsideString, b'}' | b']') => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        let document = self.buffer.split_to(std::mem::take(&mut self.scanned_len));
                        return Ok(Some(document.freeze()));
                    }
                    LexerState::OutsideString
                }
                (LexerState::InString, b'"') => LexerState::OutsideString,
                (LexerState::InString, b'\\') => LexerState::Escape,
                (LexerState::Escape, _) => LexerState::InString,
                (state, _) => state,
            };
        }
        Ok(None)
    }

    /// Checks that the body did not end in the middle of a document.
    ///
    /// # Errors
    /// Returns `Truncated` if it did.
    pub(crate) fn finish(&self) -> Result<(), SplitError> {
        if self.buffer.is_empty() {
            Ok(())
        } else {
            Err(SplitError::Truncated)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_are_split_regardless_of_chunk_boundaries() {
        let body = br#" {"a":"}{\"\\"}{}
            {"b":[{"c":"]"},[]]} "#;
        for size in 1..=body.len() {
            let mut splitter = DocumentSplitter::new(100);
            let mut documents = Vec::new();
            for chunk in body.chunks(size) {
                splitter.push(chunk);
                while let Some(document) = splitter.next().unwrap() {
                    documents.push(document);
                }
            }
            assert_eq!(splitter.finish(), Ok(()));
            assert_eq!(
                documents,
                [&br#"{"a":"}{\"\\"}"#[..], b"{}", br#"{"b":[{"c":"]"},[]]}"#]
            );
        }
    }

    #[test]
    fn a_body_must_be_a_list_of_objects() {
        let next = |body: &[u8]| {
            let mut splitter = DocumentSplitter::new(9);
            splitter.push(body);
            splitter.next()
        };
        assert_eq!(next(b" 5"), Err(SplitError::NotAnObject));
        assert_eq!(next(b"}"), Err(SplitError::NotAnObject));
        assert_eq!(next(br#"{"a":"bcdef"#), Err(SplitError::TooLarge(9)));
        assert_eq!(next(br#"{"a":"b"}"#).unwrap().unwrap().len(), 9);
        let mut splitter = DocumentSplitter::new(9);
        splitter.push(b"{");
        assert_eq!(splitter.next(), Ok(None));
        assert_eq!(splitter.finish(), Err(SplitError::Truncated));
    }
}

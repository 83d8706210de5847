//! Streams are long-lived HTTP responses that carry Raft messages. Each member requests two from every peer: one for
//! appends and one for all other messages.
//!
//! To receive, `dial` requests a stream, `reader` reads it, and `inbox` passes the messages to Raft. To send, messages
//! wait in the `outbox`, and `writer` writes them to the stream that the peer has requested.

pub(crate) mod dial;
pub(crate) mod inbox;
pub(crate) mod outbox;
pub(crate) mod reader;
pub(crate) mod writer;

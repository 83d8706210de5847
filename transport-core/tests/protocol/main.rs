//! Protocol tests: bytes captured from real members, table-driven handshake tests, and property tests of the codecs.
//!
//! They share one binary, because each test binary takes seconds to build.

mod captures;
#[cfg(feature = "eraftpb")]
mod eraftpb;
mod golden;
mod handshake;
mod probes;
mod properties;
mod recorded_stream;
mod shared;
#[path = "../support/mod.rs"]
mod support;

//! Tests of the protocol: bytes of real members, tables of rules, and properties of the codecs.
//!
//! They are one program, because each program takes seconds to build.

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

//! The fuzz targets.
//!
//! Depends only on the public interfaces of the crates.

mod admit;
mod answer;
mod backup;
mod decoders;
mod files;
mod peer_port;
mod salvage;

/// The name of a target for `cargo xtask fuzz`, and its function, which panics if an invariant is broken.
type Target = (&'static str, fn(&[u8]));

/// Every target.
pub const TARGETS: &[Target] = &[
    ("raftpb", decoders::raftpb),
    ("message_stream", decoders::message_stream),
    ("msgappv2_stream", decoders::msgappv2_stream),
    ("answer", answer::answer),
    ("snapshot_envelope", decoders::snapshot_envelope),
    ("snapshot_blocks", decoders::snapshot_blocks),
    ("handshake", decoders::handshake),
    ("admit", admit::admit),
    ("peer_port", peer_port::peer_port),
    ("wal", files::wal),
    ("snap", files::snap),
    ("bolt", files::bolt),
    ("wal_salvage", salvage::wal),
    ("bolt_salvage", salvage::bolt),
    ("v2store", files::v2store),
    ("backup", backup::backup),
];

/// Runs the target of this name.
///
/// # Panics
///
/// If there is no such target, or an invariant is broken.
pub fn run(name: &str, data: &[u8]) {
    let target = TARGETS.iter().find(|(target, _)| *target == name);
    let (_, run) = target.expect("a target of this name");
    run(data);
}

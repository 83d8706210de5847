//! The fuzz targets.
//!
//! Depends only on the crates' public interfaces and their `internal` modules. The exception is `kubernetes`, which
//! includes two source files.

mod admit;
mod answer;
mod backup;
mod client_port;
mod decoders;
mod dns;
mod files;
mod flags;
mod jwt;
mod kubernetes;
mod members;
mod peer_port;
mod requests;
mod salvage;
mod timeout;
mod tls_files;
mod wal_records;
mod x509;
mod yaml;

/// A target's name for `cargo xtask fuzz`, and its function, which panics if an invariant is violated.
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
    ("x509", x509::x509),
    ("grpc_frames", client_port::grpc_frames),
    ("authority", client_port::authority),
    ("gateway", client_port::gateway),
    ("jwt", jwt::jwt),
    ("yaml", yaml::yaml),
    ("pem", tls_files::pem),
    ("private_key", tls_files::private_key),
    ("crl", tls_files::crl),
    ("members_file", members::members_file),
    ("peer_report", members::peer_report),
    ("metrics", members::metrics),
    ("backup_delta", backup::delta),
    ("kubernetes_object", kubernetes::stored_object),
    ("resolver_files", dns::resolver_files),
    ("dns_response", dns::response),
    ("flags", flags::flags),
    ("quoted_words", flags::quoted_words),
    ("grpc_timeout", timeout::grpc_timeout),
    ("s3_listing", backup::s3_listing),
    ("request", requests::request),
    ("raft_rs_message", decoders::raft_rs_message),
    ("wal_records", wal_records::wal_records),
];

/// Runs the target with this name.
///
/// # Panics
///
/// Panics if there is no such target, or if an invariant is violated.
pub fn run(name: &str, data: &[u8]) {
    let target = TARGETS.iter().find(|(target, _)| *target == name);
    let (_, run) = target.expect("a target of this name");
    run(data);
}

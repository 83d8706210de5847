//! Transport tests with real peers, raw connections and in-memory networks.
//!
//! They form a single test binary, because each binary takes seconds to build.

mod clock;
#[path = "../common/mod.rs"]
mod common;
mod connection_refused;
mod encode_once;
mod handshake;
mod hostile;
mod limits;
mod links;
mod listen;
mod liveness;
mod log_lines;
mod membership;
mod merged_appends;
mod message_pump;
mod metrics;
mod mounted;
mod name_resolution;
mod panics;
mod pipeline;
mod queues;
mod raft_over_transport;
mod request_header;
mod rolling_upgrade;
mod send;
mod server_table;
mod simulation;
mod snapshot;
mod stream;
mod stream_reader;
mod stream_writer;
mod tls;
mod tls_in_memory;
mod uploads;
mod wrapped;

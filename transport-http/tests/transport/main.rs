//! Tests of transports with real peers, raw connections and networks in memory.
//!
//! They are one program, because each program takes seconds to build.

mod clock;
#[path = "../common/mod.rs"]
mod common;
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
mod refusals;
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

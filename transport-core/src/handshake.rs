//! The peer handshake: how members validate each other's requests and interpret the responses.
//!
//! The receiver of a request calls [`check_stream`] or [`check_post`]. If the request is rejected, the resulting
//! [`Verdict`] provides the status, headers and body of the response. The sender interprets the response with
//! [`DialVerdict::read`] or [`PostVerdict::read`].
//!
//! Invariant: no input causes a panic, and no response has status 403, which would make an etcd member shut down.
//!
//! etcd: rafthttp/http.go, rafthttp/util.go, rafthttp/stream.go.

mod headers;
mod rejection;
mod request;
mod response;
mod version;

pub use headers::{
    CLUSTER_ID_HEADER, Headers, Identity, Introduction, MIN_CLUSTER_VERSION_HEADER,
    PEER_URLS_HEADER, RAFT_TO_HEADER, SERVER_FROM_HEADER, SERVER_VERSION_HEADER,
};
pub use rejection::{Endpoint, Verdict};
pub use request::{Membership, StreamKind, StreamRequest, check_post, check_stream};
pub use response::{DialVerdict, PostVerdict, supports_stream};
pub use version::{MIN_CLUSTER_VERSION, Version, VersionError};

/// Path to which individual messages are posted.
pub const RAFT_PATH: &str = "/raft";
/// Common prefix of the stream paths `/raft/stream/msgapp/<id>` and `/raft/stream/message/<id>`.
pub const STREAM_PATH: &str = "/raft/stream";
/// Path to which snapshots are posted.
pub const SNAPSHOT_PATH: &str = "/raft/snapshot";
/// Path of the health probe endpoint.
pub const PROBING_PATH: &str = "/raft/probing";

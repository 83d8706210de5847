//! Reasons for dropping a message.

use std::fmt;

/// The reason a message was dropped. Its `Display` form is used as a metric label value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DropReason {
    /// The control queue is full.
    ControlFull,
    /// The bulk queue is full.
    BulkFull,
    /// The process-wide budget for bulk queues is exhausted.
    ProcessFull,
    /// The message was queued for a connection that has since failed or been replaced.
    ConnectionLost,
    /// A test has paused all traffic to and from the peer.
    Paused,
    /// The peer or the transport is shutting down.
    Stopped,
    /// The recipient is neither a peer nor a remote.
    UnknownPeer,
    /// The message type is local to a member and is never sent over the network.
    LocalType,
    /// The message type is unknown to this version, or the recipient does not accept wrapped messages.
    UnknownType,
    /// The message exceeds the size limit that peers enforce.
    TooLong,
    /// The request carrying the message failed. The peer may still have received it.
    RequestFailed,
    /// Raft rejected the message.
    Refused,
}

impl DropReason {
    /// All reasons, in declaration order.
    pub const ALL: [DropReason; 12] = [
        DropReason::ControlFull,
        DropReason::BulkFull,
        DropReason::ProcessFull,
        DropReason::ConnectionLost,
        DropReason::Paused,
        DropReason::Stopped,
        DropReason::UnknownPeer,
        DropReason::LocalType,
        DropReason::UnknownType,
        DropReason::TooLong,
        DropReason::RequestFailed,
        DropReason::Refused,
    ];

    /// The reason's name in snake case.
    pub const fn as_str(self) -> &'static str {
        match self {
            DropReason::ControlFull => "control_full",
            DropReason::BulkFull => "bulk_full",
            DropReason::ProcessFull => "process_full",
            DropReason::ConnectionLost => "connection_lost",
            DropReason::Paused => "paused",
            DropReason::Stopped => "stopped",
            DropReason::UnknownPeer => "unknown_peer",
            DropReason::LocalType => "local_type",
            DropReason::UnknownType => "unknown_type",
            DropReason::TooLong => "too_long",
            DropReason::RequestFailed => "request_failed",
            DropReason::Refused => "refused",
        }
    }
}

impl fmt::Display for DropReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

//! Why a message was dropped.

use std::fmt;

/// Why a message was dropped. It prints as a label value of the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DropReason {
    /// The lane's control queue is full.
    ControlFull,
    /// The lane's bulk queue is full.
    BulkFull,
    /// The bulk queues of the process have used up their common budget.
    ProcessFull,
    /// The message was queued for a connection that was replaced or broke.
    ConnectionLost,
    /// The peer is paused for a test.
    Paused,
    /// The peer or the transport is being stopped.
    Stopped,
    /// The receiver is neither a peer nor a remote.
    UnknownPeer,
    /// The message type has a meaning only within one member.
    LocalType,
    /// This version does not know the message type, or the receiver takes no wrapped messages.
    UnknownType,
    /// The message exceeds the limit that peers accept.
    TooLong,
    /// The request with the message failed. The peer may have received the message.
    RequestFailed,
    /// Raft refused the message.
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

    /// The reason in lower case with underscores.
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

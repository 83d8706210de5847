//! Selects the channel on which a message is sent.
//!
//! etcd: rafthttp/peer.go, `peer.pick`.

use std::fmt;

use crate::{handshake::StreamKind, raftpb::MessageType};

/// A channel for sending messages to a peer. Messages on different channels may arrive out of order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Channel {
    /// The append stream the peer has opened.
    MsgAppV2,
    /// The message stream the peer has opened.
    Message,
    /// One POST per message. Always available.
    Pipeline,
}

impl Channel {
    /// The name of the channel in etcd's logs and in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Channel::MsgAppV2 => "streamMsgAppV2",
            Channel::Message => "streamMsg",
            Channel::Pipeline => "pipeline",
        }
    }
}

impl fmt::Display for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl From<StreamKind> for Channel {
    fn from(kind: StreamKind) -> Self {
        match kind {
            StreamKind::MsgAppV2 => Channel::MsgAppV2,
            StreamKind::Message => Channel::Message,
        }
    }
}

/// Selects the channel for a message type. The result depends only on the type and on which streams are attached.
///
/// A snapshot message without a database uses the pipeline. One with a database is not routed by this function:
/// `Transport::send_snapshot` in `transport-http` sends it as a separate request.
pub fn pick(kind: MessageType, msgapp_attached: bool, message_attached: bool) -> Channel {
    match kind {
        MessageType::Snapshot => Channel::Pipeline,
        MessageType::Append if msgapp_attached => Channel::MsgAppV2,
        _ if message_attached => Channel::Message,
        _ => Channel::Pipeline,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_selection_matches_etcd() {
        use Channel::*;
        use MessageType as T;
        for (kind, msgapp, message, channel) in [
            (T::Snapshot, true, true, Pipeline),
            (T::Snapshot, true, false, Pipeline),
            (T::Snapshot, false, true, Pipeline),
            (T::Append, true, true, MsgAppV2),
            (T::Append, true, false, MsgAppV2),
            (T::Append, false, true, Message),
            (T::Append, false, false, Pipeline),
            (T::Heartbeat, true, true, Message),
            (T::Heartbeat, true, false, Pipeline),
            (T::Propose, true, true, Message),
            (T::Propose, true, false, Pipeline),
            (T::AppendResponse, false, true, Message),
            (T::TimeoutNow, false, false, Pipeline),
        ] {
            assert_eq!(pick(kind, msgapp, message), channel, "{kind:?}");
        }
    }
}

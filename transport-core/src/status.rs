//! Tracks whether a peer is reachable.
//!
//! etcd: rafthttp/peer_status.go.

use std::{fmt, time::Instant};

use crate::handshake::StreamKind;

/// The channel that found a peer unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Source {
    /// Reader or writer of the append stream.
    StreamMsgAppV2,
    /// Reader or writer of the message stream.
    StreamMessage,
    /// The pipeline.
    Pipeline,
    /// The snapshot sender.
    SendSnapshot,
}

/// The operation that failed when a peer was found unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Connecting or requesting a stream.
    Dial,
    /// Reading a stream.
    Read,
    /// Writing a message.
    Write,
    /// Writing a link heartbeat.
    Heartbeat,
    /// Posting a message or a snapshot.
    Post,
}

/// Formats the channel with the name that etcd uses in its logs.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Source::StreamMsgAppV2 => "stream MsgApp v2",
            Source::StreamMessage => "stream Message",
            Source::Pipeline => "pipeline",
            Source::SendSnapshot => "sendMsgSnap",
        })
    }
}

impl From<StreamKind> for Source {
    fn from(kind: StreamKind) -> Self {
        match kind {
            StreamKind::MsgAppV2 => Source::StreamMsgAppV2,
            StreamKind::Message => Source::StreamMessage,
        }
    }
}

/// Formats the operation with the name that etcd uses in its logs.
impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Action::Dial => "dial",
            Action::Read => "read",
            Action::Write => "write",
            Action::Heartbeat => "heartbeat",
            Action::Post => "post",
        })
    }
}

/// The state change caused by a success or failure. Use it to log and count each change exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "log and count the transition"]
pub enum Transition {
    /// The state did not change.
    Unchanged,
    /// The peer became active. Increment the number of active peers.
    Activated,
    /// The peer became inactive. Decrement the number of active peers and count a disconnection.
    Deactivated,
}

/// Tracks whether a peer is active, and since when. All channels to the peer share one status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerStatus {
    active_since: Option<Instant>,
}

impl PeerStatus {
    /// Creates the status of a new peer, which starts out inactive.
    pub const fn new() -> Self {
        PeerStatus { active_since: None }
    }

    /// Records that a message or request succeeded at `now`.
    pub fn activate(&mut self, now: Instant) -> Transition {
        if self.is_active() {
            return Transition::Unchanged;
        }
        self.active_since = Some(now);
        Transition::Activated
    }

    /// Records that a message, request or stream failed. The peer stays inactive until the next success on any channel.
    pub fn deactivate(&mut self) -> Transition {
        match self.active_since.take() {
            Some(_) => Transition::Deactivated,
            None => Transition::Unchanged,
        }
    }

    /// Whether the peer is active.
    pub const fn is_active(&self) -> bool {
        self.active_since.is_some()
    }

    /// When the peer became active. `None` while it is inactive.
    pub const fn active_since(&self) -> Option<Instant> {
        self.active_since
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn transitions_are_reported_once_and_the_first_success_sets_active_since() {
        let mut status = PeerStatus::new();
        let start = Instant::now();
        assert_eq!(status.deactivate(), Transition::Unchanged);
        assert_eq!(status.activate(start), Transition::Activated);
        let later = start + Duration::from_secs(1);
        assert_eq!(status.activate(later), Transition::Unchanged);
        assert_eq!(status.active_since(), Some(start));
        assert_eq!(status.deactivate(), Transition::Deactivated);
        assert_eq!(status.deactivate(), Transition::Unchanged);
        assert_eq!(status.active_since(), None);
        assert_eq!(status.activate(later), Transition::Activated);
        assert_eq!(status.active_since(), Some(later));
    }
}

//! Messages that carry a stamp from which the entire message can be regenerated.
//!
//! This lets a receiver verify every bit of a message without the simulation keeping copies.

use bytes::{BufMut, Bytes, BytesMut};
use testkit::raftpb;
use transport_core::raftpb::{Entry, Message, MessageType};

/// Members are numbered from 1.
pub(crate) type Id = u64;

/// The channel of a message. Messages on different channels may overtake each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Channel {
    /// The append stream.
    MsgApp,
    /// The message stream.
    Message,
    /// A separate POST.
    Pipeline,
    /// A POST with a database.
    Snapshot,
}

/// The class of a message. Only messages of the same class keep their order on a stream: heartbeats have their own
/// slots, control messages overtake bulk messages, and proposals have a queue of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Class {
    Append,
    Propose,
    Control,
    Heartbeat,
    HeartbeatResponse,
    Snapshot,
}

const CHANNELS: [Channel; 4] = [
    Channel::MsgApp,
    Channel::Message,
    Channel::Pipeline,
    Channel::Snapshot,
];
const CLASSES: [Class; 6] = [
    Class::Append,
    Class::Propose,
    Class::Control,
    Class::Heartbeat,
    Class::HeartbeatResponse,
    Class::Snapshot,
];
/// The classes of messages without a database.
pub(crate) const SMALL_CLASSES: &[Class] = CLASSES.split_at(5).0;

/// Identifies a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Stamp {
    pub from: Id,
    pub to: Id,
    /// Number of times the sender has been started.
    pub incarnation: u64,
    pub channel: Channel,
    pub class: Class,
    /// Number of the message, from 1, for each combination of the fields above.
    pub number: u64,
    /// Virtual time in milliseconds.
    pub sent_at: u64,
}

const STAMP_BYTES: usize = 8 * 7;

impl Stamp {
    /// Builds the message that this stamp identifies.
    pub(crate) fn message(&self) -> Message {
        let message = Message {
            msg_type: self.kind() as i32,
            from: self.from,
            to: self.to,
            // Terms grow, as in raft. A heartbeat with an older term would be merged into a newer one.
            term: self.incarnation,
            commit: self.number,
            ..Message::default()
        };
        match self.class {
            Class::Append => Message {
                log_term: self.incarnation,
                index: self.number - 1,
                entries: vec![self.entry(self.incarnation, self.number)],
                ..message
            },
            Class::Propose => Message {
                term: 0,
                commit: 0,
                entries: vec![self.entry(0, 0)],
                ..message
            },
            Class::Snapshot => {
                let snapshot = raftpb::snapshot(self.number, self.incarnation, None, self.encode());
                Message {
                    snapshot: Some(Box::new(snapshot)),
                    ..message
                }
            }
            Class::Control | Class::Heartbeat | Class::HeartbeatResponse => Message {
                context: self.encode(),
                ..message
            },
        }
    }

    /// The stamp of a received message, if the message is exactly the generated one.
    pub(crate) fn from_message(message: &Message) -> Option<Stamp> {
        let data = match (message.entries.first(), &message.snapshot) {
            (Some(entry), _) => &entry.data,
            (None, Some(snapshot)) => &snapshot.data,
            (None, None) => &message.context,
        };
        let stamp = Stamp::decode(data)?;
        (stamp.message() == *message).then_some(stamp)
    }

    fn kind(&self) -> MessageType {
        match self.class {
            Class::Append => MessageType::Append,
            Class::Propose => MessageType::Propose,
            Class::Control => match self.number % 4 {
                0 => MessageType::AppendResponse,
                1 => MessageType::RequestVote,
                2 => MessageType::RequestVoteResponse,
                _ => MessageType::TransferLeader,
            },
            Class::Heartbeat => MessageType::Heartbeat,
            Class::HeartbeatResponse => MessageType::HeartbeatResponse,
            Class::Snapshot => MessageType::Snapshot,
        }
    }

    /// Most entries are small, and some exceed what a socket accepts at once.
    fn entry(&self, term: u64, index: u64) -> Entry {
        let padding = match self.number {
            n if n.is_multiple_of(97) => 40_000,
            n if n.is_multiple_of(11) => 3_000,
            n => n as usize % 64,
        };
        let mut data = BytesMut::from(&self.encode()[..]);
        data.put_bytes(self.number as u8, padding);
        raftpb::entry(index, term, data.freeze())
    }

    fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(STAMP_BYTES);
        for field in [
            self.from,
            self.to,
            self.incarnation,
            self.channel as u64,
            self.class as u64,
            self.number,
            self.sent_at,
        ] {
            bytes.put_u64(field);
        }
        bytes.freeze()
    }

    fn decode(bytes: &[u8]) -> Option<Stamp> {
        let mut fields = [0; STAMP_BYTES / 8];
        for (field, bytes) in fields.iter_mut().zip(bytes.get(..STAMP_BYTES)?.chunks(8)) {
            *field = u64::from_be_bytes(bytes.try_into().ok()?);
        }
        let [from, to, incarnation, channel, class, number, sent_at] = fields;
        Some(Stamp {
            from,
            to,
            incarnation,
            channel: *CHANNELS.get(channel as usize)?,
            class: *CLASSES.get(class as usize)?,
            number: (number > 0).then_some(number)?,
            sent_at,
        })
    }
}

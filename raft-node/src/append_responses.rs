//! Coalescing of append responses: acknowledging the newest entry also acknowledges all earlier ones.

use std::collections::HashMap;

use transport_core::raftpb::{Message, MessageType};

/// Keeps the newest append response to each member, plus any older ones that acknowledge a higher index.
pub(crate) fn retain_newest(messages: &mut Vec<Message>) {
    let is_response = |m: &Message| m.msg_type == MessageType::AppendResponse as i32;
    if messages.iter().filter(|m| is_response(m)).nth(1).is_none() {
        return;
    }
    // Walk backwards, tracking the highest index that later responses acknowledge to each member. A rejection
    // supersedes all earlier responses.
    let mut acked_indexes: HashMap<u64, u64> = HashMap::new();
    let mut is_needed = |message: &Message| {
        let acked = acked_indexes.get(&message.to);
        let is_needed = acked.is_none_or(|index| !message.reject && message.index > *index);
        if is_needed {
            let index = if message.reject {
                u64::MAX
            } else {
                message.index
            };
            acked_indexes.insert(message.to, index);
        }
        is_needed
    };
    let reversed = messages.iter().rev();
    let mut keep_flags: Vec<bool> = reversed.map(|m| !is_response(m) || is_needed(m)).collect();
    messages.retain(|_| keep_flags.pop().unwrap_or(true));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: MessageType, to: u64, index: u64) -> Message {
        Message {
            msg_type: kind as i32,
            to,
            index,
            ..Message::default()
        }
    }

    fn coalesce(mut messages: Vec<Message>) -> Vec<Message> {
        retain_newest(&mut messages);
        messages
    }

    #[test]
    fn only_the_newest_append_response_per_member_survives() {
        use MessageType as T;
        let reject = Message {
            reject: true,
            ..message(T::AppendResponse, 2, 3)
        };
        let remaining = coalesce(vec![
            reject,
            message(T::AppendResponse, 2, 4),
            message(T::HeartbeatResponse, 2, 0),
            message(T::AppendResponse, 3, 1),
            message(T::AppendResponse, 2, 5),
        ]);
        let remaining: Vec<_> = remaining
            .iter()
            .map(|m| (m.to, m.msg_type, m.index))
            .collect();
        let ack = T::AppendResponse as i32;
        let heartbeat = T::HeartbeatResponse as i32;
        assert_eq!(remaining, [(2, heartbeat, 0), (3, ack, 1), (2, ack, 5)]);
    }

    #[test]
    fn an_older_response_that_acknowledges_more_is_kept() {
        use MessageType as T;
        let remaining = coalesce(vec![
            message(T::AppendResponse, 2, 7),
            message(T::AppendResponse, 2, 10),
            message(T::AppendResponse, 2, 4),
        ]);
        let remaining: Vec<_> = remaining.iter().map(|m| m.index).collect();
        assert_eq!(remaining, [10, 4]);
    }
}

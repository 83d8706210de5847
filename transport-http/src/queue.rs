//! Queues between Raft and the connections, and the messages in them.

pub(crate) mod encoded_message;
pub(crate) mod metered_queue;

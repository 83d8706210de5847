//! Log fields that describe a dropped or rejected message.

use transport_core::{priority_queue::DropReason, raftpb::Message};

/// The names of `raftpb.MessageType` in etcd, by number.
const TYPE_NAMES: [&str; 24] = [
    "MsgHup",
    "MsgBeat",
    "MsgProp",
    "MsgApp",
    "MsgAppResp",
    "MsgVote",
    "MsgVoteResp",
    "MsgSnap",
    "MsgHeartbeat",
    "MsgHeartbeatResp",
    "MsgUnreachable",
    "MsgSnapStatus",
    "MsgCheckQuorum",
    "MsgTransferLeader",
    "MsgTimeoutNow",
    "MsgReadIndex",
    "MsgReadIndexResp",
    "MsgPreVote",
    "MsgPreVoteResp",
    "MsgStorageAppend",
    "MsgStorageAppendResp",
    "MsgStorageApply",
    "MsgStorageApplyResp",
    "MsgForgetLeader",
];

/// The value of the field `message-type`, as etcd spells it.
pub(crate) fn message_type(message: &Message) -> &'static str {
    let name = message
        .route_kind()
        .and_then(|kind| TYPE_NAMES.get(kind as usize));
    name.unwrap_or(&"unknown")
}

/// Whether etcd would log a message dropped for this reason as "sending buffer is full".
pub(crate) fn is_buffer_full(reason: DropReason) -> bool {
    matches!(
        reason,
        DropReason::ControlFull | DropReason::BulkFull | DropReason::ProcessFull
    )
}

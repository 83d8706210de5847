//! Runs the `recorded_stream` example on recordings of etcd members.

#[path = "../../examples/recorded_stream.rs"]
mod example;

use transport_core::{
    MemberId,
    handshake::StreamKind,
    raftpb::{Message, MessageType},
};

fn decode(recording: &[u8], kind: StreamKind) -> Result<Vec<Message>, String> {
    example::decode_recording(recording, kind, MemberId(0x22), MemberId(0x11))
        .map_err(|error| error.to_string())
}

#[test]
fn etcd_recordings_are_decoded_completely() {
    let messages = decode(
        &crate::support::fixture("message-from-3.6.16-leader.http"),
        StreamKind::Message,
    )
    .unwrap();
    assert_eq!(messages.len(), 145);
    assert!(messages.iter().any(Message::is_link_heartbeat));
    let count_kind = |kind| messages.iter().filter(|m| m.kind() == Some(kind)).count();
    assert_eq!(count_kind(MessageType::RequestVote), 1);
    let messages = decode(
        &crate::support::fixture("msgapp-from-3.6.16.http"),
        StreamKind::MsgAppV2,
    )
    .unwrap();
    let entries: usize = messages.iter().map(|m| m.entries.len()).sum();
    assert_eq!(
        (
            messages.iter().filter(|m| m.is_link_heartbeat()).count(),
            entries
        ),
        (7, 56)
    );
}

#[test]
fn recordings_of_rejected_or_non_etcd_responses_are_errors() {
    let rejection_response = b"HTTP/1.1 410 Gone\r\nX-Server-Version: 3.6.16\r\n\r\n";
    assert!(
        decode(rejection_response, StreamKind::Message)
            .unwrap_err()
            .contains("Removed")
    );
    let non_etcd_response = b"HTTP/1.1 200 OK\r\nServer: something\r\n\r\n";
    assert!(
        decode(non_etcd_response, StreamKind::Message)
            .unwrap_err()
            .contains("Unsupported")
    );
    assert!(decode(b"SSH-2.0-OpenSSH_9.9\r\n", StreamKind::Message).is_err());
}

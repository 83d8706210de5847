//! POST `/raft/snapshot`.

use bytes::{BufMut, BytesMut};
use transport_core::{MemberId, frame::snapshot::encode_envelope, raftpb::Message};
use transport_http::ProcessError;

use super::{
    CLUSTER_HEADER, LOCAL, NO_CLUSTER_HEADER, NO_VERSION_HEADER, PEER, REMOVED,
    case::{Case, Rule, case},
    common::{append, snapshot},
};

const PATH: &str = "/raft/snapshot";
const NOT_PROTOBUF: [u8; 10] = [0, 0, 0, 0, 0, 0, 0, 2, 0xff, 0xff];

/// Test cases. A test listener accepts connections at `urls`.
pub(crate) fn cases(urls: &str) -> Vec<Case> {
    let mut cases = malformed_cases();
    cases.extend(save_failures());
    cases.extend(rejected_by_raft());
    cases.extend(delivered_cases(urls));
    cases
}

fn rejected_case(check: u8, name: &'static str, status: u16, text: impl ToString) -> Case {
    case(Rule::Snapshot(check), name, "POST", PATH, status, text)
        .expect_headers(&[CLUSTER_HEADER, NO_VERSION_HEADER])
}

fn with_database(message: &Message) -> Vec<u8> {
    [&encode_envelope(message)[..], b"database"].concat()
}

fn malformed_cases() -> Vec<Case> {
    let mut oversized_length = BytesMut::new();
    oversized_length.put_u64((64 << 20) + 1);
    let full_envelope = encode_envelope(&snapshot(PEER, LOCAL, 7));
    let without_snapshot = Message {
        snapshot: None,
        ..snapshot(PEER, LOCAL, 7)
    };
    let malformed = |check, name, cause: &str| {
        let text = format!("failed to decode raft message ({cause})\n");
        rejected_case(check, name, 400, text)
    };
    let too_long = |name| malformed(3, name, "rafthttp: error limit exceeded");
    let truncated = |name| malformed(4, name, "unexpected EOF");
    vec![
        case(
            Rule::Snapshot(1),
            "only POST",
            "GET",
            PATH,
            405,
            "Method Not Allowed\n",
        )
        .expect_headers(&[("allow", "POST"), NO_CLUSTER_HEADER]),
        too_long("an absurd length").body([0xff; 8]),
        too_long("a length over the limit").body(oversized_length),
        truncated("no body"),
        truncated("no envelope").body("garbage"),
        truncated("half an envelope").body(&full_envelope[..20]),
        malformed(4, "an envelope that ends early", "")
            .expect_prefix_and_suffix("failed to decode raft message (", ")\n")
            .body(&full_envelope[..20])
            .missing_bytes(full_envelope.len() - 20),
        malformed(4, "not protobuf", "")
            .expect_prefix_and_suffix("failed to decode raft message (", ")\n")
            .body(NOT_PROTOBUF),
        malformed(4, "no snapshot in it", "snapshot is missing")
            .body(encode_envelope(&without_snapshot)),
        rejected_case(5, "another kind", 400, "wrong raft message type\n")
            .body(encode_envelope(&append(PEER, LOCAL, 3, 10))),
    ]
}

fn save_failures() -> Vec<Case> {
    vec![
        rejected_case(
            6,
            "no index",
            500,
            "failed to save KV snapshot (the snapshot has no index)\n",
        )
        .body(encode_envelope(&snapshot(PEER, LOCAL, 0))),
        rejected_case(6, "a database that ends early", 500, "")
            .expect_prefix_and_suffix("failed to save KV snapshot (", ")\n")
            .body(with_database(&snapshot(PEER, LOCAL, 5)))
            .missing_bytes(1),
    ]
}

fn rejected_by_raft() -> Vec<Case> {
    let received = snapshot(PEER, LOCAL, 9);
    let rejected_with = |name, error: ProcessError| {
        let text = format!("failed to process raft message ({error})\n");
        rejected_case(7, name, 500, text)
            .body(with_database(&received))
            .raft_error(error)
            .delivers(received.clone())
    };
    // These two are rejected before the database is received. The error texts are raft's.
    let rejected_early = |name, error: ProcessError, message: &Message| {
        let text = format!("failed to process raft message ({error})\n");
        rejected_case(7, name, 500, text).body(encode_envelope(message))
    };
    vec![
        rejected_early(
            "not for us",
            ProcessError::NotForUs(MemberId(9)),
            &snapshot(PEER, 9, 7),
        ),
        rejected_early(
            "from a removed member",
            ProcessError::Removed(MemberId(REMOVED)),
            &snapshot(REMOVED, LOCAL, 7),
        ),
        rejected_with(
            "a sender raft knows as removed",
            ProcessError::Removed(MemberId(PEER)),
        ),
        rejected_with(
            "meant for another, says raft",
            ProcessError::NotForUs(MemberId(9)),
        ),
        rejected_with("raft has stopped", ProcessError::Stopped),
        rejected_with("raft is busy", ProcessError::Dropped("busy".to_owned())),
    ]
}

fn delivered_cases(urls: &str) -> Vec<Case> {
    let delivered = |name, index| {
        let message = snapshot(PEER, LOCAL, index);
        case(Rule::Snapshot(8), name, "POST", PATH, 204, "")
            .body(with_database(&message))
            .delivers(message)
            .expect_only_headers(&[CLUSTER_HEADER, NO_VERSION_HEADER, ("content-length", "")])
    };
    vec![
        delivered("a snapshot", 7),
        delivered("a sender with URLs", 8)
            .header("X-Server-From", "73")
            .header("X-PeerURLs", urls)
            .adds_remote(0x73),
    ]
}

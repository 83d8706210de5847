//! POST `/raft`.

use bytes::BytesMut;
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType, encode_message},
};
use transport_http::ProcessError;

use super::{
    CLUSTER_HEADER, LOCAL, NO_CLUSTER_HEADER, NO_VERSION_HEADER, PEER, POST_BODY_LIMIT,
    case::{Case, Rule, case},
    common::{append, message},
};

/// Test cases. A test listener accepts connections at `urls`.
pub(crate) fn cases(urls: &str) -> Vec<Case> {
    let mut cases = rejected_cases();
    cases.extend(rejected_by_raft());
    cases.extend(delivered_cases(urls));
    cases
}

fn encode(message: &Message) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    encode_message(message, &mut bytes);
    bytes.to_vec()
}

fn rejected_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for method in ["GET", "PUT", "DELETE"] {
        cases.push(
            case(
                Rule::Pipeline(1),
                "only POST",
                method,
                "/raft",
                405,
                "Method Not Allowed\n",
            )
            .header("X-Etcd-Cluster-ID", "")
            .expect_headers(&[("allow", "POST"), NO_CLUSTER_HEADER, NO_VERSION_HEADER]),
        );
    }
    let rejected = |check, name, text| {
        case(Rule::Pipeline(check), name, "POST", "/raft", 400, text)
            .expect_headers(&[CLUSTER_HEADER, NO_VERSION_HEADER])
    };
    let unreadable = |name| rejected(3, name, "error reading raft message\n");
    let full_body = encode(&append(PEER, LOCAL, 3, 10));
    cases.extend([
        unreadable("a body that ends early")
            .body(&full_body[..])
            .missing_bytes(1),
        unreadable("a body that never begins").missing_bytes(10),
        unreadable("a body over the limit").body(vec![0; POST_BODY_LIMIT + 1]),
        unreadable("entries that take more than the limit")
            .body(b"\x3a\x02\x10\x01".repeat(POST_BODY_LIMIT / 8)),
        rejected(4, "garbage", "error unmarshalling raft message\n").body("garbage"),
        rejected(4, "half a message", "error unmarshalling raft message\n")
            .body(&full_body[..full_body.len() - 1]),
    ]);
    cases
}

/// etcd intends to respond to the first two with 403, but never does, because it checks for a method that the error
/// does not have.
fn rejected_by_raft() -> Vec<Case> {
    let received = append(PEER, LOCAL, 3, 10);
    let rejected = |check, name, error| {
        let text = "error processing raft message\n";
        case(Rule::Pipeline(check), name, "POST", "/raft", 500, text)
            .body(encode(&received))
            .raft_error(error)
            .delivers(received.clone())
            .expect_headers(&[CLUSTER_HEADER, NO_VERSION_HEADER])
    };
    vec![
        rejected(
            5,
            "a sender raft knows as removed",
            ProcessError::Removed(MemberId(PEER)),
        ),
        rejected(5, "meant for another", ProcessError::NotForUs(MemberId(9))),
        rejected(6, "raft has stopped", ProcessError::Stopped),
        rejected(6, "raft is busy", ProcessError::Dropped("busy".to_owned())),
    ]
}

fn delivered_cases(urls: &str) -> Vec<Case> {
    let delivered = |name| {
        case(Rule::Pipeline(7), name, "POST", "/raft", 204, "").expect_only_headers(&[
            CLUSTER_HEADER,
            NO_VERSION_HEADER,
            ("content-length", ""),
        ])
    };
    let dropped = |name, message: &Message| delivered(name).body(encode(message));
    let heartbeat = message(MessageType::Heartbeat, PEER, LOCAL);
    let unknown = Message {
        msg_type: 99,
        ..message(MessageType::Hup, PEER, LOCAL)
    };
    vec![
        delivered("a message")
            .body(encode(&heartbeat))
            .delivers(heartbeat),
        delivered("an empty body is a message"),
        dropped("of a local kind", &message(MessageType::Hup, PEER, LOCAL)),
        dropped(
            "of another local kind",
            &message(MessageType::StorageApply, PEER, LOCAL),
        ),
        dropped("of no kind we know", &unknown),
        delivered("a sender with URLs")
            .header("X-Server-From", "72")
            .header("X-PeerURLs", urls)
            .adds_remote(0x72),
        delivered("sender without URLs").header("X-Server-From", "77"),
        delivered("URLs that are none")
            .header("X-Server-From", "77")
            .header("X-PeerURLs", "not a url,,http://a/b"),
        delivered("a sender that is no id")
            .header("X-Server-From", "nobody")
            .header("X-PeerURLs", "http://127.0.0.1:1"),
    ]
}

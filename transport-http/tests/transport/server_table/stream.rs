//! GET `/raft/stream/…`.

use super::{
    CLUSTER_HEADER, LOCAL, NO_CLUSTER_HEADER, NO_VERSION_HEADER, PEER, REMOVED, VERSION_HEADER,
    case::{Case, Rule, case},
    stream_path,
};

/// Test cases. A test listener accepts connections at `urls`.
pub(crate) fn cases(urls: &str) -> Vec<Case> {
    let mut cases = rejected_before_sender_check();
    cases.extend(rejected_for_sender_or_receiver(urls));
    cases.extend(accepted_cases());
    cases
}

fn rejected_case(
    check: u8,
    name: &'static str,
    path: impl ToString,
    status: u16,
    text: &'static str,
) -> Case {
    case(Rule::Stream(check), name, "GET", path, status, text)
        .expect_headers(&[CLUSTER_HEADER, VERSION_HEADER])
}

fn rejected_before_sender_check() -> Vec<Case> {
    let mut cases = Vec::new();
    for method in ["PUT", "POST", "DELETE"] {
        cases.push(
            case(
                Rule::Stream(1),
                "only GET",
                method,
                stream_path("message", PEER),
                405,
                "Method Not Allowed\n",
            )
            .header("X-Server-Version", "")
            .expect_headers(&[("allow", "GET"), NO_CLUSTER_HEADER, NO_VERSION_HEADER]),
        );
    }
    for kind in ["strange", "message/message", "msgApp", ""] {
        let path = stream_path(kind, PEER);
        cases.push(rejected_case(
            3,
            "neither stream",
            path,
            404,
            "invalid path\n",
        ));
    }
    for from in ["", "xyz", "0x1", "-1", "+1", "11112222333344445"] {
        let path = format!("/raft/stream/message/{from}");
        cases.push(rejected_case(
            4,
            "sender is no id",
            path,
            404,
            "invalid from\n",
        ));
    }
    let redirect_body = "<a href=\"/raft/stream/\">Moved Permanently</a>.\n\n";
    cases.extend([
        rejected_case(3, "no kind", "/raft/stream/", 404, "invalid path\n"),
        case(
            Rule::Stream(3),
            "the mux adds the slash",
            "GET",
            "/raft/stream",
            301,
            redirect_body,
        )
        .expect_only_headers(&[
            ("location", "/raft/stream/"),
            ("content-type", "text/html; charset=utf-8"),
            NO_CLUSTER_HEADER,
        ]),
        case(
            Rule::Stream(3),
            "for every method",
            "POST",
            "/raft/stream?a=b",
            301,
            "",
        )
        .expect_only_headers(&[("location", "/raft/stream/?a=b")]),
    ]);
    cases
}

fn rejected_for_sender_or_receiver(urls: &str) -> Vec<Case> {
    let unknown_sender = |name, from| {
        rejected_case(
            6,
            name,
            stream_path("message", from),
            404,
            "error sender not found\n",
        )
    };
    let misaddressed =
        |name, kind| rejected_case(7, name, stream_path(kind, PEER), 412, "to field mismatch\n");
    vec![
        rejected_case(
            5,
            "removed sender",
            stream_path("msgapp", REMOVED),
            410,
            "removed member\n",
        ),
        unknown_sender("unknown sender", 0x1234),
        unknown_sender("unknown sender that can be answered", 0x71)
            .header("X-PeerURLs", urls)
            .adds_remote(0x71),
        misaddressed("meant for another", "message").header("X-Raft-To", "1"),
        misaddressed("meant for nobody", "msgapp"),
        misaddressed("our id padded", "message").header("X-Raft-To", format!("0{LOCAL:x}")),
    ]
}

fn accepted_cases() -> Vec<Case> {
    // Upper case and leading zeros in the path are accepted, as in etcd.
    let accepted = |name, kind: &str| {
        let path = format!("/raft/stream/{kind}/0{PEER:X}");
        case(Rule::Stream(8), name, "GET", path, 200, "")
            .header("X-Raft-To", format!("{LOCAL:x}"))
            .expect_only_headers(&[
                CLUSTER_HEADER,
                VERSION_HEADER,
                ("transfer-encoding", "chunked"),
            ])
            .expect_header_names(&[
                "Date",
                "Transfer-Encoding",
                "X-Etcd-Cluster-Id",
                "X-Server-Version",
            ])
    };
    let link_heartbeat = [
        &[0][..],
        // A length, and a message that consists only of its type, 8.
        &[0, 0, 0, 0, 0, 0, 0, 2, 8, 8],
    ];
    vec![
        accepted("appends", "msgapp").expect_first_chunk(link_heartbeat[0]),
        accepted("messages", "message").expect_first_chunk(link_heartbeat[1]),
    ]
}

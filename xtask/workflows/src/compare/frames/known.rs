//! The differences that remain, and why. *Compatibility* in the manual names those that a user could notice.
//!
//! Two more depend on load or timing, and have no scenario. A unary gateway response has several chunks if the memory
//! budget cannot hold it, and a stop fails a snapshot download immediately.

use super::scenario::Transcript;

pub struct Known {
    /// Texts that must all occur in the scenario's label, which also names the protocol and the route.
    label: &'static [&'static str],
    /// Lines that contain one of these texts are left out of both transcripts. All other lines must still be equal.
    lines: &'static [&'static str],
    /// A text that one of node-bin's lines must contain, so that leaving them out does not excuse any outcome.
    required: &'static str,
    pub reason: &'static str,
}

pub const ALL: &[Known] = &[
    Known {
        label: &["gRPC", "settings"],
        lines: &["INITIAL_WINDOW_SIZE", "MAX_HEADER_LIST_SIZE"],
        required: "",
        reason: "node-bin announces its flow-control window and its header limit, which bound its memory",
    },
    Known {
        label: &["gRPC", "late first request"],
        lines: &["(idle)"],
        required: "",
        reason: "a stream without a request gets its headers after 100 ms, because a client may be waiting for them",
    },
    Known {
        label: &["gRPC", "timeout after a message"],
        lines: &["HEADERS [grpc-status", "RST_STREAM"],
        required: "grpc-status: 4",
        reason: "at its deadline, a stream ends with the status DeadlineExceeded, which says more than a reset",
    },
    Known {
        label: &["gRPC", "Lock/Lock, graceful stop"],
        lines: &["etcdserver: server stopped"],
        required: "",
        reason: "a stop fails a waiting lock request immediately; a reset would claim that it had no effect",
    },
    Known {
        label: &["gRPC", "graceful stop"],
        lines: &["RST_STREAM REFUSED_STREAM"],
        required: "",
        reason: "a stop resets streams immediately; etcd waits for seconds, and then closes the connection",
    },
    Known {
        label: &["HTTP/1", "large"],
        lines: &["chunk: a document", "chunk: a newline"],
        required: "",
        reason: "a large line of a stream includes its newline, which Go's buffering puts into a chunk of its own",
    },
    Known {
        label: &["HTTP/1", "GET /metrics"],
        lines: &["chunk: not one JSON document", "Content-Length"],
        required: "",
        reason: "the metrics have a Content-Length; etcd divides them at arbitrary places, which no client can rely on",
    },
    Known {
        label: &["HTTP/1", "socket half-closed"],
        lines: &[
            "status: 499",
            "Content-Length",
            "chunk: an error",
            "(complete)",
        ],
        required: "",
        reason: "both servers cancel a gateway request when its socket is half-closed, but only etcd reports that",
    },
    Known {
        label: &["HTTP/1", "invalid request in a stream"],
        lines: &["status", "Content-Length", "chunk", "(complete)", "(idle)"],
        required: "an error",
        reason: "invalid JSON fails a watch or keep-alive stream; etcd silently ignores the rest of the request",
    },
];

/// Returns the positions of the known differences that explain how two transcripts differ, or `None` if they do not.
pub fn explain(label: &str, expected: &Transcript, actual: &Transcript) -> Option<Vec<usize>> {
    let mut expected = expected.clone();
    let mut actual = actual.clone();
    let mut used = Vec::new();
    for (at, known) in ALL.iter().enumerate() {
        let applies = known.label.iter().all(|text| label.contains(text))
            && (known.required.is_empty() || actual.without(&[known.required]) != actual);
        if expected != actual && applies {
            expected = expected.without(known.lines);
            actual = actual.without(known.lines);
            used.push(at);
        }
    }
    (expected == actual).then_some(used)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_difference_excuses_only_its_lines_in_its_scenarios() {
        let lines =
            |lines: &[&str]| Transcript::new(lines.iter().map(|it| it.to_string()).collect());
        let etcd = lines(&["GOAWAY NO_ERROR"]);
        let reset = lines(&["RST_STREAM REFUSED_STREAM", "GOAWAY NO_ERROR"]);
        let trailers = lines(&["HEADERS [grpc-status: 0]", "GOAWAY NO_ERROR"]);
        let stop = "gRPC with TLS: Watch/Watch, graceful stop";
        assert_eq!(explain(stop, &etcd, &etcd), Some(Vec::new()));
        assert_eq!(explain(stop, &etcd, &reset).map(|used| used.len()), Some(1));
        assert_eq!(explain(stop, &etcd, &trailers), None);
        assert_eq!(
            explain("gRPC with TLS: Watch/Watch, success", &etcd, &reset),
            None
        );
    }
}

//! The remaining differences, and the reasons for them. *Compatibility* in the manual lists those that a user could
//! notice.
//!
//! Two more depend on load or timing and have no scenario: a unary gateway response is sent in several chunks if it
//! does not fit in the memory budget, and a shutdown fails a snapshot download immediately.

use super::scenario::Transcript;

pub struct KnownDifference {
    /// Substrings that must all occur in the scenario's label, which also names the protocol and the route.
    label_patterns: &'static [&'static str],
    /// Lines that contain one of these substrings are removed from both transcripts. All other lines must still be
    /// equal.
    ignored_lines: &'static [&'static str],
    /// A substring that one of node-bin's lines must contain, so that ignoring those lines does not accept every
    /// outcome.
    required_line: &'static str,
    pub reason: &'static str,
}

pub const ALL: &[KnownDifference] = &[
    KnownDifference {
        label_patterns: &["gRPC", "settings"],
        ignored_lines: &["INITIAL_WINDOW_SIZE", "MAX_HEADER_LIST_SIZE"],
        required_line: "",
        reason: "node-bin announces its flow-control window and its header limit, which bound its memory",
    },
    KnownDifference {
        label_patterns: &["gRPC", "late first request"],
        ignored_lines: &["(idle)"],
        required_line: "",
        reason: "a stream without a request gets its headers after 100 ms, because a client may be waiting for them",
    },
    KnownDifference {
        label_patterns: &["gRPC", "timeout after a message"],
        ignored_lines: &["HEADERS [grpc-status", "RST_STREAM"],
        required_line: "grpc-status: 4",
        reason: "at its deadline, a stream ends with the status DeadlineExceeded, which says more than a reset",
    },
    KnownDifference {
        label_patterns: &["gRPC", "graceful stop"],
        ignored_lines: &["etcdserver: server stopped", "RST_STREAM NO_ERROR"],
        required_line: "",
        reason: "a stop ends streams and waiting requests with a status; etcd waits for seconds, and then closes the connection",
    },
    KnownDifference {
        label_patterns: &["HTTP/1", "large"],
        ignored_lines: &["chunk: a document", "chunk: a newline"],
        required_line: "",
        reason: "a large line of a stream includes its newline, which Go's buffering puts into a chunk of its own",
    },
    KnownDifference {
        label_patterns: &["HTTP/1", "GET /metrics"],
        ignored_lines: &["chunk: not one JSON document", "Content-Length"],
        required_line: "",
        reason: "the metrics have a Content-Length; etcd divides them at arbitrary places, which no client can rely on",
    },
    KnownDifference {
        label_patterns: &["HTTP/1", "socket half-closed"],
        ignored_lines: &[
            "status: 499",
            "Content-Length",
            "chunk: an error",
            "(complete)",
        ],
        required_line: "",
        reason: "both servers cancel a gateway request when its socket is half-closed, but only etcd reports that",
    },
    KnownDifference {
        label_patterns: &["HTTP/1", "invalid request in a stream"],
        ignored_lines: &["status", "Content-Length", "chunk", "(complete)", "(idle)"],
        required_line: "an error",
        reason: "invalid JSON fails a watch or keep-alive stream; etcd silently ignores the rest of the request",
    },
];

/// Differences that occur only in some runs, because etcd's response varies. Unlike those in [`ALL`], they may be absent.
const INTERMITTENT: &[KnownDifference] = &[KnownDifference {
    label_patterns: &["HTTP/1", "Lock/Lock, graceful stop"],
    ignored_lines: &["status: 499", "status: 503"],
    required_line: "status: 503",
    reason: "a shutdown fails a waiting lock request as unavailable; etcd sometimes reports it as canceled",
}];

/// Returns the indexes of the known differences that account for how two transcripts differ, or `None` if a difference
/// is unexplained.
pub fn explain(label: &str, expected: &Transcript, actual: &Transcript) -> Option<Vec<usize>> {
    let mut expected = expected.clone();
    let mut actual = actual.clone();
    let mut matched_indexes = Vec::new();
    for (index, difference) in ALL.iter().chain(INTERMITTENT).enumerate() {
        let applies = difference
            .label_patterns
            .iter()
            .all(|text| label.contains(text))
            && (difference.required_line.is_empty()
                || actual.without(&[difference.required_line]) != actual);
        if expected != actual && applies {
            expected = expected.without(difference.ignored_lines);
            actual = actual.without(difference.ignored_lines);
            matched_indexes.push(index);
        }
    }
    (expected == actual).then_some(matched_indexes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_difference_applies_only_to_its_own_lines_and_scenarios() {
        let transcript =
            |lines: &[&str]| Transcript::new(lines.iter().map(|line| line.to_string()).collect());
        let etcd = transcript(&["GOAWAY NO_ERROR"]);
        let stopped = transcript(&["HEADERS [etcdserver: server stopped]", "GOAWAY NO_ERROR"]);
        let trailers = transcript(&["HEADERS [grpc-status: 0]", "GOAWAY NO_ERROR"]);
        let lock_label = "HTTP/1 without TLS: Lock/Lock, graceful stop";
        let [canceled, unavailable] =
            ["status: 499", "status: 503"].map(|line| transcript(&[line]));
        assert!(explain(lock_label, &canceled, &unavailable).is_some());
        assert_eq!(explain(lock_label, &unavailable, &canceled), None);
        let stop_label = "gRPC with TLS: Watch/Watch, graceful stop";
        assert_eq!(explain(stop_label, &etcd, &etcd), Some(Vec::new()));
        assert_eq!(
            explain(stop_label, &etcd, &stopped).map(|matched| matched.len()),
            Some(1)
        );
        assert_eq!(explain(stop_label, &etcd, &trailers), None);
        assert_eq!(
            explain("gRPC with TLS: Watch/Watch, success", &etcd, &stopped),
            None
        );
    }
}

//! Differences between the servers that are meant.

use std::fmt;

/// A difference, and why it stays.
#[derive(Debug, PartialEq, Eq)]
pub struct Known {
    /// The case's name; empty for all cases.
    case: &'static str,
    /// `verdict`, or the beginning of the fields of the log line.
    what: &'static str,
    /// Why our server does not follow Go's.
    reason: &'static str,
}

const fn known(case: &'static str, what: &'static str, reason: &'static str) -> Known {
    Known { case, what, reason }
}

/// Why etcd's form of a list or a time is not the only one in a file.
const AS_FLAGS: &str =
    "A file may write times and lists as the flags do. Go's takes nanoseconds and YAML lists only.";
/// Why a string that looks like a number needs no quotes.
const NUMBER: &str = "Configuration tools write such values without quotes. etcd rejects them.";
/// Why some URLs are refused.
const URL: &str = "Such a URL is a mistake: no client can use it.";
/// Why an empty value is accepted.
const EMPTY: &str = "An empty value means the default, as for other settings.";

/// Every known difference.
pub const ALL: &[Known] = &[
    known("", "initial-corrupt-check", "Go's always prints false."),
    known("--corrupt-check-time=-1h", "verdict", "Go's panics."),
    known(
        "file experimental-initial-corrupt-check:",
        "verdict",
        "Go's panics.",
    ),
    known(
        "--listen-client-urls=http://127.0.0.1:",
        "verdict",
        "Go's listens on a random port.",
    ),
    known("--listen-client-urls={client}?x=1", "verdict", URL),
    known("--listen-client-urls={client}#x", "verdict", URL),
    known(
        "--listen-client-urls=http://user@127.0.0.1:{c}",
        "verdict",
        URL,
    ),
    known(
        "--advertise-client-urls=unix:///etcd.sock",
        "verdict",
        "Since 3.7, Go's accepts it too.",
    ),
    known(
        "--listen-peer-urls=unix:///etcd.sock",
        "verdict",
        "Go's listens on a socket without a name, which nobody can find.",
    ),
    known(
        "--listen-client-urls=https://127.0.0.1:{c} --auto-tls --client-cert-auth",
        "verdict",
        "Go's starts, and asks no client for a certificate.",
    ),
    known("--cipher-suites=", "verdict", EMPTY),
    known("file peer-transport-security:", "verdict", EMPTY),
    known("file corrupt-check-time: 1m", "verdict", AS_FLAGS),
    known("file log-outputs: stderr", "verdict", AS_FLAGS),
    known("file name: 5", "verdict", NUMBER),
    known("file initial-cluster-token: 5", "verdict", NUMBER),
    known("file auto-compaction-retention: 1", "verdict", NUMBER),
    known(
        "file auto-compaction-mode: periodic\nauto-compaction-retention: 0",
        "verdict",
        NUMBER,
    ),
    known(
        "file cipher-suites: TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        "verdict",
        AS_FLAGS,
    ),
    known(
        "file client-transport-security:\n  allowed-cn: a",
        "verdict",
        AS_FLAGS,
    ),
    known(
        "file experimental-snapshot-catchup-entries: 100",
        "snapshot-catchup-entries",
        "In a file, Go's knows this key as experimental-snapshot-catch-up-entries only.",
    ),
];

/// The known difference that covers this one.
pub fn find(case: &str, what: &str) -> Option<&'static Known> {
    let is_case = |known: &&Known| known.case.is_empty() || known.case == case.trim_end();
    let mut known = ALL.iter().filter(is_case);
    known.find(|known| what.starts_with(known.what))
}

impl fmt::Display for Known {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.case, self.what, self.reason)
    }
}

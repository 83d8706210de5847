//! Intentional differences between node-bin and etcd.

use std::fmt;

/// A difference, and the reason for keeping it.
#[derive(Debug, PartialEq, Eq)]
pub struct KnownDifference {
    /// The case's name; empty for all cases.
    case: &'static str,
    /// `verdict`, or a prefix of the names of the log fields that differ.
    field: &'static str,
    /// Why node-bin does not follow etcd.
    reason: &'static str,
}

const fn known(case: &'static str, field: &'static str, reason: &'static str) -> KnownDifference {
    KnownDifference {
        case,
        field,
        reason,
    }
}

/// Why a configuration file also accepts lists and durations in flag syntax.
const FLAG_SYNTAX: &str =
    "A file may write times and lists as the flags do. Go's takes nanoseconds and YAML lists only.";
/// Why a string that looks like a number needs no quotes.
const UNQUOTED_NUMBER: &str =
    "Configuration tools write such values without quotes. etcd rejects them.";
/// Why some URLs are rejected.
const UNUSABLE_URL: &str = "Such a URL is a mistake: no client can use it.";
/// Why an empty value is accepted.
const EMPTY_VALUE: &str = "An empty value means the default, as for other settings.";
/// Why `--client-cert-auth` needs a TLS URL.
const UNCHECKED_CERTIFICATES: &str = "etcd starts, and admits clients without a certificate.";

/// Every known difference.
pub const ALL: &[KnownDifference] = &[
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
    known("--listen-client-urls={client}?x=1", "verdict", UNUSABLE_URL),
    known("--listen-client-urls={client}#x", "verdict", UNUSABLE_URL),
    known(
        "--listen-client-urls=http://user@127.0.0.1:{c}",
        "verdict",
        UNUSABLE_URL,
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
    known("--client-cert-auth", "verdict", UNCHECKED_CERTIFICATES),
    known("--peer-client-cert-auth", "verdict", UNCHECKED_CERTIFICATES),
    known(
        "--trusted-ca-file=missing.crt --client-cert-auth",
        "verdict",
        UNCHECKED_CERTIFICATES,
    ),
    known(
        "file client-transport-security:\n  client-cert-auth: true\n  trusted-ca-file: missing.crt",
        "verdict",
        UNCHECKED_CERTIFICATES,
    ),
    known("--cipher-suites=", "verdict", EMPTY_VALUE),
    known("file peer-transport-security:", "verdict", EMPTY_VALUE),
    known("file corrupt-check-time: 1m", "verdict", FLAG_SYNTAX),
    known("file log-outputs: stderr", "verdict", FLAG_SYNTAX),
    known("file initial-cluster-token: 5", "verdict", UNQUOTED_NUMBER),
    known(
        "file auto-compaction-retention: 1",
        "verdict",
        UNQUOTED_NUMBER,
    ),
    known(
        "file auto-compaction-mode: periodic\nauto-compaction-retention: 0",
        "verdict",
        UNQUOTED_NUMBER,
    ),
    known(
        "file cipher-suites: TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        "verdict",
        FLAG_SYNTAX,
    ),
    known(
        "file client-transport-security:\n  allowed-cn: a",
        "verdict",
        FLAG_SYNTAX,
    ),
    known(
        "file experimental-snapshot-catchup-entries: 100",
        "snapshot-catchup-entries",
        "In a file, Go's knows this key as experimental-snapshot-catch-up-entries only.",
    ),
];

/// Finds the known difference that covers `field` in `case`.
pub fn find(case: &str, field: &str) -> Option<&'static KnownDifference> {
    let matches_case = |difference: &&KnownDifference| {
        difference.case.is_empty() || difference.case == case.trim_end()
    };
    let mut candidates = ALL.iter().filter(matches_case);
    candidates.find(|difference| field.starts_with(difference.field))
}

impl fmt::Display for KnownDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.case, self.field, self.reason)
    }
}

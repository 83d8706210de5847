//! Logs the requests and messages that this member rejects, with etcd's messages and field names.
//!
//! Invariant: each log message is rate-limited separately, so a frequent cause never hides a rare one.
//!
//! etcd: server/etcdserver/api/rafthttp/http.go, and `EtcdServer.Process`.

use std::fmt::Display;

use http::HeaderMap;
use transport_core::{
    MemberId,
    handshake::{Headers, Identity, Verdict, Version},
};
use transport_http_net::internal::LogGate;

use crate::raft::ProcessError;

/// Logs a warning with the local member's ID, subject to the named rate limiter.
macro_rules! gated {
    ($log:ident.$gate:ident, $($fields_and_message:tt)+) => {
        if let Some(held_back) = $log.limiters.$gate.open() {
            tracing::warn!("local-member-id" = %$log.local.id, "held-back" = held_back, $($fields_and_message)+);
        }
    };
}

/// Rate-limited warnings about rejected input. The rate limits are shared by all senders, because a sender could evade
/// a per-sender limit by claiming a new ID.
pub(crate) struct RejectionLog {
    local: Identity,
    limiters: LogLimiters,
}

#[derive(Default)]
struct LogLimiters {
    version: LogGate,
    cluster_id: LogGate,
    invalid_from: LogGate,
    removed_stream: LogGate,
    unknown_sender: LogGate,
    wrong_receiver: LogGate,
    unreadable: LogGate,
    malformed: LogGate,
    malformed_snapshot: LogGate,
    wrong_type: LogGate,
    removed_sender: LogGate,
    other_member: LogGate,
    unprocessed: LogGate,
}

impl RejectionLog {
    pub(crate) fn new(local: Identity) -> Self {
        let limiters = LogLimiters::default();
        RejectionLog { local, limiters }
    }

    /// Logs a request whose sender has an incompatible version or belongs to another cluster. Ignores other verdicts.
    pub(crate) fn log_incompatible(&self, verdict: &Verdict, headers: &HeaderMap) {
        let local = &self.local;
        let remote = Headers::new(headers);
        let (limiter, error, message) = match verdict {
            Verdict::IncompatibleVersion => (
                &self.limiters.version,
                Some(verdict.text()),
                "failed version compatibility check",
            ),
            Verdict::ClusterIdMismatch => (
                &self.limiters.cluster_id,
                None,
                "request cluster ID mismatch",
            ),
            _ => return,
        };
        let Some(suppressed) = limiter.open() else {
            return;
        };
        let format_version =
            |version: Result<Version, _>| version.ok().map(|version| version.to_string());
        tracing::warn!(
            "local-member-id" = %local.id,
            "local-member-cluster-id" = %local.cluster_id,
            "local-member-server-version" = %local.server_version,
            "local-member-server-minimum-cluster-version" = %local.min_cluster_version,
            "remote-peer-server-name" = remote.server_from().map(|id| id.to_string()),
            "remote-peer-server-version" = format_version(remote.server_version()),
            "remote-peer-server-minimum-cluster-version" = format_version(remote.min_cluster_version()),
            "remote-peer-cluster-id" = remote.cluster_id(),
            error = error.as_deref(),
            "held-back" = suppressed,
            "{message}"
        );
    }

    /// Logs a rejected stream request. The last segment of `path` is the sender's ID.
    pub(crate) fn log_rejected_stream(&self, verdict: &Verdict, path: &str, headers: &HeaderMap) {
        let id = self.local.id;
        let cluster_id = self.local.cluster_id;
        let from = path.rsplit('/').next().unwrap_or_default();
        match verdict {
            Verdict::InvalidFrom => gated!(
                self.invalid_from,
                "remote-peer-id-stream-handler" = %id,
                path = from,
                error = "not a hexadecimal member ID",
                "failed to parse path into ID"
            ),
            Verdict::RemovedMember => gated!(
                self.removed_stream,
                "remote-peer-id-stream-handler" = %id,
                "remote-peer-id-from" = from,
                "rejected stream from remote peer because it was removed"
            ),
            Verdict::SenderNotFound(_) => gated!(
                self.unknown_sender,
                "remote-peer-id-stream-handler" = %id,
                "remote-peer-id-from" = from,
                "cluster-id" = %cluster_id,
                "failed to find remote peer in cluster"
            ),
            Verdict::ToFieldMismatch => gated!(
                self.wrong_receiver,
                "remote-peer-id-stream-handler" = %id,
                "remote-peer-id-header" = Headers::new(headers).raft_to().unwrap_or_default(),
                "remote-peer-id-from" = from,
                "cluster-id" = %cluster_id,
                "ignored streaming request; ID mismatch"
            ),
            _ => self.log_incompatible(verdict, headers),
        }
    }

    /// Logs a posted message that cannot be read, and returns the verdict for it.
    pub(crate) fn log_unreadable(&self, error: impl Display) -> Verdict {
        gated!(self.unreadable, %error, "failed to read Raft message");
        Verdict::MessageUnreadable
    }

    /// Logs a posted message that cannot be decoded, and returns the verdict for it.
    pub(crate) fn log_malformed(&self, error: impl Display) -> Verdict {
        gated!(self.malformed, %error, "failed to unmarshal Raft message");
        Verdict::MessageMalformed
    }

    /// Logs a snapshot request that does not start with a snapshot message. `kind` is the actual message type, if any.
    pub(crate) fn log_invalid_envelope(
        &self,
        verdict: &Verdict,
        from: Option<MemberId>,
        kind: Option<&str>,
    ) {
        let from = from.unwrap_or(MemberId(0));
        match verdict {
            Verdict::SnapshotMalformed { cause } => gated!(
                self.malformed_snapshot,
                "remote-snapshot-sender-id" = %from,
                error = cause,
                "failed to decode Raft message"
            ),
            Verdict::SnapshotWrongType => gated!(
                self.wrong_type,
                "remote-snapshot-sender-id" = %from,
                "message-type" = kind,
                "unexpected Raft message type"
            ),
            _ => {}
        }
    }

    /// Logs a message that is from a removed member or for another member. Ignores other errors.
    pub(crate) fn log_misdirected(&self, error: &ProcessError) {
        match error {
            ProcessError::Removed(id) => gated!(
                self.removed_sender,
                "removed-member-id" = %id,
                "rejected Raft message from removed member"
            ),
            ProcessError::NotForUs(id) => gated!(
                self.other_member,
                "mismatch-member-id" = %id,
                "rejected Raft message to mismatch member"
            ),
            ProcessError::Stopped | ProcessError::Dropped(_) => {}
        }
    }

    /// Logs a posted message or snapshot that Raft has not accepted.
    pub(crate) fn log_unprocessed(&self, error: &ProcessError, snapshot_sender: Option<MemberId>) {
        self.log_misdirected(error);
        if let ProcessError::Dropped(error) = error {
            gated!(
                self.unprocessed,
                "remote-snapshot-sender-id" = snapshot_sender.map(tracing::field::display),
                error,
                "failed to process Raft message"
            );
        }
    }
}

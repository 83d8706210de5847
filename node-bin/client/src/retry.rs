//! Retry policy: which requests are idempotent, which errors can be retried, and the backoff between attempts (etcd:
//! client/v3/retry.go).
//!
//! Invariant: a write is retried only if it is certain that it was not applied.

use std::time::Duration;

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{
        AlarmRequest, MemberListRequest, RangeRequest, TxnRequest, WatchRequest,
        alarm_request::AlarmAction, request_op::Request, watch_request::RequestUnion,
    },
    method_table::{Effect, Properties},
    methods::Method,
};
use prost::Message;
use tokio::time::sleep;

use crate::{Error, error::NO_LEADER};

/// Initial and maximum backoff between attempts.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// A transaction larger than this is treated as a write without being inspected, because decoding it could take 150
/// times its size in memory.
const MAX_DECODED_BYTES: usize = 64 << 10;

const NOT_SUPPORTED_FOR_LEARNER: &str = "etcdserver: rpc not supported for learner";
/// The error for a request that was in flight while users or roles were modified.
pub(crate) const AUTH_OLD_REVISION: &str = "etcdserver: revision of auth store is old";
/// Errors that require the client to authenticate again.
pub(crate) const STALE_TOKEN_ERRORS: [&str; 3] = [
    "etcdserver: invalid auth token",
    AUTH_OLD_REVISION,
    "etcdserver: user name is empty",
];

/// Determines whether a request may be retried, and which members can serve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetryPolicy {
    /// Whether the request can safely be applied twice.
    pub(crate) is_idempotent: bool,
    /// Whether the member needs a leader to serve the request.
    pub(crate) needs_leader: bool,
}

impl RetryPolicy {
    const WRITE: RetryPolicy = RetryPolicy {
        is_idempotent: false,
        needs_leader: true,
    };

    fn read(needs_leader: bool) -> RetryPolicy {
        RetryPolicy {
            is_idempotent: true,
            needs_leader,
        }
    }

    pub(crate) fn for_request(path: &str, request: &Bytes) -> RetryPolicy {
        fn decode_or_default<Q: Message + Default>(request: &Bytes) -> Q {
            // The member will reject a malformed request anyway.
            Q::decode(request.clone()).unwrap_or_default()
        }
        // Assume that an unknown method is a write.
        match Properties::of(path).map_or(Effect::Write, |method| method.effect) {
            Effect::Write => RetryPolicy::WRITE,
            Effect::LocalWrite => RetryPolicy {
                needs_leader: false,
                ..RetryPolicy::WRITE
            },
            Effect::Read => RetryPolicy::read(true),
            Effect::LocalRead => RetryPolicy::read(false),
            Effect::OfRange => {
                RetryPolicy::read(!decode_or_default::<RangeRequest>(request).serializable)
            }
            Effect::OfTxn if request.len() > MAX_DECODED_BYTES => RetryPolicy::WRITE,
            Effect::OfTxn => RetryPolicy::for_txn(&decode_or_default(request)),
            Effect::OfMemberList => {
                RetryPolicy::read(decode_or_default::<MemberListRequest>(request).linearizable)
            }
            Effect::OfAlarm => match decode_or_default::<AlarmRequest>(request).action() {
                AlarmAction::Get => RetryPolicy::read(true),
                _ => RetryPolicy::WRITE,
            },
        }
    }

    fn for_txn(txn: &TxnRequest) -> RetryPolicy {
        let mut needs_leader = false;
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Request::RequestRange(range)) => needs_leader |= !range.serializable,
                _ => return RetryPolicy::WRITE,
            }
        }
        RetryPolicy::read(needs_leader)
    }

    /// Whether to retry the request after this error. `has_other_members` is true if there is another member to try.
    pub(crate) fn should_retry(self, error: &Error, has_other_members: bool) -> bool {
        match error {
            Error::Connect { .. } => true,
            // A member returns these two errors before it processes the request, so even a write can be retried.
            _ if error.has_message(NOT_SUPPORTED_FOR_LEARNER) => has_other_members,
            _ if error.has_message(NO_LEADER) => true,
            _ => self.is_idempotent && error.is_transient(),
        }
    }
}

/// Whether this error is specific to the member, so that the client should fail over.
pub(crate) fn is_member_error(error: &Error) -> bool {
    error.is_transient() || error.has_message(NOT_SUPPORTED_FOR_LEARNER)
}

/// Whether a healthy member may send nothing in response to the first request of a stream, not even the headers.
pub(crate) fn may_send_no_response(path: &str, request: &Bytes) -> bool {
    if path != WatchRequest::PATH {
        return path.ends_with("Election/Observe");
    }
    let request = WatchRequest::decode(request.clone()).unwrap_or_default();
    !matches!(request.request_union, Some(RequestUnion::CreateRequest(_)))
}

/// Exponential backoff: the delay doubles after each attempt.
pub(crate) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn new() -> Backoff {
        Backoff(BACKOFF_RANGE.0)
    }

    pub(crate) async fn wait(&mut self) {
        sleep(self.next_delay()).await;
    }

    pub(crate) fn next_delay(&mut self) -> Duration {
        let delay = self.0;
        self.0 = BACKOFF_RANGE.1.min(2 * delay);
        delay
    }
}

#[cfg(test)]
mod tests {
    use kvstore_pb::etcdserverpb::{PutRequest, RequestOp};
    use tonic::Code;

    use super::*;

    fn policy<R: Method>(request: R) -> RetryPolicy {
        RetryPolicy::for_request(R::PATH, &request.encode_to_vec().into())
    }

    #[test]
    fn a_transaction_is_idempotent_only_if_neither_branch_writes() {
        let txn = |request| TxnRequest {
            failure: vec![RequestOp {
                request: Some(request),
            }],
            ..Default::default()
        };
        let local = RangeRequest {
            serializable: true,
            ..Default::default()
        };
        assert_eq!(
            policy(txn(Request::RequestRange(local))),
            RetryPolicy::read(false)
        );
        assert_eq!(policy(RangeRequest::default()), RetryPolicy::read(true));
        let put = txn(Request::RequestPut(PutRequest::default()));
        assert_eq!(
            policy(txn(Request::RequestTxn(put.clone()))),
            RetryPolicy::WRITE
        );
        assert_eq!(policy(put), RetryPolicy::WRITE);
    }

    #[test]
    fn a_write_is_retried_only_if_no_member_has_processed_it() {
        let unavailable = |text| Error::status(Code::Unavailable, text);
        let unsent = Error::Connect {
            endpoint: String::new(),
            reason: String::new(),
        };
        for (error, write, read) in [
            (unsent, true, true),
            (unavailable(NO_LEADER), true, true),
            (
                Error::status(Code::FailedPrecondition, NOT_SUPPORTED_FOR_LEARNER),
                true,
                true,
            ),
            (unavailable("etcdserver: request timed out"), false, true),
            (Error::Broken(String::new()), false, true),
            (Error::status(Code::PermissionDenied, ""), false, false),
        ] {
            let retries = [RetryPolicy::WRITE, RetryPolicy::read(true)]
                .map(|retry_policy| retry_policy.should_retry(&error, true));
            assert_eq!(retries, [write, read], "{error:?}");
        }
        assert!(
            !RetryPolicy::read(true).should_retry(&unavailable(NOT_SUPPORTED_FOR_LEARNER), false)
        );
    }
}

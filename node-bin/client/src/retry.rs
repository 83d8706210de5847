//! Retries with backoff: which calls are idempotent, which errors allow a retry, and how soon (etcd: client/v3/retry.go).
//!
//! Invariant: a request that changes something is repeated only if it is certain that it was not applied.

use std::time::Duration;

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{
        AlarmRequest, MemberListRequest, RangeRequest, TxnRequest, alarm_request::AlarmAction,
        request_op::Request,
    },
    method_table::{Effect, Properties},
};
use prost::Message;
use tokio::time::sleep;

use crate::{Error, error::NO_LEADER};

/// First and longest pause between two attempts.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// A larger transaction counts as a write. Decoded, it could take 150 times its size.
const DECODED_BYTES_MAX: usize = 64 << 10;

const FOR_LEARNER: &str = "etcdserver: rpc not supported for learner";
/// The error for a call that was under way while users or roles were changed.
pub(crate) const OLD_REVISION: &str = "etcdserver: revision of auth store is old";
/// Errors after which a user has to log in again.
pub(crate) const OLD_TOKEN: [&str; 3] = [
    "etcdserver: invalid auth token",
    OLD_REVISION,
    "etcdserver: user name is empty",
];

/// When a request may be retried, and where.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetryPolicy {
    /// Whether it does no harm to apply it twice.
    pub(crate) is_idempotent: bool,
    /// Whether a member without a leader cannot answer it.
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

    pub(crate) fn of(path: &str, request: &Bytes) -> RetryPolicy {
        fn read<Q: Message + Default>(request: &Bytes) -> Q {
            // A member refuses a malformed request.
            Q::decode(request.clone()).unwrap_or_default()
        }
        // An unknown method may change anything.
        match Properties::of(path).map_or(Effect::Write, |method| method.effect) {
            Effect::Write => RetryPolicy::WRITE,
            Effect::LocalWrite => RetryPolicy {
                needs_leader: false,
                ..RetryPolicy::WRITE
            },
            Effect::Read => RetryPolicy::read(true),
            Effect::LocalRead => RetryPolicy::read(false),
            Effect::OfRange => RetryPolicy::read(!read::<RangeRequest>(request).serializable),
            Effect::OfTxn if request.len() > DECODED_BYTES_MAX => RetryPolicy::WRITE,
            Effect::OfTxn => RetryPolicy::of_txn(&read(request)),
            Effect::OfMemberList => {
                RetryPolicy::read(read::<MemberListRequest>(request).linearizable)
            }
            Effect::OfAlarm => match read::<AlarmRequest>(request).action() {
                AlarmAction::Get => RetryPolicy::read(true),
                _ => RetryPolicy::WRITE,
            },
        }
    }

    fn of_txn(txn: &TxnRequest) -> RetryPolicy {
        let mut needs_leader = false;
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Request::RequestRange(range)) => needs_leader |= !range.serializable,
                _ => return RetryPolicy::WRITE,
            }
        }
        RetryPolicy::read(needs_leader)
    }

    /// Whether the request is sent again after this error. `has_others` says whether there is another member to ask.
    pub(crate) fn repeats_after(self, error: &Error, has_others: bool) -> bool {
        match error {
            Error::Connect { .. } => true,
            // A member checks both before it looks at the request.
            _ if error.says(FOR_LEARNER) => has_others,
            _ if error.says(NO_LEADER) => true,
            _ => self.is_idempotent && error.is_transient(),
        }
    }
}

/// Whether other calls should go to another member after this error.
pub(crate) fn is_of_member(error: &Error) -> bool {
    error.is_transient() || error.says(FOR_LEARNER)
}

/// The pauses between attempts. They double.
pub(crate) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn new() -> Backoff {
        Backoff(PAUSES.0)
    }

    pub(crate) async fn pause(&mut self) {
        sleep(self.next_pause()).await;
    }

    pub(crate) fn next_pause(&mut self) -> Duration {
        let pause = self.0;
        self.0 = PAUSES.1.min(2 * pause);
        pause
    }
}

#[cfg(test)]
mod tests {
    use kvstore_pb::{
        etcdserverpb::{PutRequest, RequestOp},
        methods::Method,
    };
    use tonic::Code;

    use super::*;

    fn policy<R: Method>(request: R) -> RetryPolicy {
        RetryPolicy::of(R::PATH, &request.encode_to_vec().into())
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
    fn a_write_is_repeated_only_if_no_member_has_begun_it() {
        let unavailable = |text| Error::status(Code::Unavailable, text);
        let unsent = Error::Connect {
            endpoint: String::new(),
            reason: String::new(),
        };
        for (error, write, read) in [
            (unsent, true, true),
            (unavailable(NO_LEADER), true, true),
            (
                Error::status(Code::FailedPrecondition, FOR_LEARNER),
                true,
                true,
            ),
            (unavailable("etcdserver: request timed out"), false, true),
            (Error::Broken(String::new()), false, true),
            (Error::status(Code::PermissionDenied, ""), false, false),
        ] {
            let repeats = [RetryPolicy::WRITE, RetryPolicy::read(true)]
                .map(|one| one.repeats_after(&error, true));
            assert_eq!(repeats, [write, read], "{error:?}");
        }
        assert!(!RetryPolicy::read(true).repeats_after(&unavailable(FOR_LEARNER), false));
    }
}

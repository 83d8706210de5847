//! Checks that graceful restarts and leadership transfers fail no request and expire no lease.
//!
//! A member that is down or stopping may reject a request before it starts, because a real client then sends it to
//! another member. The checks for duplicate writes and missed watch events are the same as in every other plan.

use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        AuthenticateRequest, DeleteRangeRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
        TxnRequest,
    },
};
use node_api::grpc::error::ServerError;
use raft_node_replica::{Error, ErrorKind, ShutdownReason};

use super::{CheckResult, report_violation};
use crate::history::{History, NO_CONNECTION};

const REQUEST_FAILED_RULE: &str = "restart: a request fails";

pub fn check_requests(history: &History) -> CheckResult {
    if !history.settings.graceful {
        return Ok(());
    }
    check_served::<PutRequest>(history)?;
    check_served::<DeleteRangeRequest>(history)?;
    check_served::<TxnRequest>(history)?;
    check_served::<RangeRequest>(history)?;
    check_served::<AuthenticateRequest>(history)?;
    check_served::<LeaseKeepAliveRequest>(history)?;
    for (rpc, renewal) in history.responses::<LeaseKeepAliveRequest>() {
        if renewal.ttl <= 0 {
            return report_violation("restart: a lease expires", rpc.finished_at, rpc.to_string());
        }
    }
    let stopped_message = Error::from(ErrorKind::Ended(ShutdownReason::Stopped)).to_string();
    for rpc in &history.ledger_rpcs {
        if let Err(failure) = &rpc.response
            && (failure.may_still_apply
                || ![NO_CONNECTION, &stopped_message].contains(&&*failure.cause))
        {
            return report_violation(REQUEST_FAILED_RULE, rpc.time.end, rpc.to_string());
        }
    }
    Ok(())
}

fn check_served<M: Method>(history: &History) -> CheckResult {
    for rpc in history.rpcs::<M>() {
        match &rpc.response {
            Ok(_) | Err(ServerError::Apply(_)) => {}
            Err(ServerError::Other(cause)) if cause == NO_CONNECTION => {}
            // Unlike the client port, the in-process client closes all streams when its member stops.
            Err(ServerError::Stopped) if M::PATH == LeaseKeepAliveRequest::PATH => {}
            Err(_) => {
                return report_violation(REQUEST_FAILED_RULE, rpc.finished_at, rpc.to_string());
            }
        }
    }
    Ok(())
}

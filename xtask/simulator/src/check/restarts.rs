//! Graceful restarts and leadership transfers fail no request and expire no lease.
//!
//! A member that is down or stopping may turn a request away before it starts, because a real client then sends it to
//! another member. The checks for duplicate writes and missed watch events are the same as in every other plan.

use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        AuthenticateRequest, DeleteRangeRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
        TxnRequest,
    },
};
use node_bin::grpc::error::ServerError;
use raft_node_replica::{Ended, Error, ErrorKind};

use super::{Checked, broken};
use crate::history::{History, NO_CONNECTION};

const FAILED: &str = "restart: a request fails";

pub fn requests(history: &History) -> Checked {
    if !history.settings.graceful {
        return Ok(());
    }
    served::<PutRequest>(history)?;
    served::<DeleteRangeRequest>(history)?;
    served::<TxnRequest>(history)?;
    served::<RangeRequest>(history)?;
    served::<AuthenticateRequest>(history)?;
    served::<LeaseKeepAliveRequest>(history)?;
    for (call, renewed) in history.answers::<LeaseKeepAliveRequest>() {
        if renewed.ttl <= 0 {
            return broken("restart: a lease expires", call.ended, call.to_string());
        }
    }
    let stopped = Error::from(ErrorKind::Ended(Ended::Stopped)).to_string();
    for call in &history.ledger {
        if let Err(failure) = &call.answer
            && (failure.may_still_apply || ![NO_CONNECTION, &stopped].contains(&&*failure.cause))
        {
            return broken(FAILED, call.time.end, call.to_string());
        }
    }
    Ok(())
}

fn served<M: Method>(history: &History) -> Checked {
    for call in history.calls::<M>() {
        match &call.answer {
            Ok(_) | Err(ServerError::Apply(_)) => {}
            Err(ServerError::Other(cause)) if cause == NO_CONNECTION => {}
            // Unlike the client port, the in-process client closes all streams when its member stops.
            Err(ServerError::Stopped) if M::PATH == LeaseKeepAliveRequest::PATH => {}
            Err(_) => return broken(FAILED, call.ended, call.to_string()),
        }
    }
    Ok(())
}

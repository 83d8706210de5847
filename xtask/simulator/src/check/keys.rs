//! Checks that KV responses match the model and respect real-time order. Together, that is linearizability.

use std::{fmt::Display, time::Duration};

use kvstore::{
    ApplyError,
    methods::Method,
    pb::{
        etcdserverpb::{
            CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader,
            TxnRequest, response_op::Response,
        },
        mvccpb::KeyValue,
    },
};
use node_api::grpc::error::ServerError;

use super::{CheckResult, report_violation};
use crate::{
    history::{History, Rpc, is_rejection, summarize},
    model::{KvResponse, Model},
};

/// A KV service request.
trait KvRequest: Method {
    fn outcome(response: &Self::Response) -> KvResponse;

    fn is_linearizable(&self) -> bool {
        true
    }
}

fn kv_outcome(header: Option<ResponseHeader>, changed: bool, keys: &[KeyValue]) -> KvResponse {
    let revision = header.unwrap_or_default().revision;
    KvResponse {
        revision,
        changed,
        keys: keys.into(),
    }
}

impl KvRequest for PutRequest {
    fn outcome(response: &Self::Response) -> KvResponse {
        kv_outcome(response.header, true, response.prev_kv.as_slice())
    }
}

impl KvRequest for DeleteRangeRequest {
    fn outcome(response: &Self::Response) -> KvResponse {
        kv_outcome(response.header, response.deleted > 0, &response.prev_kvs)
    }
}

/// Simulated clients' transactions put keys if they succeed, and read otherwise.
impl KvRequest for TxnRequest {
    fn outcome(response: &Self::Response) -> KvResponse {
        let keys = response.responses.iter().map(|op| match &op.response {
            Some(Response::ResponsePut(put)) => put.prev_kv.as_slice(),
            Some(Response::ResponseRange(range)) => &range.kvs[..],
            _ => &[],
        });
        kv_outcome(
            response.header,
            response.succeeded,
            &keys.collect::<Vec<_>>().concat(),
        )
    }
}

impl KvRequest for RangeRequest {
    fn outcome(response: &Self::Response) -> KvResponse {
        kv_outcome(response.header, false, &response.kvs)
    }

    fn is_linearizable(&self) -> bool {
        !self.serializable
    }
}

/// Checks that each response matches the model.
pub fn check_responses(history: &History, model: &Model) -> CheckResult {
    history
        .rpcs::<PutRequest>()
        .try_for_each(|rpc| check_write(rpc, model))?;
    history
        .rpcs::<DeleteRangeRequest>()
        .try_for_each(|rpc| check_write(rpc, model))?;
    history
        .rpcs::<TxnRequest>()
        .try_for_each(|rpc| check_write(rpc, model))?;
    history.rpcs().try_for_each(|rpc| check_read(rpc, model))?;
    for (rpc, _) in history.responses::<CompactionRequest>() {
        if model.compact_revision_at(rpc.finished_at) < rpc.request.revision {
            return report_violation(
                "KV: an acknowledged write is lost",
                rpc.finished_at,
                rpc.to_string(),
            );
        }
    }
    Ok(())
}

fn check_write<M: KvRequest>(rpc: &Rpc<M>, model: &Model) -> CheckResult {
    let entries = model.writes.get(&rpc.request.encode_to_vec());
    let entries = entries.map_or(&[][..], Vec::as_slice);
    let rule = match (&rpc.response, entries) {
        (_, [_, _, ..]) => "KV: a write is applied twice",
        (Ok(_), []) => "KV: an acknowledged write is lost",
        (Ok(response), [(_, result)]) if *result != Ok(M::outcome(response)) => {
            "KV: the answer of a write is wrong"
        }
        (Err(error), [(_, Ok(_))]) if is_rejection(error) => "KV: a refused write is applied",
        _ => return Ok(()),
    };
    report_violation(
        rule,
        rpc.finished_at,
        format!(
            "{rpc}\nits entries in the log, with their results: {}",
            summarize(&entries)
        ),
    )
}

fn check_read(rpc: &Rpc<RangeRequest>, model: &Model) -> CheckResult {
    let request = &rpc.request;
    let explanation = match &rpc.response {
        Ok(response) => {
            let header_revision = response.header.unwrap_or_default().revision;
            let revision = if request.revision > 0 {
                request.revision
            } else {
                header_revision
            };
            let keys = model.keys.range(&request.key, &request.range_end, revision);
            if (revision..=model.keys.revision).contains(&header_revision)
                && response.kvs == keys
                && response.count == keys.len() as i64
            {
                return Ok(());
            }
            format!(
                "at revision {revision} of {}, the log has {}",
                model.keys.revision,
                summarize(&keys)
            )
        }
        Err(ServerError::Apply(ApplyError::Compacted))
            if !(1..model.compact_revision_at(rpc.finished_at)).contains(&request.revision) =>
        {
            format!(
                "the last compaction was at revision {}",
                model.compact_revision_at(rpc.finished_at)
            )
        }
        // Clients request only revisions that they have already observed.
        Err(ServerError::Apply(ApplyError::FutureRevision)) if request.is_linearizable() => {
            "the client had seen this revision".into()
        }
        Err(_) => return Ok(()),
    };
    report_violation(
        "KV: the answer of a read is wrong",
        rpc.finished_at,
        format!("{rpc}\n{explanation}"),
    )
}

/// The parts of a successful RPC that matter for real-time ordering.
struct TimedRpc<'a> {
    sent_at: Duration,
    finished_at: Duration,
    revision: i64,
    /// The newest revision that may have existed before the request; `None` for a serializable read.
    prior_revision: Option<i64>,
    rpc: &'a dyn Display,
}

fn timed_rpcs<M: KvRequest>(history: &History) -> impl Iterator<Item = TimedRpc<'_>> {
    history.responses::<M>().map(|(rpc, response)| {
        let KvResponse {
            revision, changed, ..
        } = M::outcome(response);
        let prior_revision = rpc
            .request
            .is_linearizable()
            .then_some(revision - i64::from(changed));
        TimedRpc {
            sent_at: rpc.sent_at,
            finished_at: rpc.finished_at,
            revision,
            prior_revision,
            rpc,
        }
    })
}

/// Checks that a request observes every revision that any client had received before the request was sent.
pub fn check_real_time_order(history: &History) -> CheckResult {
    let mut rpcs: Vec<_> = timed_rpcs::<RangeRequest>(history).collect();
    rpcs.extend(timed_rpcs::<PutRequest>(history));
    rpcs.extend(timed_rpcs::<DeleteRangeRequest>(history));
    rpcs.extend(timed_rpcs::<TxnRequest>(history));
    rpcs.sort_by_key(|rpc| rpc.finished_at);
    // The RPCs that were the first to report a revision.
    let mut first_reports: Vec<&TimedRpc<'_>> = Vec::new();
    for rpc in &rpcs {
        if let Some(latest) = first_reports
            .iter()
            .rfind(|earlier| earlier.finished_at < rpc.sent_at)
            && rpc
                .prior_revision
                .is_some_and(|prior_revision| prior_revision < latest.revision)
        {
            let evidence = format!("{}\n{}", latest.rpc, rpc.rpc);
            return report_violation(
                "real time: an answer is older than one before it",
                rpc.finished_at,
                evidence,
            );
        }
        if first_reports
            .last()
            .is_none_or(|last| last.revision < rpc.revision)
        {
            first_reports.push(rpc);
        }
    }
    Ok(())
}

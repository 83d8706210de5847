//! The answers of the KV service equal the model's, and respect real time. Together, that is linearizability.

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
use node_bin::grpc::error::ServerError;

use super::{Checked, broken};
use crate::{
    history::{Call, History, brief, is_refusal},
    model::{Answer, Model},
};

/// A request of the KV service.
trait Kv: Method {
    fn answer(response: &Self::Response) -> Answer;

    fn is_linearizable(&self) -> bool {
        true
    }
}

fn answer(header: Option<ResponseHeader>, changed: bool, keys: &[KeyValue]) -> Answer {
    let revision = header.unwrap_or_default().revision;
    Answer {
        revision,
        changed,
        keys: keys.into(),
    }
}

impl Kv for PutRequest {
    fn answer(response: &Self::Response) -> Answer {
        answer(response.header, true, response.prev_kv.as_slice())
    }
}

impl Kv for DeleteRangeRequest {
    fn answer(response: &Self::Response) -> Answer {
        answer(response.header, response.deleted > 0, &response.prev_kvs)
    }
}

/// The transactions of simulated clients put keys if they succeed, and read otherwise.
impl Kv for TxnRequest {
    fn answer(response: &Self::Response) -> Answer {
        let keys = response.responses.iter().map(|part| match &part.response {
            Some(Response::ResponsePut(put)) => put.prev_kv.as_slice(),
            Some(Response::ResponseRange(range)) => &range.kvs[..],
            _ => &[],
        });
        answer(
            response.header,
            response.succeeded,
            &keys.collect::<Vec<_>>().concat(),
        )
    }
}

impl Kv for RangeRequest {
    fn answer(response: &Self::Response) -> Answer {
        answer(response.header, false, &response.kvs)
    }

    fn is_linearizable(&self) -> bool {
        !self.serializable
    }
}

/// Each answer is that of the model.
pub fn answers(history: &History, model: &Model) -> Checked {
    history
        .calls::<PutRequest>()
        .try_for_each(|call| write(call, model))?;
    history
        .calls::<DeleteRangeRequest>()
        .try_for_each(|call| write(call, model))?;
    history
        .calls::<TxnRequest>()
        .try_for_each(|call| write(call, model))?;
    history.calls().try_for_each(|call| read(call, model))?;
    for (call, _) in history.answers::<CompactionRequest>() {
        if model.compacted(call.ended) < call.request.revision {
            return broken(
                "KV: an acknowledged write is lost",
                call.ended,
                call.to_string(),
            );
        }
    }
    Ok(())
}

fn write<M: Kv>(call: &Call<M>, model: &Model) -> Checked {
    let entries = model.writes.get(&call.request.encode_to_vec());
    let entries = entries.map_or(&[][..], Vec::as_slice);
    let rule = match (&call.answer, entries) {
        (_, [_, _, ..]) => "KV: a write is applied twice",
        (Ok(_), []) => "KV: an acknowledged write is lost",
        (Ok(response), [(_, result)]) if *result != Ok(M::answer(response)) => {
            "KV: the answer of a write is wrong"
        }
        (Err(error), [(_, Ok(_))]) if is_refusal(error) => "KV: a refused write is applied",
        _ => return Ok(()),
    };
    broken(
        rule,
        call.ended,
        format!(
            "{call}\nits entries in the log, with their results: {}",
            brief(&entries)
        ),
    )
}

fn read(call: &Call<RangeRequest>, model: &Model) -> Checked {
    let request = &call.request;
    let truth = match &call.answer {
        Ok(response) => {
            let newest = response.header.unwrap_or_default().revision;
            let revision = if request.revision > 0 {
                request.revision
            } else {
                newest
            };
            let keys = model.keys.range(&request.key, &request.range_end, revision);
            if (revision..=model.keys.revision).contains(&newest)
                && response.kvs == keys
                && response.count == keys.len() as i64
            {
                return Ok(());
            }
            format!(
                "at revision {revision} of {}, the log has {}",
                model.keys.revision,
                brief(&keys)
            )
        }
        Err(ServerError::Apply(ApplyError::Compacted))
            if !(1..model.compacted(call.ended)).contains(&request.revision) =>
        {
            format!(
                "the last compaction was at revision {}",
                model.compacted(call.ended)
            )
        }
        // Clients ask only for revisions that they have seen.
        Err(ServerError::Apply(ApplyError::FutureRevision)) if request.is_linearizable() => {
            "the client had seen this revision".into()
        }
        Err(_) => return Ok(()),
    };
    broken(
        "KV: the answer of a read is wrong",
        call.ended,
        format!("{call}\n{truth}"),
    )
}

/// A successful call, as far as its place in time matters.
struct Timed<'a> {
    sent: Duration,
    ended: Duration,
    revision: i64,
    /// The newest revision that may have existed before the request; `None` for a serializable read.
    found: Option<i64>,
    call: &'a dyn Display,
}

fn timed<M: Kv>(history: &History) -> impl Iterator<Item = Timed<'_>> {
    history.answers::<M>().map(|(call, response)| {
        let Answer {
            revision, changed, ..
        } = M::answer(response);
        let found = call
            .request
            .is_linearizable()
            .then_some(revision - i64::from(changed));
        Timed {
            sent: call.sent,
            ended: call.ended,
            revision,
            found,
            call,
        }
    })
}

/// A request sees every revision that any client had received before it was sent.
pub fn real_time(history: &History) -> Checked {
    let mut calls: Vec<_> = timed::<RangeRequest>(history).collect();
    calls.extend(timed::<PutRequest>(history));
    calls.extend(timed::<DeleteRangeRequest>(history));
    calls.extend(timed::<TxnRequest>(history));
    calls.sort_by_key(|call| call.ended);
    // The calls that were the first to tell of a revision.
    let mut news: Vec<&Timed<'_>> = Vec::new();
    for call in &calls {
        if let Some(known) = news.iter().rfind(|earlier| earlier.ended < call.sent)
            && call.found.is_some_and(|found| found < known.revision)
        {
            let evidence = format!("{}\n{}", known.call, call.call);
            return broken(
                "real time: an answer is older than one before it",
                call.ended,
                evidence,
            );
        }
        if news.last().is_none_or(|last| last.revision < call.revision) {
            news.push(call);
        }
    }
    Ok(())
}

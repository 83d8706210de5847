//! Restores keys in batched transactions with optimistic concurrency control: read the keys, decide, then write only if
//! they are unchanged.
//!
//! Clients cannot query a member's transaction limits, so a rejected batch is halved and the batch size grows again
//! after each success. Halving also isolates any key that is too large or changes constantly.
//!
//! Invariant: a batch starts only after the outcome (the verdict) of every earlier key is known.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    time::Duration,
};

use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use kvstore::{
    ApplyError,
    offline::ListedKey,
    pb::{
        etcdserverpb::{
            Compare, LeaseTimeToLiveRequest, PutRequest, RequestOp, TxnRequest,
            compare::{CompareResult, CompareTarget, TargetUnion},
            request_op::Request,
        },
        mvccpb::KeyValue,
    },
};
use node_client::Client;
use tokio::time::{Instant, sleep};

use super::{
    refusal::{explained, is_too_large, may_pass},
    source::{KEYS_MAX, RecordError, Source, read},
    space::stored_bytes,
    verdict::{Rules, Verdict},
};
use crate::{
    client::is_status,
    etcdctl::{Failure, Outcome},
};

/// Maximum total size of the keys and values in a multi-key batch. `--max-request-bytes` defaults to 1.5 MiB.
const BYTES_MAX: usize = 1 << 20;
/// Delay before retrying a batch after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Batches<'a> {
    pub cluster: &'a Client,
    pub source: &'a Source,
    pub rules: Rules,
    pub is_dry_run: bool,
    /// How long to retry a batch after transient errors.
    pub retry_timeout: Duration,
    pub bar: ProgressBar,
}

/// The result of one attempt at a batch.
enum Attempt {
    /// The verdicts for the first keys of the batch (at least one key), and the database space that their writes use.
    Done(Vec<Verdict>, u64),
    /// Nothing was written. If the batch has only one key, this is its verdict.
    Refused(Verdict),
}

impl Batches<'_> {
    /// Restores the keys, and returns the estimated database space that the writes use. Each key's verdict is recorded
    /// as soon as the key has been processed, so the caller has the verdicts even after an interruption.
    pub(super) async fn run(
        &self,
        keys: &[ListedKey],
        verdicts: &mut Vec<Verdict>,
    ) -> Outcome<u64> {
        let (mut size, mut total_bytes) = (KEYS_MAX, 0);
        while verdicts.len() < keys.len() {
            let rest = &keys[verdicts.len()..];
            let batch = &rest[..size.min(rest.len())];
            match self.attempt_with_retries(verdicts.len(), batch).await? {
                Attempt::Done(done, bytes) => {
                    total_bytes += bytes;
                    size = KEYS_MAX.min(done.len() + done.len() / 4 + 1);
                    verdicts.extend(done);
                }
                Attempt::Refused(verdict) if batch.len() == 1 => verdicts.push(verdict),
                Attempt::Refused(_) => size = batch.len() / 2,
            }
            self.bar.set_position(verdicts.len() as u64);
        }
        Ok(total_bytes)
    }

    /// Attempts a batch, retrying after transient errors. A transaction that got no response may have been applied, or
    /// may be applied later. Retrying it is safe, because it writes only if the keys are unchanged.
    async fn attempt_with_retries(&self, position: usize, keys: &[ListedKey]) -> Outcome<Attempt> {
        let (begun, mut has_warned) = (Instant::now(), false);
        loop {
            let error = match self.attempt(position, keys).await {
                Ok(attempt) => return Ok(attempt),
                Err(RecordError::Call(error)) => error,
                Err(error) => return Err(Failure::new(1, error.to_string())),
            };
            if is_too_large(&error) {
                return Ok(Attempt::Refused(Verdict::TooLarge));
            }
            if !may_pass(&error) || begun.elapsed() >= self.retry_timeout {
                return Err(explained(error));
            }
            if !has_warned {
                let text =
                    "trying again. Keys that were written without an answer count as unchanged";
                // Keep working even if the terminal is gone.
                let warn = || writeln!(io::stderr(), "Warning: {error}; {text}");
                let _ = self.bar.suspend(warn);
                has_warned = true;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn attempt(&self, position: usize, keys: &[ListedKey]) -> Result<Attempt, RecordError> {
        let mut records = self.source.records(position, keys).await?;
        records.truncate(fitting(&records));
        let present = read(self.cluster, &keys[..records.len()], 0).await?;
        let pairs = || records.iter().zip(present.iter().map(Option::as_ref));
        let verdicts = pairs().map(|(old, present)| self.rules.verdict(old, present));
        let mut verdicts: Vec<Verdict> = verdicts.collect();
        let written = records.iter().zip(&verdicts).filter(|(_, it)| it.writes());
        let leases = written.map(|(old, _)| old.lease).filter(|id| *id != 0);
        let leases: BTreeSet<i64> = leases.collect();
        let ended = self.ended(&leases).await?;
        let (mut txn, mut bytes) = (TxnRequest::default(), 0);
        for ((old, present), verdict) in pairs().zip(&mut verdicts) {
            if verdict.writes() && ended.contains(&old.lease) {
                *verdict = Verdict::LeaseEnded;
            } else if verdict.writes() {
                txn.compare.push(guard(old, present));
                txn.success.push(put(old));
                bytes += stored_bytes(old);
            }
        }
        if self.is_dry_run || txn.success.is_empty() {
            return Ok(Attempt::Done(verdicts, bytes));
        }
        Ok(match self.cluster.call(txn).await {
            Ok(response) if response.succeeded => Attempt::Done(verdicts, bytes),
            Ok(_) => Attempt::Refused(Verdict::Changed),
            Err(error) if is_status(&error, ApplyError::LeaseNotFound) => {
                Attempt::Refused(Verdict::LeaseEnded)
            }
            // The lease may be attached to other keys that the user has no permission for.
            Err(error) if is_status(&error, ApplyError::PermissionDenied) && !leases.is_empty() => {
                Attempt::Refused(Verdict::Denied)
            }
            Err(error) => return Err(error.into()),
        })
    }

    /// Returns the IDs of the leases that have expired or been revoked.
    async fn ended(&self, leases: &BTreeSet<i64>) -> Result<Vec<i64>, RecordError> {
        let check = async |&id: &i64| {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let lease = self.cluster.call(request).await?;
            let lives = lease.ttl >= 0 && self.source.has_lease(id, lease.granted_ttl)?;
            Ok::<_, RecordError>((!lives).then_some(id))
        };
        let ended = try_join_all(leases.iter().map(check)).await?;
        Ok(ended.into_iter().flatten().collect())
    }
}

/// Returns how many of the records fit in a batch, which is at least one.
fn fitting(records: &[KeyValue]) -> usize {
    let mut bytes = 0;
    let fit = records.iter().take_while(|record| {
        bytes += record.key.len() + record.value.len();
        bytes <= BYTES_MAX
    });
    fit.count().max(1)
}

/// A comparison that succeeds only if the key is unchanged since it was read. A missing key has revision 0.
fn guard(old: &KeyValue, present: Option<&KeyValue>) -> Compare {
    let revision = present.map_or(0, |present| present.mod_revision);
    Compare {
        key: old.key.clone(),
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

fn put(old: &KeyValue) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: old.key.clone(),
            value: old.value.clone(),
            lease: old.lease,
            ..PutRequest::default()
        })),
    }
}

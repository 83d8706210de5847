//! Restores keys in batched transactions with optimistic concurrency control: read the keys, decide, then write only if
//! they are unchanged.
//!
//! Clients cannot query a member's transaction limits, so a rejected batch is halved and the batch size grows again
//! after each success. Halving also isolates any key that is too large or changes constantly.
//!
//! Invariants:
//! - A batch starts only after the outcome (the verdict) of every earlier key is known.
//! - A Kubernetes object is the only write of its transaction. Kubernetes uses the revision as the `resourceVersion`,
//!   so a watch that resumes after one object would miss the others that share its revision.

use std::{collections::BTreeSet, time::Duration};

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
use node_cli::{
    client::is_status,
    failure::{Failure, Outcome},
    names::quoted_key,
    progress::note,
};
use node_client::Client;
use tokio::time::{Instant, sleep};

use super::{
    errors::{is_retryable, is_too_large, with_advice},
    kubernetes::layout::Registry,
    source::{MAX_TXN_KEYS, RecordError, Source, read},
    space::Size,
    verdict::{Rules, Verdict},
};

/// Maximum total size of the keys and values in a multi-key batch. `--max-request-bytes` defaults to 1.5 MiB.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Delay before retrying a batch after an error.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of consecutive attempts to write one key that other clients keep modifying.
const MAX_CONFLICTS: usize = 20;

pub(super) struct BatchWriter<'a> {
    pub client: &'a Client,
    pub source: &'a Source,
    pub registry: &'a Registry,
    pub rules: Rules,
    pub is_dry_run: bool,
    /// How long to retry a batch after transient errors.
    pub retry_timeout: Duration,
    pub bar: ProgressBar,
}

/// The result of one attempt at a batch.
enum Attempt {
    /// The verdicts for the first keys of the batch (at least one key), and the database space that their writes use.
    Done(Vec<Verdict>, Size),
    /// Nothing was written, because a key was modified after it had been read.
    Conflict,
    /// Nothing was written. If the batch has only one key, this is its verdict.
    Rejected(Verdict),
}

impl BatchWriter<'_> {
    /// Restores the keys, and returns the estimated database space that the writes use. Each key's verdict is recorded
    /// as soon as the key has been processed, so the caller has the verdicts even after an interruption.
    pub(super) async fn run(
        &self,
        keys: &[ListedKey],
        verdicts: &mut Vec<Verdict>,
    ) -> Outcome<Size> {
        let mut size = MAX_TXN_KEYS;
        let mut total = Size::default();
        let mut conflicts = 0;
        while verdicts.len() < keys.len() {
            let rest = &keys[verdicts.len()..];
            let batch = &rest[..size.min(rest.len())];
            match self.attempt_with_retries(verdicts.len(), batch).await? {
                Attempt::Done(batch_verdicts, written_size) => {
                    total += written_size;
                    conflicts = 0;
                    size = MAX_TXN_KEYS.min(batch_verdicts.len() + batch_verdicts.len() / 4 + 1);
                    verdicts.extend(batch_verdicts);
                }
                Attempt::Rejected(verdict) if batch.len() == 1 => verdicts.push(verdict),
                // Decide again: the key may be gone now, or may still be marked for deletion.
                Attempt::Conflict if batch.len() == 1 => {
                    conflicts += 1;
                    if conflicts == MAX_CONFLICTS {
                        let key = quoted_key(&batch[0].key);
                        let message =
                            format!("another client keeps modifying {key}; stop that client");
                        return Err(Failure::new(1, message));
                    }
                }
                Attempt::Rejected(_) | Attempt::Conflict => size = batch.len() / 2,
            }
            self.bar.set_position(verdicts.len() as u64);
        }
        Ok(total)
    }

    /// Attempts a batch, retrying after transient errors. A transaction that got no response may have been applied, or
    /// may be applied later. Retrying it is safe, because it writes only if the keys are unchanged.
    async fn attempt_with_retries(&self, position: usize, keys: &[ListedKey]) -> Outcome<Attempt> {
        let started = Instant::now();
        let mut has_warned = false;
        loop {
            let error = match self.attempt(position, keys).await {
                Ok(attempt) => return Ok(attempt),
                Err(RecordError::Rpc(error)) => error,
                Err(error) => return Err(Failure::new(1, error.to_string())),
            };
            if is_too_large(&error) {
                return Ok(Attempt::Rejected(Verdict::TooLarge));
            }
            if !is_retryable(&error) || started.elapsed() >= self.retry_timeout {
                return Err(with_advice(error));
            }
            if !has_warned {
                let message = "retrying. Keys that the failed attempt did write will be reported as unchanged";
                self.bar
                    .suspend(|| note(&format!("Warning: {error}; {message}")));
                has_warned = true;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn attempt(&self, position: usize, keys: &[ListedKey]) -> Result<Attempt, RecordError> {
        let mut records = self.source.records(position, keys).await?;
        records.truncate(batch_len(&records));
        let current = read(self.client, &keys[..records.len()], 0).await?;
        let pairs = || records.iter().zip(current.iter().map(Option::as_ref));
        let verdicts = pairs().map(|(old, current)| self.rules.verdict(old, current));
        let mut verdicts: Vec<Verdict> = verdicts.collect();
        let records_to_write = records
            .iter()
            .zip(&verdicts)
            .filter(|(_, verdict)| verdict.writes());
        let leases = records_to_write
            .map(|(old, _)| old.lease)
            .filter(|id| *id != 0);
        let leases: BTreeSet<i64> = leases.collect();
        let expired = self.expired_leases(&leases).await?;
        let mut txn = TxnRequest::default();
        let mut size = Size::default();
        let mut has_object = false;
        for (index, (old, current)) in pairs().enumerate() {
            if !verdicts[index].writes() {
                continue;
            }
            if expired.contains(&old.lease) {
                verdicts[index] = Verdict::LeaseExpired;
                continue;
            }
            has_object |= self.registry.contains(&old.key);
            if has_object && !txn.success.is_empty() && !self.is_dry_run {
                verdicts.truncate(index);
                break;
            }
            txn.compare.push(unchanged_compare(old, current));
            txn.success.push(put_op(old));
            size += Size::for_record(old);
        }
        if self.is_dry_run || txn.success.is_empty() {
            return Ok(Attempt::Done(verdicts, size));
        }
        Ok(match self.client.call(txn).await {
            Ok(response) if response.succeeded => Attempt::Done(verdicts, size),
            Ok(_) => Attempt::Conflict,
            Err(error) if is_status(&error, ApplyError::LeaseNotFound) => {
                Attempt::Rejected(Verdict::LeaseExpired)
            }
            // The lease may be attached to other keys that the user has no permission for.
            Err(error) if is_status(&error, ApplyError::PermissionDenied) && !leases.is_empty() => {
                Attempt::Rejected(Verdict::Denied)
            }
            Err(error) => return Err(error.into()),
        })
    }

    /// Returns the IDs of the leases that have expired or been revoked.
    async fn expired_leases(&self, leases: &BTreeSet<i64>) -> Result<Vec<i64>, RecordError> {
        let check = async |&id: &i64| {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let lease = self.client.call(request).await?;
            let is_alive = lease.ttl >= 0 && self.source.has_lease(id, lease.granted_ttl)?;
            Ok::<_, RecordError>((!is_alive).then_some(id))
        };
        let expired = try_join_all(leases.iter().map(check)).await?;
        Ok(expired.into_iter().flatten().collect())
    }
}

/// Returns how many of the records fit in a batch, which is at least one.
fn batch_len(records: &[KeyValue]) -> usize {
    let mut bytes = 0;
    let fitting_records = records.iter().take_while(|record| {
        bytes += record.key.len() + record.value.len();
        bytes <= MAX_BATCH_BYTES
    });
    fitting_records.count().max(1)
}

/// A comparison that succeeds only if the key is unchanged since it was read. A missing key has revision 0.
fn unchanged_compare(old: &KeyValue, current: Option<&KeyValue>) -> Compare {
    let revision = current.map_or(0, |current| current.mod_revision);
    Compare {
        key: old.key.clone(),
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

fn put_op(old: &KeyValue) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: old.key.clone(),
            value: old.value.clone(),
            lease: old.lease,
            ..PutRequest::default()
        })),
    }
}

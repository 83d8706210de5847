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
    kubernetes::layout::Registry,
    refusal::{explained, is_too_large, may_pass},
    source::{KEYS_MAX, RecordError, Source, read},
    space::Size,
    verdict::{Rules, Verdict},
};

/// Maximum total size of the keys and values in a multi-key batch. `--max-request-bytes` defaults to 1.5 MiB.
const BYTES_MAX: usize = 1 << 20;
/// Delay before retrying a batch after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of consecutive attempts to write one key that other clients keep modifying.
const CONFLICTS_MAX: usize = 20;

pub(super) struct Batches<'a> {
    pub cluster: &'a Client,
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
    Refused(Verdict),
}

impl Batches<'_> {
    /// Restores the keys, and returns the estimated database space that the writes use. Each key's verdict is recorded
    /// as soon as the key has been processed, so the caller has the verdicts even after an interruption.
    pub(super) async fn run(
        &self,
        keys: &[ListedKey],
        verdicts: &mut Vec<Verdict>,
    ) -> Outcome<Size> {
        let mut size = KEYS_MAX;
        let mut total = Size::default();
        let mut conflicts = 0;
        while verdicts.len() < keys.len() {
            let rest = &keys[verdicts.len()..];
            let batch = &rest[..size.min(rest.len())];
            match self.attempt_with_retries(verdicts.len(), batch).await? {
                Attempt::Done(done, written) => {
                    total += written;
                    conflicts = 0;
                    size = KEYS_MAX.min(done.len() + done.len() / 4 + 1);
                    verdicts.extend(done);
                }
                Attempt::Refused(verdict) if batch.len() == 1 => verdicts.push(verdict),
                // Decide again: the key may be gone now, or may still be marked for deletion.
                Attempt::Conflict if batch.len() == 1 => {
                    conflicts += 1;
                    if conflicts == CONFLICTS_MAX {
                        let key = quoted_key(&batch[0].key);
                        let text =
                            format!("another client keeps modifying {key}; stop that client");
                        return Err(Failure::new(1, text));
                    }
                }
                Attempt::Refused(_) | Attempt::Conflict => size = batch.len() / 2,
            }
            self.bar.set_position(verdicts.len() as u64);
        }
        Ok(total)
    }

    /// Attempts a batch, retrying after transient errors. A transaction that got no response may have been applied, or
    /// may be applied later. Retrying it is safe, because it writes only if the keys are unchanged.
    async fn attempt_with_retries(&self, position: usize, keys: &[ListedKey]) -> Outcome<Attempt> {
        let begun = Instant::now();
        let mut has_warned = false;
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
                let text = "retrying. Keys that the failed attempt did write will be reported as unchanged";
                self.bar
                    .suspend(|| note(&format!("Warning: {error}; {text}")));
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
        let mut txn = TxnRequest::default();
        let mut size = Size::default();
        let mut has_object = false;
        for (at, (old, present)) in pairs().enumerate() {
            if !verdicts[at].writes() {
                continue;
            }
            if ended.contains(&old.lease) {
                verdicts[at] = Verdict::LeaseEnded;
                continue;
            }
            has_object |= self.registry.contains(&old.key);
            if has_object && !txn.success.is_empty() && !self.is_dry_run {
                verdicts.truncate(at);
                break;
            }
            txn.compare.push(guard(old, present));
            txn.success.push(put(old));
            size += Size::of(old);
        }
        if self.is_dry_run || txn.success.is_empty() {
            return Ok(Attempt::Done(verdicts, size));
        }
        Ok(match self.cluster.call(txn).await {
            Ok(response) if response.succeeded => Attempt::Done(verdicts, size),
            Ok(_) => Attempt::Conflict,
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

//! Per-prefix quotas (`--quota-prefix`): rejects new keys under a prefix that has reached its size limit.
//!
//! Invariant: limits are checked before proposing and never while applying, because apply must be deterministic across
//! members. The limits are therefore soft: a put sent to another member is only counted when this member next measures
//! the prefix.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use kvstore::{
    ApplyError, KeyInterval, Operation, Reader,
    pb::etcdserverpb::{PutRequest, TxnRequest, request_op::Request},
};
use node_client::keys::prefix_end;
use node_config::Config;
use node_telemetry::metrics::{SharedRecorder, upkeep};
use tokio::time::{Instant, sleep};
use transport_core::metrics::{Counter, Gauge};

use crate::{backend::ServerBackend, error::ServerError};

/// Minimum delay between two measurements.
const MIN_DELAY: Duration = Duration::from_secs(1);
/// The delay between two measurements is at least this many times the duration of the last measurement.
const DELAY_FACTOR: u32 = 20;
/// Approximate size of a key's record in addition to the key and value.
const RECORD_BYTES: u64 = 16;

/// A member's prefix quotas.
pub struct PrefixLimits(Vec<Limit>);

struct Limit {
    prefix: String,
    max_bytes: u64,
    /// The last measured size, plus all growth that this member has admitted since that measurement started.
    bytes: AtomicU64,
    gauge: Gauge,
    rejections: Counter,
}

impl PrefixLimits {
    /// Creates the limits from the flags, or returns `None` if none are configured.
    pub fn new(config: &Config, recorder: &SharedRecorder) -> Option<Arc<PrefixLimits>> {
        let limit = |(prefix, max_bytes): &(String, u64)| {
            tracing::warn!(
                prefix,
                limit_bytes = max_bytes,
                "enforcing a prefix quota; it does not apply to writes through upstream etcd members or members \
                 without --quota-prefix"
            );
            upkeep::set_prefix_limit(recorder, prefix, *max_bytes);
            let (gauge, rejections) = upkeep::of_prefix(recorder, prefix);
            Limit {
                prefix: prefix.clone(),
                max_bytes: *max_bytes,
                bytes: AtomicU64::new(0),
                gauge,
                rejections,
            }
        };
        let limits: Vec<Limit> = config.space.prefixes.iter().map(limit).collect();
        (!limits.is_empty()).then(|| Arc::new(PrefixLimits(limits)))
    }

    /// Checks the puts in a request, including both branches of a transaction, and accounts for their growth.
    ///
    /// # Errors
    /// Returns `NoSpace` if a put would create a key under a full prefix, or any error from a linearizable read.
    pub async fn admit(
        &self,
        backend: &impl ServerBackend,
        operation: Operation<'_>,
    ) -> Result<(), ServerError> {
        let mut puts = Vec::new();
        match operation {
            Operation::Put(put) => puts.push(put),
            Operation::Txn(txn) => collect_puts(txn, &mut puts),
            _ => {}
        }
        if self.charge(backend.reader(), &puts).is_none() {
            return Ok(());
        }
        // The key may have been created by an entry that this member has not applied yet.
        backend.wait_linearizable().await?;
        self.charge(backend.reader(), &puts)
            .map_or(Ok(()), |exceeded_limit| {
                exceeded_limit.rejections.increment(1);
                Err(ApplyError::NoSpace.into())
            })
    }

    /// Adds the growth caused by the puts to their prefixes' usage. If a put would create a key under a full prefix,
    /// adds nothing and returns that prefix's limit.
    fn charge(&self, reader: &Reader, puts: &[&PutRequest]) -> Option<&Limit> {
        let mut growths = Vec::new();
        for limit in &self.0 {
            let matching_puts = puts
                .iter()
                .filter(|put| put.key.starts_with(limit.prefix.as_bytes()));
            for put in matching_puts {
                let mut before = None;
                // This can only fail through cancellation, and this reader cannot be canceled.
                let _ = reader.for_each_size(KeyInterval::One(&put.key), &mut |_, bytes| {
                    before = Some(bytes);
                });
                if before.is_none() && limit.bytes.load(Relaxed) >= limit.max_bytes {
                    return Some(limit);
                }
                let after = (put.key.len() + put.value.len()) as u64 + RECORD_BYTES;
                growths.push((limit, after.saturating_sub(before.unwrap_or(0))));
            }
        }
        for (limit, growth) in growths {
            limit.bytes.fetch_add(growth, Relaxed);
        }
        None
    }

    /// Measures the prefixes periodically until the future is dropped.
    pub async fn measure(self: Arc<Self>, backend: Arc<impl ServerBackend>) {
        loop {
            let started = Instant::now();
            for (index, limit) in self.0.iter().enumerate() {
                let limits = Arc::clone(&self);
                let sum = backend.offload().read(backend.reader(), move |reader| {
                    let limit = &limits.0[index];
                    // Read this only now. Otherwise, a put would count twice if it is applied while the scan is queued.
                    let previous_estimate = limit.bytes.load(Relaxed);
                    let prefix = limit.prefix.as_bytes();
                    let mut sum = 0;
                    let end = prefix_end(prefix);
                    let keys = KeyInterval::new(prefix, &end);
                    reader.for_each_size(keys, &mut |_, bytes| sum += bytes)?;
                    Ok::<(u64, u64), _>((previous_estimate, sum))
                });
                // On failure, keep the previous estimate, which continues to grow.
                if let Ok((previous_estimate, sum)) = sum.await {
                    // Atomically replace `previous_estimate` with `sum`, preserving any growth admitted in the
                    // meantime.
                    limit
                        .bytes
                        .fetch_add(sum.wrapping_sub(previous_estimate), Relaxed);
                    limit.gauge.set(sum as f64);
                }
            }
            sleep(MIN_DELAY.max(DELAY_FACTOR * started.elapsed())).await;
        }
    }
}

fn collect_puts<'t>(txn: &'t TxnRequest, puts: &mut Vec<&'t PutRequest>) {
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestPut(put)) => puts.push(put),
            Some(Request::RequestTxn(txn)) => collect_puts(txn, puts),
            _ => {}
        }
    }
}

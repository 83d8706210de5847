//! `--quota-prefix`: refuses new keys below a prefix that holds too much.
//!
//! Invariant: a limit is checked before the proposal, never when an entry is applied, because all members must apply
//! alike. So it is soft: puts through other members count from the next measurement on.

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
use node_telemetry::metrics::{SharedRecorder, chores};
use tokio::time::{Instant, sleep};
use transport_core::metrics::{Counter, Gauge};

use crate::{backend::ServerBackend, error::Result};

/// Shortest pause between two measurements.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause is at least this many times as long as a measurement.
const PAUSE_FACTOR: u32 = 20;
/// About what the record of a key has beside its key and value.
const RECORD_BYTES: u64 = 16;

/// The limits of one member.
pub struct PrefixLimits(Vec<Limit>);

struct Limit {
    prefix: String,
    bytes_max: u64,
    /// The last measurement, and all growth that this member has admitted since it began.
    bytes: AtomicU64,
    gauge: Gauge,
    refusals: Counter,
}

impl PrefixLimits {
    /// The limits of the flags; `None` if there are none.
    pub fn new(config: &Config, recorder: &SharedRecorder) -> Option<Arc<PrefixLimits>> {
        let limit = |(prefix, bytes_max): &(String, u64)| {
            tracing::warn!(
                prefix,
                limit_bytes = bytes_max,
                "limiting a prefix; the limit does not hold for writes through members of Go, or those without the flag"
            );
            chores::show_prefix_limit(recorder, prefix, *bytes_max);
            let (gauge, refusals) = chores::of_prefix(recorder, prefix);
            Limit {
                prefix: prefix.clone(),
                bytes_max: *bytes_max,
                bytes: AtomicU64::new(0),
                gauge,
                refusals,
            }
        };
        let limits: Vec<Limit> = config.space.prefixes.iter().map(limit).collect();
        (!limits.is_empty()).then(|| Arc::new(PrefixLimits(limits)))
    }

    /// Checks the puts of a request, in both branches of a transaction, and counts their growth.
    ///
    /// # Errors
    /// `NoSpace` if one of them would create a key below a full prefix. Those of a linearizable read.
    pub async fn admit(
        &self,
        backend: &impl ServerBackend,
        operation: Operation<'_>,
    ) -> Result<()> {
        let mut puts = Vec::new();
        match operation {
            Operation::Put(put) => puts.push(put),
            Operation::Txn(txn) => collect_puts(txn, &mut puts),
            _ => {}
        }
        if self.count(backend.reader(), &puts).is_none() {
            return Ok(());
        }
        // The key may exist, in an entry that this member has not applied yet.
        backend.linearizable().await?;
        self.count(backend.reader(), &puts).map_or(Ok(()), |full| {
            full.refusals.increment(1);
            Err(ApplyError::NoSpace.into())
        })
    }

    /// Counts the puts, unless a limit refuses one. Returns that limit.
    fn count(&self, reader: &Reader, puts: &[&PutRequest]) -> Option<&Limit> {
        let mut growths = Vec::new();
        for limit in &self.0 {
            let below = puts
                .iter()
                .filter(|put| put.key.starts_with(limit.prefix.as_bytes()));
            for put in below {
                let mut before = None;
                // Only a cancellation can interrupt it, and this reader has none.
                let _ = reader.each_size(KeyInterval::One(&put.key), &mut |_, bytes| {
                    before = Some(bytes);
                });
                if before.is_none() && limit.bytes.load(Relaxed) >= limit.bytes_max {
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

    /// Measures the prefixes again and again, until it is dropped.
    pub async fn measure(self: Arc<Self>, backend: Arc<impl ServerBackend>) {
        loop {
            let begun = Instant::now();
            for limit in &self.0 {
                let counted = limit.bytes.load(Relaxed);
                let prefix = limit.prefix.clone().into_bytes();
                let sum = backend.offload().read(backend.reader(), move |reader| {
                    let (mut sum, end) = (0, prefix_end(&prefix));
                    let keys = KeyInterval::new(&prefix, &end);
                    reader.each_size(keys, &mut |_, bytes| sum += bytes)?;
                    Ok::<u64, _>(sum)
                });
                // After a failure the old figure stays, and grows.
                if let Ok(sum) = sum.await {
                    // Replaces `counted` in one step. What was admitted meanwhile stays.
                    limit.bytes.fetch_add(sum.wrapping_sub(counted), Relaxed);
                    limit.gauge.set(sum as f64);
                }
            }
            sleep(PAUSE.max(PAUSE_FACTOR * begun.elapsed())).await;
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

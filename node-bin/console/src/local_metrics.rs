//! The local member's readings. They are parsed from its `/metrics` output by the same code that parses etcd's.
//!
//! Invariant: only one reading is taken at a time, on a dedicated thread, even if the request for it is canceled.

use std::{sync::Arc, thread, time::Duration};

use kvstore::Reader;
use node_checks::Reading;
use node_telemetry::metrics::Metrics;
use tokio::{sync::Mutex, task::spawn_blocking, time::sleep};

use crate::history::{History, Report, STEP_SECS};

pub(crate) struct LocalMetrics {
    reader: Reader,
    metrics: Metrics,
    history: Arc<Mutex<History>>,
}

pub(crate) fn unix_time() -> f64 {
    node_go::clock::unix_time().as_secs_f64()
}

impl LocalMetrics {
    pub(crate) fn new(reader: Reader, metrics: Metrics) -> LocalMetrics {
        LocalMetrics {
            reader,
            metrics,
            history: Arc::default(),
        }
    }

    /// Adds a reading to the history every `STEP_SECS` seconds. Never returns.
    pub(crate) async fn record(&self) {
        loop {
            sleep(Duration::from_secs_f64(STEP_SECS)).await;
            // A failure leaves a gap in the plots, and the page shows the cause.
            let _ = self.read(|history, now| history.add(&now)).await;
        }
    }

    /// Returns the history together with a fresh reading.
    pub(crate) async fn report(&self) -> Result<Report, String> {
        self.read(|history, now| {
            // Right after startup, this gives the next report an earlier reading to compare with.
            if history.is_empty() {
                history.add(&now);
            }
            history.report(now)
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        on_reading: fn(&mut History, Reading) -> T,
    ) -> Result<T, String> {
        let mut history = self.history.clone().lock_owned().await;
        let metrics = self.metrics.clone();
        let leases = self.reader.leases();
        let is_downgrading = self.reader.membership().downgrade().is_some();
        let read = move || {
            let timestamp = unix_time();
            let text = metrics.render_brief();
            let mut reading =
                Reading::from_metrics(&text, timestamp).ok_or("the member has no Raft metrics")?;
            reading.leases = Some(leases.read().len() as f64);
            reading.is_downgrading = is_downgrading;
            Ok(on_reading(&mut history, reading))
        };
        // Use a short-lived thread, because the allocator caches freed memory per thread. Tokio's blocking pool would
        // run this on each of its threads in turn, and the periodic disk checks keep those threads alive. Every one of
        // them would then retain the memory used for a reading.
        let task = spawn_blocking(|| {
            let thread = thread::Builder::new().name("console".into()).spawn(read);
            let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
            thread
                .join()
                .map_err(|_| "the thread that collects the member's metrics panicked")?
        });
        task.await.map_err(|error| error.to_string())?
    }
}

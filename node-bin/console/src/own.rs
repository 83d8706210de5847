//! The numbers of this member. They come from the text of its `/metrics`, through the code that also reads Go's members.
//!
//! Invariant: one reading is taken at a time, on a thread of its own, also if its caller has left.

use std::{
    sync::Arc,
    thread,
    time::{Duration, SystemTime},
};

use kvstore::Reader;
use node_checks::{Extras, Reading};
use node_telemetry::metrics::Metrics;
use tokio::{sync::Mutex, task::spawn_blocking, time::sleep};

use crate::history::{History, Report, STEP};

pub(crate) struct LocalMetrics {
    reader: Reader,
    metrics: Metrics,
    history: Arc<Mutex<History>>,
}

pub(crate) fn unix_time() -> f64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs_f64()
}

impl LocalMetrics {
    pub(crate) fn new(reader: Reader, metrics: Metrics) -> LocalMetrics {
        LocalMetrics {
            reader,
            metrics,
            history: Arc::default(),
        }
    }

    /// Adds a reading to the history at each step. It never returns.
    pub(crate) async fn record(&self) {
        loop {
            sleep(Duration::from_secs_f64(STEP)).await;
            // A failure leaves a gap in the plots, and the page shows its cause.
            let _ = self
                .read(|history, now, extras| history.add(&now, &extras))
                .await;
        }
    }

    /// The history, and a reading of this moment.
    pub(crate) async fn report(&self) -> Result<Report, String> {
        self.read(|history, now, extras| {
            // In the first seconds of a member, this gives the next report a window.
            if history.is_empty() {
                history.add(&now, &extras);
            }
            history.report(now, extras)
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        then: fn(&mut History, Reading, Extras) -> T,
    ) -> Result<T, String> {
        let mut history = self.history.clone().lock_owned().await;
        let (metrics, leases) = (self.metrics.clone(), self.reader.leases());
        let is_downgrading = self.reader.membership().downgrade().is_some();
        let read = move || {
            let (at, text) = (unix_time(), metrics.render_brief());
            let mut now = Reading::from_metrics(&text, at).ok_or("it has no metrics of raft")?;
            (now.leases, now.is_downgrading) = (Some(leases.read().len() as f64), is_downgrading);
            Ok(then(&mut history, now, Extras::from_metrics(&text)))
        };
        // The allocator keeps freed memory for each thread. The pool's threads take turns, and the checks of the disk keep
        // them alive, so each would keep the memory of a reading.
        let on_new_thread = spawn_blocking(|| {
            let thread = thread::Builder::new().name("console".into()).spawn(read);
            let thread = thread.map_err(|error| format!("it cannot start a thread: {error}"))?;
            thread.join().map_err(|_| "its reading has panicked")?
        });
        on_new_thread.await.map_err(|error| error.to_string())?
    }
}

//! Generates the load for a benchmark run, limits the number of messages in flight, and measures the cost.
//!
//! With a window of 1, the receiver responds to each message, and the response triggers the next one. With a larger
//! window, the sender fills it in batches, and continues when half of it is free. At the end of a run no message is in
//! flight.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};
use tokio::{sync::Notify, time::timeout};

use crate::allocator::allocations;

/// Maximum number of messages per call to `send`.
pub(crate) const MAX_BATCH: u64 = 64;
/// A run without progress for this long has failed.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that both ends of a run share.
#[derive(Default)]
pub(crate) struct Load {
    pub sent: AtomicU64,
    received: AtomicU64,
    /// The sender waits until at most this many messages are in flight: half of the window, and none at the end.
    limit: AtomicU64,
    /// Whether the receiver responds to each message.
    pub is_round_trip: AtomicBool,
    /// Whether the run's duration has elapsed.
    is_finished: AtomicBool,
    wake: Notify,
}

impl Load {
    /// Counts messages at the receiver.
    pub(crate) fn record_received(&self, messages: u64) {
        let before = self.received.fetch_add(messages, SeqCst);
        let sent = self.sent.load(SeqCst);
        let limit = self.limit.load(SeqCst);
        if sent > before + limit && sent <= before + messages + limit {
            self.wake.notify_one();
        }
    }

    /// Records a response at the sender. Returns whether to send the next message.
    pub(crate) fn record_response(&self) -> bool {
        let is_finished = self.is_finished.load(SeqCst);
        if is_finished {
            self.wake.notify_one();
        } else {
            self.sent.fetch_add(1, SeqCst);
        }
        !is_finished
    }

    fn in_flight(&self) -> u64 {
        self.sent.load(SeqCst) - self.received.load(SeqCst)
    }
}

/// Transports the messages of a run.
pub(crate) trait BenchTransport: Send + Sync + 'static {
    /// Returns the state shared by the sender and the receiver.
    fn load(&self) -> &Load;
    /// Sets the size of the payloads.
    fn prepare(&self, size: usize);
    /// Sends this many messages.
    fn send(&self, messages: u64) -> impl Future<Output = ()> + Send;
    /// Returns the number of allocations that were made only to create the messages.
    fn harness_allocations(&self, messages: u64, batches: u64) -> u64;
}

/// Runs once and returns the results as JSON.
pub(crate) async fn run<C: BenchTransport>(
    transport: Arc<C>,
    size: usize,
    window: u64,
    duration: Duration,
) -> Result<String, String> {
    transport.prepare(size);
    let load = transport.load();
    for counter in [&load.sent, &load.received] {
        counter.store(0, SeqCst);
    }
    load.limit.store(window / 2, SeqCst);
    load.is_finished.store(false, SeqCst);
    load.is_round_trip.store(window == 1, SeqCst);
    let allocs_before = allocations();
    let cpu_before = cpu_ns();
    let started = Instant::now();
    let workload = async {
        if window == 1 {
            round_trips(&*transport, duration).await
        } else {
            fill_window(&*transport, window, started + duration).await
        }
    };
    let batches = timeout(duration + STALL_TIMEOUT, workload)
        .await
        .map_err(|_| format!("a message was lost: {} in flight", load.in_flight()))?;
    let elapsed = started.elapsed();
    let messages = load.sent.load(SeqCst);
    let harness_allocs = transport.harness_allocations(messages, batches);
    Ok(format!(
        r#"{{"messages":{messages},"ns":{},"cpu_ns":{},"allocs":{}}}"#,
        elapsed.as_nanos(),
        cpu_ns() - cpu_before,
        (allocations() - allocs_before).saturating_sub(harness_allocs),
    ))
}

/// Sends one message at a time and waits for its response. Returns the number of batches.
async fn round_trips<C: BenchTransport>(transport: &C, duration: Duration) -> u64 {
    let load = transport.load();
    load.sent.store(1, SeqCst);
    transport.send(1).await;
    tokio::time::sleep(duration).await;
    load.is_finished.store(true, SeqCst);
    load.wake.notified().await;
    2 * load.sent.load(SeqCst)
}

/// Keeps the window filled. Returns the number of batches.
async fn fill_window<C: BenchTransport>(transport: &C, window: u64, deadline: Instant) -> u64 {
    let load = transport.load();
    let mut batches = 0;
    loop {
        let is_running = Instant::now() < deadline;
        if !is_running {
            load.limit.store(0, SeqCst);
        }
        while load.in_flight() > load.limit.load(SeqCst) {
            load.wake.notified().await;
        }
        if !is_running {
            return batches;
        }
        let mut available = window - load.in_flight();
        while available > 0 {
            let batch = available.min(MAX_BATCH);
            available -= batch;
            batches += 1;
            load.sent.fetch_add(batch, SeqCst);
            transport.send(batch).await;
        }
    }
}

/// User and system time of the process.
fn cpu_ns() -> u64 {
    let cpu_time = clock_gettime(ClockId::ProcessCPUTime);
    // The CPU time of a process starts at zero.
    cpu_time.tv_sec as u64 * 1_000_000_000 + cpu_time.tv_nsec as u64
}

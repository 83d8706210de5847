//! The load of a run: the number of messages in flight, and the measured cost.
//!
//! With a window of 1, the receiver answers each message, and the answer triggers the next one. With a larger window,
//! the sender fills it in batches, and continues when half of it is free. At the end of a run no message is in flight.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};
use tokio::{sync::Notify, time::timeout};

use crate::counting::allocations;

/// Most messages per call of `send`.
pub(crate) const BATCH_MAX: u64 = 64;
/// A run without progress for this long has failed.
const STUCK: Duration = Duration::from_secs(10);

/// The state that both ends of a run share.
#[derive(Default)]
pub(crate) struct Load {
    pub sent: AtomicU64,
    done: AtomicU64,
    /// The sender waits until at most this many messages are in flight: half of the window, and none at the end.
    limit: AtomicU64,
    /// Whether the receiver answers.
    pub is_round_trip: AtomicBool,
    /// Whether the time of the run is over.
    over: AtomicBool,
    wake: Notify,
}

impl Load {
    /// Counts messages at the receiver.
    pub(crate) fn arrived(&self, messages: u64) {
        let before = self.done.fetch_add(messages, SeqCst);
        let sent = self.sent.load(SeqCst);
        let limit = self.limit.load(SeqCst);
        if sent > before + limit && sent <= before + messages + limit {
            self.wake.notify_one();
        }
    }

    /// Counts an answer at the sender. Returns whether to send the next message.
    pub(crate) fn answered(&self) -> bool {
        let over = self.over.load(SeqCst);
        if over {
            self.wake.notify_one();
        } else {
            self.sent.fetch_add(1, SeqCst);
        }
        !over
    }

    fn in_flight(&self) -> u64 {
        self.sent.load(SeqCst) - self.done.load(SeqCst)
    }
}

/// Transports the messages of a run.
pub(crate) trait Carrier: Send + Sync + 'static {
    /// The state of its runs.
    fn load(&self) -> &Load;
    /// Sets the size of the payloads.
    fn prepare(&self, size: usize);
    /// Sends this many messages.
    fn send(&self, messages: u64) -> impl Future<Output = ()> + Send;
    /// Allocations that only create the messages to send.
    fn own_allocations(&self, messages: u64, batches: u64) -> u64;
}

/// Runs once and returns the results as JSON.
pub(crate) async fn run<C: Carrier>(
    carrier: Arc<C>,
    size: usize,
    window: u64,
    length: Duration,
) -> Result<String, String> {
    carrier.prepare(size);
    let load = carrier.load();
    for counter in [&load.sent, &load.done] {
        counter.store(0, SeqCst);
    }
    load.limit.store(window / 2, SeqCst);
    load.over.store(false, SeqCst);
    load.is_round_trip.store(window == 1, SeqCst);
    let allocs = allocations();
    let cpu = cpu_ns();
    let begun = Instant::now();
    let running = async {
        if window == 1 {
            round_trips(&*carrier, length).await
        } else {
            fill(&*carrier, window, begun + length).await
        }
    };
    let batches = timeout(length + STUCK, running)
        .await
        .map_err(|_| format!("a message was lost: {} in flight", load.in_flight()))?;
    let elapsed = begun.elapsed();
    let messages = load.sent.load(SeqCst);
    let own = carrier.own_allocations(messages, batches);
    Ok(format!(
        r#"{{"messages":{messages},"ns":{},"cpu_ns":{},"allocs":{}}}"#,
        elapsed.as_nanos(),
        cpu_ns() - cpu,
        (allocations() - allocs).saturating_sub(own),
    ))
}

/// Sends one message at a time and waits for its answer. Returns the number of batches.
async fn round_trips<C: Carrier>(carrier: &C, length: Duration) -> u64 {
    let load = carrier.load();
    load.sent.store(1, SeqCst);
    carrier.send(1).await;
    tokio::time::sleep(length).await;
    load.over.store(true, SeqCst);
    load.wake.notified().await;
    2 * load.sent.load(SeqCst)
}

/// Keeps the window filled. Returns the number of batches.
async fn fill<C: Carrier>(carrier: &C, window: u64, deadline: Instant) -> u64 {
    let load = carrier.load();
    let mut batches = 0;
    loop {
        let more = Instant::now() < deadline;
        if !more {
            load.limit.store(0, SeqCst);
        }
        while load.in_flight() > load.limit.load(SeqCst) {
            load.wake.notified().await;
        }
        if !more {
            return batches;
        }
        let mut room = window - load.in_flight();
        while room > 0 {
            let batch = room.min(BATCH_MAX);
            room -= batch;
            batches += 1;
            load.sent.fetch_add(batch, SeqCst);
            carrier.send(batch).await;
        }
    }
}

/// User and system time of the process.
fn cpu_ns() -> u64 {
    let spent = clock_gettime(ClockId::ProcessCPUTime);
    // The CPU time of a process starts at zero.
    spent.tv_sec as u64 * 1_000_000_000 + spent.tv_nsec as u64
}

//! Lets a thread of the runtime write a lone entry to the log.
//!
//! To wake the log thread and to be woken by it can take half as long as the write. But a thread that writes serves no
//! socket, and the disk may stall. So another thread of the runtime stands by: it is blocked here, and works for the
//! runtime only while a write stalls.
//!
//! Invariants: a write that takes longer than twice [`STALL`] leaves the runtime a thread. No task waits for the thread
//! that stands by.

use std::{
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};
use tokio::{
    runtime::{Handle, Id},
    sync::Notify,
    task::{JoinHandle, block_in_place},
};

use crate::yielding::Pauses;

/// How often the thread that stands by looks at the write in progress.
const STALL: Duration = Duration::from_millis(5);
/// Longest average duration of a write. With a slower disk, the time to wake the log thread hardly matters.
const MEAN_MAX: Duration = Duration::from_micros(300);

/// A write counts as no longer than this, because one stall says little about the next write.
const COUNTED_MAX: Duration = Duration::from_millis(1);

/// The runtime of [`lend_thread`].
static LENDER: Mutex<Option<Id>> = Mutex::new(None);

/// Lets the next node that starts on this runtime block one of its threads. That makes single small writes faster.
///
/// While one thread writes to the log, the other one stands by, and serves the runtime only if the disk stalls. So the
/// runtime should have one thread more than it needs. Without this call, the node writes only on a thread of its own.
pub fn lend_thread(runtime: &Handle) {
    *LENDER.lock() = Some(runtime.id());
}

/// The lone writes of a node, and the thread that stands by.
pub(crate) struct LoneWrites {
    state: Mutex<State>,
    /// Wakes the thread that stands by.
    begun: Condvar,
    requested: Notify,
    /// A write that stalled has ended, or the node.
    ended: Notify,
}

struct State {
    /// Whether a thread stands by.
    is_guarded: bool,
    /// Whether that thread sleeps until the next write.
    is_asleep: bool,
    is_writing: bool,
    is_closed: bool,
    /// Writes so far.
    number: u64,
    pauses: Pauses,
}

impl LoneWrites {
    pub(crate) fn new() -> Self {
        let state = State {
            is_guarded: false,
            is_asleep: false,
            is_writing: false,
            is_closed: false,
            number: 0,
            pauses: Pauses::new(MEAN_MAX),
        };
        LoneWrites {
            state: Mutex::new(state),
            begun: Condvar::new(),
            requested: Notify::new(),
            ended: Notify::new(),
        }
    }

    /// Whether a lone write is possible now, and faster than one of the log thread.
    pub(crate) fn pays_off(&self) -> bool {
        let state = self.state.lock();
        state.is_guarded && !state.is_writing && state.pauses.allows(Instant::now())
    }

    /// Asks for a lone write.
    pub(crate) fn request(&self) {
        self.requested.notify_one();
    }

    /// Waits for a request. Returns false after the end.
    pub(crate) async fn requested(&self) -> bool {
        self.requested.notified().await;
        !self.state.lock().is_closed
    }

    /// Calls `write`, if a thread stands by.
    pub(crate) fn run<T>(&self, write: impl FnOnce() -> T) -> Option<T> {
        let mut state = self.state.lock();
        if !state.is_guarded {
            return None;
        }
        state.is_writing = true;
        state.number += 1;
        let sleeps = mem::take(&mut state.is_asleep);
        drop(state);
        if sleeps {
            self.begun.notify_one();
        }
        let began = Instant::now();
        let written = write();
        let mut state = self.state.lock();
        state.is_writing = false;
        let ended = Instant::now().min(began + COUNTED_MAX);
        state.pauses.took(began, ended);
        if !state.is_guarded {
            self.ended.notify_one();
        }
        Some(written)
    }

    /// Ends the waits of all threads and tasks.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.begun.notify_one();
        self.requested.notify_one();
        self.ended.notify_one();
    }

    /// Blocks the thread until a write stalls. Returns false after the end.
    fn watch(&self) -> bool {
        let mut state = self.state.lock();
        state.is_guarded = true;
        let mut seen = None;
        while !state.is_closed {
            if seen != Some(state.number) {
                seen = Some(state.number);
                self.begun.wait_for(&mut state, STALL);
            } else if state.is_writing {
                break;
            } else {
                state.is_asleep = true;
                // Every write wakes the thread; the timeout is only a safety net.
                self.begun.wait_for(&mut state, Duration::from_secs(60));
                state.is_asleep = false;
            }
        }
        state.is_guarded = false;
        !state.is_closed
    }
}

/// Makes a thread of the runtime stand by, if the runtime lends one.
pub(crate) fn stand_by(runtime: &Handle, writes: Arc<LoneWrites>) -> Option<JoinHandle<()>> {
    let is_lent = LENDER.lock().take_if(|id| *id == runtime.id()).is_some();
    // A single thread must serve the runtime.
    if !is_lent || runtime.metrics().num_workers() < 2 {
        return None;
    }
    let runtime = runtime.clone();
    Some(runtime.clone().spawn(async move {
        loop {
            // Tasks that have just yielded wait at the thread that polled them, and a thread that sleeps need not watch the
            // sockets. So this thread hands its tasks over before it blocks, and wakes another one with a task.
            block_in_place(|| drop(runtime.spawn(async {})));
            if !writes.watch() {
                break;
            }
            // Another thread may have taken this one's place in the runtime, and sleep without watching the sockets.
            drop(runtime.spawn(async {}));
            writes.ended.notified().await;
        }
    }))
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc::channel, thread};

    use tokio::{runtime::Builder, task::yield_now, time::sleep};

    use super::*;

    #[test]
    fn a_stalled_write_leaves_the_runtime_a_thread() {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).build().expect("a runtime");
        let writes = Arc::new(LoneWrites::new());
        assert_eq!(writes.run(|| ()), None, "no thread stands by");
        assert!(stand_by(runtime.handle(), writes.clone()).is_none());
        lend_thread(runtime.handle());
        let spare = stand_by(runtime.handle(), writes.clone()).expect("a thread");
        let is_guarded = || writes.state.lock().is_guarded;

        for stalled in 1..=2 {
            while !is_guarded() {
                thread::yield_now();
            }
            let (begin, begun) = channel();
            let (end, ended) = channel();
            let ours = writes.clone();
            let write = runtime.spawn(async move {
                ours.run(|| {
                    begin.send(()).expect("the test waits");
                    ended.recv().expect("the other task sends")
                })
            });
            begun.recv().expect("a write");
            // The write ends only if the runtime runs another task.
            runtime.spawn(async move { end.send(stalled) });
            let written = runtime.block_on(write).expect("no panic");
            assert_eq!(written, Some(stalled));
        }
        writes.close();
        runtime.block_on(spare).expect("no panic");
        assert!(!is_guarded());
    }

    /// Tasks that have just yielded wait at the thread that polled them.
    #[test]
    fn no_task_stays_with_the_thread_that_stands_by() {
        const ROUNDS: usize = 200;
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).enable_time().build();
        let runtime = runtime.expect("a runtime");
        for round in 0..ROUNDS {
            let writes = Arc::new(LoneWrites::new());
            let yielding = (0..50).map(|_| {
                runtime.spawn(async {
                    for _ in 0..20 {
                        yield_now().await;
                    }
                })
            });
            let yielding: Vec<_> = yielding.collect();
            lend_thread(runtime.handle());
            let spare = stand_by(runtime.handle(), writes.clone()).expect("a thread");
            let (end, ended) = channel();
            runtime.spawn(async move {
                for task in yielding {
                    task.await.expect("no panic");
                }
                // The thread that watches the timers also watches the sockets.
                sleep(Duration::from_millis(1)).await;
                end.send(())
            });
            let ended = ended.recv_timeout(Duration::from_secs(10));
            assert_eq!(ended, Ok(()), "in round {round}");
            writes.close();
            runtime.block_on(spare).expect("no panic");
        }
    }
}

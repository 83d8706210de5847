//! Runs the loops of a node: the raft loop as a tokio task, the others as threads.
//!
//! The raft loop is a task so that it can share a thread with the peer sockets, because passing messages between
//! threads costs more than raft's own work. It never touches the disk or the state machine.
//!
//! Invariants: an error or panic in any loop stops all of them, and only the first cause is reported. When the raft
//! loop exits, the threads finish the tasks that it has already queued.

use std::{
    any::Any,
    future::{Future, poll_fn},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::Arc,
    task::Poll,
    thread::{Builder, JoinHandle},
};

use tokio::{
    runtime::Handle,
    task::{self, yield_now},
    time::{Instant, sleep_until},
};

use crate::{
    FatalError, StateMachine, Transport, inbox::InboxPoll, raft_loop::RaftLoop,
    shared::ShutdownGuard, start::Loops, yielding::YieldPolicy,
};

/// Minimum number of unapplied entries plus pending reads at which the raft loop yields the CPU before an iteration.
/// Below this number, clients are mostly waiting for requests that are already in flight, so yielding would not make
/// the batch larger.
const MIN_IN_PROGRESS: usize = 32;
/// Minimum number of unwritten entries at which the WAL loop yields before a write.
const MIN_UNWRITTEN: usize = 8;

/// Handles to a node's task and threads, which are joined at shutdown.
pub(crate) struct LoopHandles {
    pub task: task::JoinHandle<()>,
    pub threads: Vec<JoinHandle<()>>,
}

/// Starts the threads, and the raft loop on `runtime`.
pub(crate) fn spawn<S: StateMachine, T: Transport<S::Image>>(
    runtime: &Handle,
    loops: Loops<S, T>,
) -> io::Result<LoopHandles> {
    let Loops {
        raft,
        mut wal,
        mut apply,
        mut files,
        shutdown,
    } = loops;
    // If a thread fails to spawn, the raft loop is dropped, which stops the others.
    let threads = vec![
        spawn_guarded("raft-wal", &shutdown, move || {
            let mut policy = YieldPolicy::new(MIN_UNWRITTEN);
            let mut check_at = std::time::Instant::now();
            while wal.wait(&mut check_at)? {
                policy.yield_if_useful(wal.unwritten());
                wal.run_once()?;
            }
            Ok(wal.stop()?)
        })?,
        spawn_guarded("raft-apply", &shutdown, move || {
            while apply.mailbox.wait() {
                apply.run_once()?;
            }
            Ok(())
        })?,
        spawn_guarded("raft-snap", &shutdown, move || {
            while files.mailbox.wait() {
                files.run_once();
            }
            Ok(())
        })?,
    ];
    let task = runtime.spawn(run(raft));
    Ok(LoopHandles { task, threads })
}

/// Spawns a thread whose exit shuts the node down. Everything that `body` owns is dropped before the node counts as
/// stopped.
fn spawn_guarded<R: Send + 'static>(
    name: &'static str,
    shutdown: &Arc<ShutdownGuard<R>>,
    body: impl FnOnce() -> Result<(), FatalError> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let shutdown = shutdown.clone();
    Builder::new().name(name.into()).spawn(move || {
        let shared = shutdown.shared();
        match catch_unwind(AssertUnwindSafe(body)) {
            Ok(Ok(())) => shared.close(),
            Ok(Err(error)) => shared.fail(error),
            Err(panic) => shared.fail(panic_error(format!("{name} thread"), &*panic)),
        }
    })
}

fn panic_error(thread: String, panic: &(dyn Any + Send)) -> FatalError {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    let message = owned.or(literal).unwrap_or("without a message").into();
    FatalError::Panic {
        place: thread,
        message,
    }
}

/// Runs the raft loop until the inbox is closed.
async fn run<R>(mut raft: RaftLoop<R>) {
    let epoch = Instant::now();
    let shared = raft.shared().clone();
    let mut policy = YieldPolicy::new(MIN_IN_PROGRESS);
    let mut wakeup = raft.next_wakeup();
    let mut timer = pin!(sleep_until(epoch + wakeup.deadline));
    loop {
        let readiness = poll_fn(|cx| match shared.inbox.poll_ready(cx, wakeup.awaits_disk) {
            InboxPoll::Pending => timer.as_mut().poll(cx).map(|()| InboxPoll::Pending),
            readiness => Poll::Ready(readiness),
        });
        if matches!(readiness.await, InboxPoll::Closed) {
            break;
        }
        if !shared.is_lightly_loaded() {
            // Let runnable tasks enqueue their messages first, so that one iteration handles them all.
            yield_now().await;
        }
        if policy.yield_if_useful(shared.unapplied() + shared.reads.reserved()) {
            // Other threads may have written to the sockets during the yield, so let the socket tasks run.
            yield_now().await;
        }
        match catch_unwind(AssertUnwindSafe(|| raft.run_once(epoch.elapsed()))) {
            Ok(next_wakeup) => wakeup = next_wakeup,
            Err(panic) => {
                shared.fail(panic_error("raft task".into(), &*panic));
                return;
            }
        }
        // Never postpone a pending timer. Moving a deadline earlier costs a system call, and a leader sets an early
        // deadline on every commit. The timer may therefore fire too early, which only costs one extra iteration.
        let deadline = epoch + wakeup.deadline;
        if deadline < timer.deadline() || timer.is_elapsed() {
            timer.as_mut().reset(deadline);
        }
    }
    raft.stop();
}

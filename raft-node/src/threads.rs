//! Runs the loops of a node: the raft loop as a tokio task, the others as threads.
//!
//! The raft loop is a task so that it can share a thread with the sockets to the other members: passing messages between
//! threads costs more than raft's own work. It never touches the disk or the state machine.
//!
//! Invariants: an error or panic in one loop ends all of them, with one reason. When the raft loop ends, the threads
//! finish the work they have from it.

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
    FatalError, StateMachine, Transport, inbox::Arrived, raft_loop::RaftLoop, shared::Shutdown,
    start::Loops, yielding::YieldPolicy,
};

/// The raft loop yields first if unapplied entries and open reads add up to at least this number. With fewer, the clients
/// wait for each other's requests, and a yield adds nothing.
const IN_PROGRESS_MIN: usize = 32;
/// The WAL loop yields first if at least this many entries wait to be written.
const UNWRITTEN_MIN: usize = 8;

/// Does nothing: the node writes only on a thread of its own.
#[deprecated(note = "it has no effect; remove the call, and the extra thread of the runtime")]
pub fn lend_thread(_runtime: &Handle) {}

/// The task and the threads of a node, to be joined at a stop.
pub(crate) struct Running {
    pub task: task::JoinHandle<()>,
    pub threads: Vec<JoinHandle<()>>,
}

/// Starts the threads, and the raft loop on `runtime`.
pub(crate) fn spawn<S: StateMachine, T: Transport<S::Image>>(
    runtime: &Handle,
    loops: Loops<S, T>,
) -> io::Result<Running> {
    let Loops {
        raft,
        mut wal,
        mut apply,
        mut files,
        shutdown,
    } = loops;
    // If one of them does not start, the raft loop is dropped, which ends the others.
    let threads = vec![
        guarded("raft-wal", &shutdown, move || {
            let mut policy = YieldPolicy::new(UNWRITTEN_MIN);
            let mut check_at = std::time::Instant::now();
            while wal.wait(&mut check_at)? {
                policy.yield_if_useful(wal.unwritten());
                wal.run_once()?;
            }
            Ok(wal.stop()?)
        })?,
        guarded("raft-apply", &shutdown, move || {
            while apply.mailbox.wait() {
                apply.run_once()?;
            }
            Ok(())
        })?,
        guarded("raft-snap", &shutdown, move || {
            while files.mailbox.wait() {
                files.run_once();
            }
            Ok(())
        })?,
    ];
    let task = runtime.spawn(run(raft));
    Ok(Running { task, threads })
}

/// Starts a thread that ends the node when it ends. `body` drops everything it owns before the node counts as ended.
fn guarded<R: Send + 'static>(
    name: &'static str,
    shutdown: &Arc<Shutdown<R>>,
    body: impl FnOnce() -> Result<(), FatalError> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let shutdown = shutdown.clone();
    Builder::new().name(name.into()).spawn(move || {
        let shared = shutdown.shared();
        match catch_unwind(AssertUnwindSafe(body)) {
            Ok(Ok(())) => shared.close(),
            Ok(Err(error)) => shared.fail(error),
            Err(panic) => shared.fail(panicked(format!("{name} thread"), &*panic)),
        }
    })
}

fn panicked(place: String, panic: &(dyn Any + Send)) -> FatalError {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    let fixed = panic.downcast_ref::<&str>().copied();
    let message = owned.or(fixed).unwrap_or("without a message").into();
    FatalError::Panic { place, message }
}

/// Runs the raft loop until the inbox is closed.
async fn run<R>(mut raft: RaftLoop<R>) {
    let epoch = Instant::now();
    let shared = raft.shared().clone();
    let mut policy = YieldPolicy::new(IN_PROGRESS_MIN);
    let mut next = raft.next();
    let mut timer = pin!(sleep_until(epoch + next.at));
    loop {
        let arrived = poll_fn(
            |cx| match shared.inbox.wake_when_arrived(cx, next.awaits_disk) {
                Arrived::Nothing => timer.as_mut().poll(cx).map(|()| Arrived::Nothing),
                arrived => Poll::Ready(arrived),
            },
        );
        if matches!(arrived.await, Arrived::Closed) {
            break;
        }
        if !shared.is_calm() {
            // Tasks that are ready to add messages run first, so that one iteration handles them all.
            yield_now().await;
        }
        if policy.yield_if_useful(shared.unapplied() + shared.reads.taken()) {
            // Other threads have written to the sockets in the meantime.
            yield_now().await;
        }
        match catch_unwind(AssertUnwindSafe(|| raft.run_once(epoch.elapsed()))) {
            Ok(after) => next = after,
            Err(panic) => {
                shared.fail(panicked("raft task".into(), &*panic));
                return;
            }
        }
        // An earlier deadline costs a system call, and each commit of a leader sets one. So the timer is not set back in
        // between: it may expire too early, which costs one iteration.
        let due = epoch + next.at;
        if due < timer.deadline() || timer.is_elapsed() {
            timer.as_mut().reset(due);
        }
    }
    raft.stop();
}

//! Simulated processes: groups of threads that share a clock and are killed together.
//!
//! Invariant: no thread takes a lock that a thread of another process can hold while it is descheduled, because a
//! killed thread holds its locks forever. Tokio's locks are of that kind, so tasks of different processes exchange data
//! only through `channel.rs`, and are woken by [`Process::wake`].

use std::{sync::Arc, task::Waker, thread, time::Duration};

use libc::pid_t;

use super::{
    PROCESS, SIMULATED, libc_function, memory, with_scheduler, with_simulation, yield_to_scheduler,
};
use crate::{
    disk::Drive,
    scheduler::{Clock, Event, ProcessId},
};

/// A simulated process. The simulation starts with one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(ProcessId);

impl Process {
    /// Starts a process whose first thread runs `main`. All its files are on `drive`.
    pub fn start(clock: Clock, drive: Arc<Drive>, main: impl FnOnce() + Send + 'static) -> Process {
        let process = with_simulation(|simulation| {
            let process = simulation.scheduler.create_process(clock);
            simulation.next_thread_process = Some(process);
            simulation.drives.insert(process, drive);
            process
        });
        thread::spawn(|| {
            thread::spawn(wake_tasks);
            main();
        });
        Process(process.expect("only simulated threads start processes"))
    }

    /// The process of this thread.
    pub fn current() -> Process {
        Process(PROCESS.get())
    }

    pub fn id(self) -> u64 {
        self.0 as u64
    }

    /// The number of bytes that its threads have allocated and that have not been freed yet.
    pub fn allocated_bytes(self) -> usize {
        memory::allocated_bytes(self.0)
    }

    /// Kills another process immediately. Its threads never run again, not even their destructors.
    pub fn kill(self) {
        with_simulation(|simulation| {
            simulation.scheduler.kill(self.0);
            simulation.drives.remove(&self.0);
        });
    }

    /// Pauses or resumes another process.
    pub fn set_paused(self, is_paused: bool) {
        with_scheduler(|scheduler| scheduler.set_paused(self.0, is_paused));
    }

    /// Sets the process's wall-clock epoch, which is its time at the start of the simulation.
    pub fn set_wall_clock(self, start: Duration) {
        with_scheduler(|scheduler| scheduler.set_wall_clock(self.0, start));
    }

    /// Wakes a task of this process at a simulated time, or soon if that time has passed. One of the process's own
    /// threads performs the wakeup.
    pub fn wake(self, waker: Waker, deadline: Duration) {
        with_simulation(|simulation| {
            simulation
                .wakers
                .entry(self.0)
                .or_default()
                .push((deadline, waker));
            simulation
                .scheduler
                .wake_no_later_than(Event::News(self.0), deadline);
        });
    }
}

/// Returns the id of this process. Names of temporary files contain it.
#[unsafe(no_mangle)]
extern "C" fn getpid() -> pid_t {
    if SIMULATED.get() {
        PROCESS.get() as pid_t + 1
    } else {
        // SAFETY: this is the type of that function.
        unsafe { libc_function::<extern "C" fn() -> pid_t>(c"getpid")() }
    }
}

/// Adds data that a process sends or writes to the checksum of the run.
pub fn record_output(data: &[u8]) {
    with_scheduler(|scheduler| scheduler.record_output(data));
}

/// Simulated time since the start, independent of any process's clock.
pub fn now() -> Duration {
    with_scheduler(|scheduler| scheduler.read_clock()).unwrap_or_default()
}

/// Wakes this process's tasks on behalf of other processes.
pub fn wake_tasks() {
    let Process(process) = Process::current();
    loop {
        let due_and_next = with_simulation(|simulation| {
            let now = simulation.scheduler.read_clock();
            let wakers = simulation.wakers.entry(process).or_default();
            let due = wakers.iter().position(|(deadline, _)| *deadline <= now);
            let due = due.map(|index| wakers.remove(index).1);
            (due, wakers.iter().map(|(deadline, _)| *deadline).min())
        });
        match due_and_next.unwrap_or_default() {
            (Some(waker), _) => waker.wake(),
            (None, next_deadline) => {
                yield_to_scheduler(|scheduler| {
                    scheduler.sleep(Some(Event::News(process)), next_deadline)
                });
            }
        }
    }
}

//! Simulated processes: threads that have a clock in common and are killed together.
//!
//! Invariant: no thread takes a lock that a thread of another process can hold while that one waits for its turn, because
//! a killed thread holds its locks forever. Locks of tokio are such ones, so tasks of different processes exchange data
//! only through `channel.rs`, and [`Process::wake`] wakes them.

use std::{sync::Arc, task::Waker, thread, time::Duration};

use libc::pid_t;

use super::{PROCESS, SIMULATED, ask, end_turn, memory, next_function, within};
use crate::{
    disk::Drive,
    scheduler::{Clock, Event, ProcessId},
};

/// A simulated process. The simulation begins with one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(ProcessId);

impl Process {
    /// Starts a process whose first thread runs `main`. All its files are on `drive`.
    pub fn start(clock: Clock, drive: Arc<Drive>, main: impl FnOnce() + Send + 'static) -> Process {
        let process = within(|simulation| {
            let process = simulation.scheduler.create_process(clock);
            simulation.starting = Some(process);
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

    /// Bytes that its threads have allocated, and that are not freed yet.
    pub fn memory(self) -> usize {
        memory::of(self.0)
    }

    /// Ends another process at once. Its threads never run again, not even their destructors.
    pub fn kill(self) {
        within(|simulation| {
            simulation.scheduler.kill(self.0);
            simulation.drives.remove(&self.0);
        });
    }

    /// Lets another process rest, or go on.
    pub fn pause(self, is_paused: bool) {
        ask(|scheduler| scheduler.pause(self.0, is_paused));
    }

    /// Changes the wall clock of a process: what it would have shown at the start of the simulation.
    pub fn set_wall_clock(self, start: Duration) {
        ask(|scheduler| scheduler.set_wall_clock(self.0, start));
    }

    /// Wakes a task of this process at a simulated time, or soon if that has passed. A thread of its own does it.
    pub fn wake(self, waker: Waker, at: Duration) {
        within(|simulation| {
            simulation
                .wakers
                .entry(self.0)
                .or_default()
                .push((at, waker));
            simulation.scheduler.wake_by(Event::News(self.0), at);
        });
    }
}

/// Returns the id of this process. Names of temporary files contain it.
#[unsafe(no_mangle)]
extern "C" fn getpid() -> pid_t {
    match SIMULATED.get() {
        true => PROCESS.get() as pid_t + 1,
        // SAFETY: this is the type of that function.
        false => unsafe { next_function::<extern "C" fn() -> pid_t>(c"getpid")() },
    }
}

/// Adds data that a process sends or writes to the checksum of the run.
pub fn output(data: &[u8]) {
    ask(|scheduler| scheduler.output(data));
}

/// Simulated time since the start, by no clock of any process.
pub fn now() -> Duration {
    ask(|scheduler| scheduler.clock()).unwrap_or_default()
}

/// Wakes the tasks of this process that others want to wake.
pub fn wake_tasks() {
    let Process(process) = Process::current();
    loop {
        let found = within(|simulation| {
            let now = simulation.scheduler.clock();
            let wakers = simulation.wakers.entry(process).or_default();
            let due = wakers.iter().position(|(at, _)| *at <= now);
            let due = due.map(|place| wakers.remove(place).1);
            (due, wakers.iter().map(|(at, _)| *at).min())
        });
        match found.unwrap_or_default() {
            (Some(waker), _) => waker.wake(),
            (None, next) => {
                end_turn(|scheduler| scheduler.sleep(Some(Event::News(process)), next));
            }
        }
    }
}

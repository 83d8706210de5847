//! Decides which thread runs and what time it is.
//!
//! This module only holds data; `system.rs` stops and starts the real threads. One thread runs at a time. Computation
//! takes no simulated time: a thread's time slice has a random length, and when all threads sleep, time advances to the
//! next deadline.
//!
//! Each thread belongs to a process, such as a member or the process that runs the clients. A process has its own
//! clock, and can be paused or killed at any time, but only between two time slices.
//!
//! Invariant: the seed and the threads' calls determine everything.

use std::{
    collections::BTreeSet,
    fmt,
    hash::{Hash, Hasher},
    mem,
    ops::Range,
    time::Duration,
};

use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use rustc_hash::FxHasher;
use serde::{Deserialize, Serialize};

/// Length of a time slice, in nanoseconds.
const TIME_SLICE_NANOS: Range<u64> = 1_000..30_000;
/// The time that reading the clock takes. Some callers spin until the clock advances.
const CLOCK_READ_COST: Duration = Duration::from_nanos(20);
/// One in this many wakeups also preempts the waking thread.
const PREEMPT_ONE_IN: u32 = 8;
/// One in this many preempted threads has to wait for a CPU, as on a busy machine.
const CPU_WAIT_ONE_IN: u32 = 64;
/// Maximum duration of that wait.
const MAX_CPU_WAIT: Duration = Duration::from_millis(20);

/// A simulated thread. The first one has number 0.
pub type ThreadId = usize;
/// A simulated process. The first one has number 0.
pub type ProcessId = usize;

/// What a thread can wait for, besides a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// A wakeup of the futex at this address.
    Futex(usize),
    /// The exit of a thread.
    End(ThreadId),
    /// A notification for a process from another process.
    News(ProcessId),
}

/// A process's view of time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Clock {
    /// Its speed, relative to simulated time.
    pub rate: f64,
    /// What the wall clock showed at the start of the simulation.
    pub wall_epoch: Duration,
}

impl Default for Clock {
    /// An exact clock, set to a day in 2027.
    fn default() -> Self {
        Clock {
            rate: 1.0,
            wall_epoch: Duration::from_secs(1_800_000_000),
        }
    }
}

#[derive(Debug, Default)]
struct Process {
    clock: Clock,
    is_paused: bool,
}

#[derive(Debug)]
struct Thread {
    process: ProcessId,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Running or runnable.
    Ready {
        deadline_passed: bool,
    },
    Sleeping {
        event: Option<Event>,
        deadline: Option<Duration>,
    },
    Exited,
}

impl Hash for Event {
    /// Omits the address, which differs between machines.
    fn hash<H: Hasher>(&self, state: &mut H) {
        mem::discriminant(self).hash(state);
    }
}

/// A request from a thread, or a decision of the scheduler.
#[derive(Debug, Hash)]
enum Step {
    Create(ThreadId),
    Clock,
    Fill {
        bytes: usize,
    },
    Sleep {
        event: Option<Event>,
        deadline: Option<Duration>,
    },
    Wake {
        event: Event,
        woken: usize,
    },
    End,
    Turn(ThreadId),
    Kill(ProcessId),
    Pause(ProcessId, bool),
    /// The checksum of data that a thread has sent or written.
    Output(u32),
}

/// A summary of the run so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Simulated time since the start.
    pub time: Duration,
    /// Number of context switches.
    pub switches: u64,
    /// Equal checksums mean equal runs: the same threads made the same calls at the same times, with the same data.
    pub checksum: u64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary {
            time,
            switches,
            checksum,
        } = self;
        write!(
            f,
            "{time:.0?} simulated, {switches} changes of threads, checksum {checksum:016x}"
        )
    }
}

/// The simulated threads and their clock.
pub struct Scheduler {
    rng: SmallRng,
    /// Simulated time since the start.
    now: Duration,
    running: ThreadId,
    threads: Vec<Thread>,
    /// The threads that can run: they are ready, and their process is not paused.
    ready: Vec<ThreadId>,
    /// Sleeping threads, by what they wait for.
    events: BTreeSet<(Event, ThreadId)>,
    deadlines: BTreeSet<(Duration, ThreadId)>,
    processes: Vec<Process>,
    switches: u64,
    step_hasher: FxHasher,
    /// Whether to print each step.
    print_steps: bool,
}

impl Scheduler {
    /// Creates a simulation in which the first thread is running. It can print each step.
    pub fn new(seed: u64, print_steps: bool) -> Scheduler {
        let mut scheduler = Scheduler {
            rng: SmallRng::seed_from_u64(seed),
            now: Duration::ZERO,
            running: 0,
            threads: Vec::new(),
            ready: Vec::new(),
            events: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            processes: vec![Process::default()],
            switches: 0,
            step_hasher: FxHasher::default(),
            print_steps,
        };
        scheduler.create_thread(0);
        scheduler
    }

    /// Adds a process without threads.
    pub fn create_process(&mut self, clock: Clock) -> ProcessId {
        let is_paused = false;
        self.processes.push(Process { clock, is_paused });
        self.processes.len() - 1
    }

    /// Adds a runnable thread.
    pub fn create_thread(&mut self, process: ProcessId) -> ThreadId {
        let id = self.threads.len();
        let state = State::Exited;
        self.threads.push(Thread { process, state });
        self.set_state(id, State::WOKEN);
        self.record(Step::Create(id));
        id
    }

    /// The process of the running thread.
    pub fn current_process(&self) -> ProcessId {
        self.threads[self.running].process
    }

    /// The clock of the running thread's process.
    pub fn current_process_clock(&self) -> Clock {
        self.processes[self.current_process()].clock
    }

    /// Sets what the wall clock of a process showed at the start.
    pub fn set_wall_clock(&mut self, process: ProcessId, wall_epoch: Duration) {
        self.processes[process].clock.wall_epoch = wall_epoch;
    }

    /// Terminates all threads of another process.
    pub fn kill(&mut self, process: ProcessId) {
        assert_ne!(
            process,
            self.current_process(),
            "a process cannot kill itself"
        );
        self.update_process_threads(process, |_| State::Exited);
        self.record(Step::Kill(process));
    }

    /// Pauses or resumes the threads of another process.
    pub fn set_paused(&mut self, process: ProcessId, is_paused: bool) {
        assert_ne!(
            process,
            self.current_process(),
            "a process cannot pause itself"
        );
        self.processes[process].is_paused = is_paused;
        self.update_process_threads(process, |state| state);
        self.record(Step::Pause(process, is_paused));
    }

    /// The thread that is currently running.
    pub fn running_thread(&self) -> ThreadId {
        self.running
    }

    /// Reads the simulated time.
    pub fn read_clock(&mut self) -> Duration {
        self.now += CLOCK_READ_COST;
        self.record(Step::Clock);
        self.now
    }

    /// Fills a buffer with random bytes derived from the seed.
    pub fn fill_random(&mut self, buffer: &mut [u8]) {
        self.rng.fill_bytes(buffer);
        let bytes = buffer.len();
        self.record(Step::Fill { bytes });
    }

    /// Adds data to the checksum of the run.
    pub fn record_output(&mut self, data: &[u8]) {
        self.record(Step::Output(crc32c::crc32c(data)));
    }

    /// Puts the running thread to sleep until an event or a deadline. [`Scheduler::schedule_next`] must be called next.
    pub fn sleep(&mut self, event: Option<Event>, deadline: Option<Duration>) {
        self.set_state(self.running, State::Sleeping { event, deadline });
        self.record(Step::Sleep { event, deadline });
    }

    /// Whether the running thread's last sleep timed out.
    pub fn deadline_passed(&self) -> bool {
        self.threads[self.running].state == State::TIMED_OUT
    }

    /// Wakes up to `count` threads that are waiting for this event. Returns the number of woken threads.
    pub fn wake(&mut self, event: Event, count: usize) -> usize {
        let waiter_count = self.waiters_for(event).count();
        let woken = waiter_count.min(count);
        for remaining in (waiter_count - woken + 1..=waiter_count).rev() {
            let index = self.rng.random_range(0..remaining);
            let thread = self.waiters_for(event).nth(index);
            self.set_state(thread.expect("so many threads wait"), State::WOKEN);
        }
        self.record(Step::Wake { event, woken });
        woken
    }

    /// Ensures that the thread that is waiting for this event wakes no later than `time`.
    pub fn wake_no_later_than(&mut self, event: Event, time: Duration) {
        let waiter = self.waiters_for(event).next();
        if let Some(thread) = waiter
            && let State::Sleeping { event, deadline } = self.threads[thread].state
            && deadline.is_none_or(|deadline| time < deadline)
        {
            let deadline = Some(time);
            self.set_state(thread, State::Sleeping { event, deadline });
        }
    }

    /// Decides whether the running thread is preempted after waking others. If so, [`Scheduler::schedule_next`] must be
    /// called next.
    pub fn maybe_preempt(&mut self) -> bool {
        let is_preempted = self.rng.random_ratio(1, PREEMPT_ONE_IN);
        if is_preempted && self.rng.random_ratio(1, CPU_WAIT_ONE_IN) {
            let wait = MAX_CPU_WAIT.mul_f64(self.rng.random());
            self.sleep(None, Some(self.now + wait));
        }
        is_preempted
    }

    /// Exits the running thread. [`Scheduler::schedule_next`] must be called next.
    pub fn exit_thread(&mut self) {
        self.record(Step::End);
        self.set_state(self.running, State::Exited);
        self.wake(Event::End(self.running), usize::MAX);
    }

    /// Whether a thread has not exited yet.
    pub fn is_alive(&self, thread: ThreadId) -> bool {
        self.threads[thread].state != State::Exited
    }

    /// Ends the time slice and chooses the next thread, which may be the same one. `None` means that all threads are
    /// blocked forever.
    pub fn schedule_next(&mut self) -> Option<ThreadId> {
        self.now += Duration::from_nanos(self.rng.random_range(TIME_SLICE_NANOS));
        while let Some(&(deadline, thread)) = self.deadlines.first()
            && (deadline <= self.now || self.ready.is_empty())
        {
            self.now = self.now.max(deadline);
            self.set_state(thread, State::TIMED_OUT);
        }
        let next = *self.ready.choose(&mut self.rng)?;
        self.switches += u64::from(next != self.running);
        self.record(Step::Turn(next));
        self.running = next;
        Some(next)
    }

    /// Returns a summary of the run so far.
    pub fn summary(&self) -> Summary {
        Summary {
            time: self.now,
            switches: self.switches,
            checksum: self.step_hasher.finish(),
        }
    }

    fn record(&mut self, step: Step) {
        if self.print_steps {
            println!("{:?} thread {}: {step:?}", self.now, self.running);
        }
        (self.now, self.running, step).hash(&mut self.step_hasher);
    }

    /// Changes the state of a thread, and the lists that contain it.
    fn set_state(&mut self, id: ThreadId, state: State) {
        match mem::replace(&mut self.threads[id].state, state) {
            State::Ready { .. } => self.ready.retain(|other| *other != id),
            State::Sleeping { event, deadline } => {
                if let Some(event) = event {
                    self.events.remove(&(event, id));
                }
                if let Some(deadline) = deadline {
                    self.deadlines.remove(&(deadline, id));
                }
            }
            State::Exited => {}
        }
        match state {
            State::Ready { .. } if self.processes[self.threads[id].process].is_paused => {}
            State::Ready { .. } => self.ready.push(id),
            State::Sleeping { event, deadline } => {
                self.events.extend(event.map(|event| (event, id)));
                self.deadlines.extend(deadline.map(|time| (time, id)));
            }
            State::Exited => {}
        }
    }

    fn update_process_threads(&mut self, process: ProcessId, change: impl Fn(State) -> State) {
        for id in 0..self.threads.len() {
            if self.threads[id].process == process {
                self.set_state(id, change(self.threads[id].state));
            }
        }
    }

    fn waiters_for(&self, event: Event) -> impl Iterator<Item = ThreadId> {
        let waiters = self.events.range((event, 0)..(event, ThreadId::MAX));
        waiters.map(|(_, thread)| *thread)
    }
}

impl State {
    const WOKEN: State = State::Ready {
        deadline_passed: false,
    };
    const TIMED_OUT: State = State::Ready {
        deadline_passed: true,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn time_advances_to_the_next_deadline_when_all_threads_sleep() {
        let mut scheduler = Scheduler::new(1, false);
        let other = scheduler.create_thread(0);
        scheduler.sleep(None, Some(SECOND));
        assert_eq!(scheduler.schedule_next(), Some(other));
        scheduler.sleep(Some(Event::Futex(7)), Some(2 * SECOND));
        assert_eq!(scheduler.schedule_next(), Some(0));
        assert!((SECOND..2 * SECOND).contains(&scheduler.read_clock()));
        scheduler.sleep(None, Some(3 * SECOND));
        assert_eq!(scheduler.schedule_next(), Some(other));
        assert!(scheduler.deadline_passed());
    }

    #[test]
    fn wake_only_affects_threads_waiting_for_its_event() {
        let mut scheduler = Scheduler::new(1, false);
        let other = scheduler.create_thread(0);
        scheduler.sleep(Some(Event::Futex(7)), Some(SECOND));
        assert_eq!(scheduler.schedule_next(), Some(other));
        assert_eq!(scheduler.wake(Event::Futex(8), 9), 0);
        assert_eq!(scheduler.wake(Event::Futex(7), 9), 1);
        scheduler.exit_thread();
        assert_eq!(scheduler.schedule_next(), Some(0));
        assert!(!scheduler.deadline_passed() && !scheduler.is_alive(other));
    }

    #[test]
    fn paused_and_killed_processes_are_not_scheduled() {
        let mut scheduler = Scheduler::new(1, false);
        let process = scheduler.create_process(Clock::default());
        let other = scheduler.create_thread(process);
        scheduler.set_paused(process, true);
        scheduler.sleep(None, Some(SECOND));
        assert_eq!(scheduler.schedule_next(), Some(0));
        scheduler.set_paused(process, false);
        scheduler.sleep(None, Some(2 * SECOND));
        assert_eq!(scheduler.schedule_next(), Some(other));
        assert_eq!(scheduler.current_process(), process);
        scheduler.sleep(None, Some(3 * SECOND));
        assert_eq!(scheduler.schedule_next(), Some(0));
        scheduler.kill(process);
        scheduler.sleep(None, Some(9 * SECOND));
        assert_eq!(scheduler.schedule_next(), Some(0));
    }

    #[test]
    fn a_thread_can_wait_for_another_to_exit() {
        let mut scheduler = Scheduler::new(1, false);
        let other = scheduler.create_thread(0);
        scheduler.sleep(Some(Event::End(other)), None);
        assert_eq!(scheduler.schedule_next(), Some(other));
        scheduler.exit_thread();
        assert_eq!(scheduler.schedule_next(), Some(0));
        scheduler.sleep(Some(Event::End(other)), None);
        assert_eq!(scheduler.schedule_next(), None, "all threads wait forever");
    }
}

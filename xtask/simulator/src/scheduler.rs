//! Decides which thread runs and what time it is.
//!
//! This is plain data; `system.rs` stops and starts the real threads. One thread runs at a time. Computing takes no
//! simulated time: a thread's turn has a random length, and when all threads sleep, the time moves to the next deadline.
//!
//! Each thread belongs to a process, like a member or the program with the clients. A process has its own clock, and can
//! be paused or killed at any time, but only between two turns.
//!
//! Invariant: the seed and the calls of the threads decide everything.

use std::{
    collections::BTreeSet,
    fmt,
    hash::{Hash, Hasher},
    mem,
    ops::Range,
    time::Duration,
};

use rand::{Rng, RngCore, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use rustc_hash::FxHasher;
use serde::{Deserialize, Serialize};

/// Length of a turn, in nanoseconds.
const TURN_NANOS: Range<u64> = 1_000..30_000;
/// Time that a read of the clock takes. Some callers wait in a loop until the clock moves.
const READ: Duration = Duration::from_nanos(20);
/// One of this many wakes also ends the turn of the thread that wakes others.
const INTERRUPTED: u32 = 8;
/// One of this many interrupted threads waits for a processor, as on a busy machine.
const DISPLACED: u32 = 64;
/// Longest such wait.
const DISPLACED_MAX: Duration = Duration::from_millis(20);

/// A simulated thread. The first one has number 0.
pub type ThreadId = usize;
/// A simulated process. The first one has number 0.
pub type ProcessId = usize;

/// What a thread can wait for, besides a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// A wake of the futex at this address.
    Futex(usize),
    /// The end of a thread.
    End(ThreadId),
    /// News for a process from another one.
    News(ProcessId),
}

/// How a process sees the time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Clock {
    /// Its speed, relative to simulated time.
    pub rate: f64,
    /// What the wall clock showed at the start of the simulation.
    pub wall: Duration,
}

impl Default for Clock {
    /// An exact clock, at a day in 2027.
    fn default() -> Self {
        Clock {
            rate: 1.0,
            wall: Duration::from_secs(1_800_000_000),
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
    /// Runs, or could run.
    Ready {
        deadline_passed: bool,
    },
    Asleep {
        event: Option<Event>,
        deadline: Option<Duration>,
    },
    Ended,
}

impl Hash for Event {
    /// Leaves out the address, which differs between machines.
    fn hash<H: Hasher>(&self, state: &mut H) {
        mem::discriminant(self).hash(state);
    }
}

/// What a thread asks for, and what the scheduler decides.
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

/// What happened so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Simulated time since the start.
    pub time: Duration,
    /// Number of times that another thread got the turn.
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
    random: SmallRng,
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
    steps: FxHasher,
    /// Whether to print each step.
    prints: bool,
}

impl Scheduler {
    /// A simulation in which the first thread runs. It can print each step.
    pub fn new(seed: u64, prints: bool) -> Scheduler {
        let mut scheduler = Scheduler {
            random: SmallRng::seed_from_u64(seed),
            now: Duration::ZERO,
            running: 0,
            threads: Vec::new(),
            ready: Vec::new(),
            events: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            processes: vec![Process::default()],
            switches: 0,
            steps: FxHasher::default(),
            prints,
        };
        scheduler.create(0);
        scheduler
    }

    /// Adds a process without threads.
    pub fn create_process(&mut self, clock: Clock) -> ProcessId {
        let is_paused = false;
        self.processes.push(Process { clock, is_paused });
        self.processes.len() - 1
    }

    /// Adds a thread that can run.
    pub fn create(&mut self, process: ProcessId) -> ThreadId {
        let id = self.threads.len();
        let state = State::Ended;
        self.threads.push(Thread { process, state });
        self.set(id, State::WOKEN);
        self.record(Step::Create(id));
        id
    }

    /// The process of the thread that has the turn.
    pub fn process(&self) -> ProcessId {
        self.threads[self.running].process
    }

    /// The clock of the process that has the turn.
    pub fn clock_of_process(&self) -> Clock {
        self.processes[self.process()].clock
    }

    /// Sets what the wall clock of a process showed at the start.
    pub fn set_wall_clock(&mut self, process: ProcessId, wall: Duration) {
        self.processes[process].clock.wall = wall;
    }

    /// Ends all threads of another process.
    pub fn kill(&mut self, process: ProcessId) {
        assert_ne!(process, self.process(), "a process cannot kill itself");
        self.set_all(process, |_| State::Ended);
        self.record(Step::Kill(process));
    }

    /// Lets the threads of another process rest, or go on.
    pub fn pause(&mut self, process: ProcessId, is_paused: bool) {
        assert_ne!(process, self.process(), "a process cannot pause itself");
        self.processes[process].is_paused = is_paused;
        self.set_all(process, |state| state);
        self.record(Step::Pause(process, is_paused));
    }

    /// The thread that has the turn.
    pub fn running(&self) -> ThreadId {
        self.running
    }

    /// Reads the simulated time.
    pub fn clock(&mut self) -> Duration {
        self.now += READ;
        self.record(Step::Clock);
        self.now
    }

    /// Fills a buffer with random numbers of this seed.
    pub fn fill(&mut self, buffer: &mut [u8]) {
        self.random.fill_bytes(buffer);
        let bytes = buffer.len();
        self.record(Step::Fill { bytes });
    }

    /// Adds data to the checksum of the run.
    pub fn output(&mut self, data: &[u8]) {
        self.record(Step::Output(crc32c::crc32c(data)));
    }

    /// Lets the running thread sleep until an event or a deadline. [`Scheduler::choose`] must follow.
    pub fn sleep(&mut self, event: Option<Event>, deadline: Option<Duration>) {
        self.set(self.running, State::Asleep { event, deadline });
        self.record(Step::Sleep { event, deadline });
    }

    /// Whether the deadline ended the last sleep of the running thread.
    pub fn deadline_passed(&self) -> bool {
        self.threads[self.running].state == State::LATE
    }

    /// Wakes up to `count` threads that wait for this event. Returns their number.
    pub fn wake(&mut self, event: Event, count: usize) -> usize {
        let waiting = self.waiting_for(event).count();
        let woken = waiting.min(count);
        for left in (waiting - woken + 1..=waiting).rev() {
            let drawn = self.random.random_range(0..left);
            let thread = self.waiting_for(event).nth(drawn);
            self.set(thread.expect("so many threads wait"), State::WOKEN);
        }
        self.record(Step::Wake { event, woken });
        woken
    }

    /// Ends the sleep of the thread that waits for this event at this time, or before.
    pub fn wake_by(&mut self, event: Event, time: Duration) {
        let waiting = self.waiting_for(event).next();
        if let Some(thread) = waiting
            && let State::Asleep { event, deadline } = self.threads[thread].state
            && deadline.is_none_or(|deadline| time < deadline)
        {
            let deadline = Some(time);
            self.set(thread, State::Asleep { event, deadline });
        }
    }

    /// Whether the running thread loses its turn after it has woken others. If so, [`Scheduler::choose`] must follow.
    pub fn interrupts(&mut self) -> bool {
        let interrupts = self.random.random_ratio(1, INTERRUPTED);
        if interrupts && self.random.random_ratio(1, DISPLACED) {
            let wait = DISPLACED_MAX.mul_f64(self.random.random());
            self.sleep(None, Some(self.now + wait));
        }
        interrupts
    }

    /// Ends the running thread. [`Scheduler::choose`] must follow.
    pub fn end(&mut self) {
        self.record(Step::End);
        self.set(self.running, State::Ended);
        self.wake(Event::End(self.running), usize::MAX);
    }

    /// Whether a thread has not ended.
    pub fn is_alive(&self, thread: ThreadId) -> bool {
        self.threads[thread].state != State::Ended
    }

    /// Ends the turn and chooses the next thread; it can be the same one. `None` means that all threads wait forever.
    pub fn choose(&mut self) -> Option<ThreadId> {
        self.now += Duration::from_nanos(self.random.random_range(TURN_NANOS));
        while let Some(&(deadline, thread)) = self.deadlines.first()
            && (deadline <= self.now || self.ready.is_empty())
        {
            self.now = self.now.max(deadline);
            self.set(thread, State::LATE);
        }
        let next = *self.ready.choose(&mut self.random)?;
        self.switches += u64::from(next != self.running);
        self.record(Step::Turn(next));
        self.running = next;
        Some(next)
    }

    /// What happened so far.
    pub fn summary(&self) -> Summary {
        Summary {
            time: self.now,
            switches: self.switches,
            checksum: self.steps.finish(),
        }
    }

    fn record(&mut self, step: Step) {
        if self.prints {
            println!("{:?} thread {}: {step:?}", self.now, self.running);
        }
        (self.now, self.running, step).hash(&mut self.steps);
    }

    /// Changes the state of a thread, and the lists that contain it.
    fn set(&mut self, id: ThreadId, state: State) {
        match mem::replace(&mut self.threads[id].state, state) {
            State::Ready { .. } => self.ready.retain(|other| *other != id),
            State::Asleep { event, deadline } => {
                if let Some(event) = event {
                    self.events.remove(&(event, id));
                }
                if let Some(deadline) = deadline {
                    self.deadlines.remove(&(deadline, id));
                }
            }
            State::Ended => {}
        }
        match state {
            State::Ready { .. } if self.processes[self.threads[id].process].is_paused => {}
            State::Ready { .. } => self.ready.push(id),
            State::Asleep { event, deadline } => {
                self.events.extend(event.map(|event| (event, id)));
                self.deadlines.extend(deadline.map(|time| (time, id)));
            }
            State::Ended => {}
        }
    }

    fn set_all(&mut self, process: ProcessId, change: impl Fn(State) -> State) {
        for id in 0..self.threads.len() {
            if self.threads[id].process == process {
                self.set(id, change(self.threads[id].state));
            }
        }
    }

    fn waiting_for(&self, event: Event) -> impl Iterator<Item = ThreadId> {
        let waiting = self.events.range((event, 0)..(event, ThreadId::MAX));
        waiting.map(|(_, thread)| *thread)
    }
}

impl State {
    const WOKEN: State = State::Ready {
        deadline_passed: false,
    };
    const LATE: State = State::Ready {
        deadline_passed: true,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn when_all_threads_sleep_the_time_moves_to_the_next_deadline() {
        let mut scheduler = Scheduler::new(1, false);
        let other = scheduler.create(0);
        scheduler.sleep(None, Some(SECOND));
        assert_eq!(scheduler.choose(), Some(other));
        scheduler.sleep(Some(Event::Futex(7)), Some(2 * SECOND));
        assert_eq!(scheduler.choose(), Some(0));
        assert!((SECOND..2 * SECOND).contains(&scheduler.clock()));
        scheduler.sleep(None, Some(3 * SECOND));
        assert_eq!(scheduler.choose(), Some(other));
        assert!(scheduler.deadline_passed());
    }

    #[test]
    fn a_wake_ends_only_sleeps_that_wait_for_its_event() {
        let mut scheduler = Scheduler::new(1, false);
        let other = scheduler.create(0);
        scheduler.sleep(Some(Event::Futex(7)), Some(SECOND));
        assert_eq!(scheduler.choose(), Some(other));
        assert_eq!(scheduler.wake(Event::Futex(8), 9), 0);
        assert_eq!(scheduler.wake(Event::Futex(7), 9), 1);
        scheduler.end();
        assert_eq!(scheduler.choose(), Some(0));
        assert!(!scheduler.deadline_passed() && !scheduler.is_alive(other));
    }

    #[test]
    fn a_paused_process_rests_and_a_killed_one_never_returns() {
        let mut scheduler = Scheduler::new(1, false);
        let process = scheduler.create_process(Clock::default());
        let other = scheduler.create(process);
        scheduler.pause(process, true);
        scheduler.sleep(None, Some(SECOND));
        assert_eq!(scheduler.choose(), Some(0));
        scheduler.pause(process, false);
        scheduler.sleep(None, Some(2 * SECOND));
        assert_eq!(scheduler.choose(), Some(other));
        assert_eq!(scheduler.process(), process);
        scheduler.sleep(None, Some(3 * SECOND));
        assert_eq!(scheduler.choose(), Some(0));
        scheduler.kill(process);
        scheduler.sleep(None, Some(9 * SECOND));
        assert_eq!(scheduler.choose(), Some(0));
    }

    #[test]
    fn a_thread_can_wait_for_the_end_of_another() {
        let mut scheduler = Scheduler::new(1, false);
        let other = scheduler.create(0);
        scheduler.sleep(Some(Event::End(other)), None);
        assert_eq!(scheduler.choose(), Some(other));
        scheduler.end();
        assert_eq!(scheduler.choose(), Some(0));
        scheduler.sleep(Some(Event::End(other)), None);
        assert_eq!(scheduler.choose(), None, "all threads wait forever");
    }
}

//! The functions of libc through which threads start, sleep, wake, read clocks, draw random numbers and use files.
//!
//! The linker prefers the definitions in a program to those of libc, so std, tokio, parking_lot and the allocator all
//! call these. For simulated threads the [`Scheduler`] answers; calls of other threads go on to libc.
//!
//! Invariant: one simulated thread runs at a time, the one that has the turn. So two of them never meet in a lock of
//! libc or of the allocator, which would block outside of the simulation.

#![allow(unsafe_code)]

use std::{
    cell::Cell,
    collections::BTreeMap,
    ffi::{CStr, c_int, c_long, c_ulong, c_void},
    io, mem, ptr,
    sync::{
        Arc, LazyLock, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicPtr, Ordering::Relaxed},
    },
    task::Waker,
    thread,
    time::Duration,
};

use libc::pthread_t;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use self::turn::Turn;
pub use self::{
    files::drive,
    process::{Process, now, output},
};
use crate::{
    disk::Drive,
    scheduler::{ProcessId, Scheduler, Summary},
};

mod clock;
mod files;
mod memory;
mod process;
mod threads;
mod turn;

static SIMULATION: LazyLock<Mutex<Simulation>> =
    LazyLock::new(|| Mutex::new(Simulation::new(0, false)));

thread_local! {
    /// Whether calls of this thread go to the scheduler. Off while the scheduler itself runs.
    static SIMULATED: Cell<bool> = const { Cell::new(false) };
    static PROCESS: Cell<ProcessId> = const { Cell::new(0) };
    static LEAVE: Leave = const { Leave };
}

struct Simulation {
    scheduler: Scheduler,
    /// For each thread that was created.
    turns: Vec<Arc<Turn>>,
    /// The thread that had the turn before and has returned. The next one first waits until it is gone.
    returned: Option<(pthread_t, Arc<Turn>)>,
    /// The process of the next new thread, if it is not that of its creator.
    starting: Option<ProcessId>,
    /// Tasks of each process that others want to wake, and when.
    wakers: BTreeMap<ProcessId, Vec<(Duration, Waker)>>,
    drives: BTreeMap<ProcessId, Arc<Drive>>,
}

impl Simulation {
    fn new(seed: u64, prints: bool) -> Simulation {
        Simulation {
            scheduler: Scheduler::new(seed, prints),
            turns: vec![Arc::default()],
            returned: None,
            starting: None,
            wakers: BTreeMap::new(),
            drives: BTreeMap::new(),
        }
    }

    /// Lets the scheduler choose the next thread.
    fn next(&mut self) -> Arc<Turn> {
        let Some(next) = self.scheduler.choose() else {
            eprintln!("deadlock: all threads wait forever");
            std::process::abort();
        };
        self.turns[next].clone()
    }
}

/// The first call in each turn: lets the thread end that has returned, and waits until it is gone.
fn join_returned() {
    let returned = simulation().returned.take();
    if let Some((thread, turn)) = returned {
        // SAFETY: the thread has passed on its last turn. `pthread_create` makes only joinable threads, and only this
        // place joins them, each once.
        unsafe {
            turn.release();
            next_function::<Join>(c"pthread_join")(thread, ptr::null_mut());
        }
    }
}

/// Runs `first` as the first thread of a new simulation. When it returns, the threads that are left never run again.
/// `prints` says whether to print each step.
pub fn simulate<T: Send>(
    seed: u64,
    prints: bool,
    first: impl FnOnce() -> T + Send,
) -> (T, Summary) {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _only = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    *simulation() = Simulation::new(seed, prints);
    // A new thread, because thread-local values such as the keys of `HashMap` would stay from the last simulation.
    thread::scope(|scope| {
        let first = scope.spawn(|| {
            SIMULATED.set(true);
            thread::spawn(process::wake_tasks);
            let result = first();
            SIMULATED.set(false);
            (result, simulation().scheduler.summary())
        });
        let result = first.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Makes the programs that this one starts use the same addresses in each run: whether a lock of parking_lot is fair
/// depends on addresses.
pub fn fix_addresses() -> io::Result<()> {
    /// From `linux/personality.h`.
    const ADDR_NO_RANDOMIZE: c_ulong = 0x4_0000;
    // SAFETY: it has no pointers, and programs cannot rely on random addresses.
    match unsafe { libc::personality(ADDR_NO_RANDOMIZE) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Ends this program after this much CPU time, because a thread that never waits stops simulated time. A thread that blocks
/// in the real kernel does too, but the limit on real time is much longer, so that a busy machine fails no run.
pub fn end_after(seconds: u16) {
    let time = |tv_sec| libc::timeval { tv_sec, tv_usec: 0 };
    let timer = libc::itimerval {
        it_interval: time(0),
        it_value: time(seconds.into()),
    };
    // SAFETY: `timer` outlives the call, and the pointer for the old value may be null.
    unsafe { libc::setitimer(libc::ITIMER_PROF, &raw const timer, std::ptr::null_mut()) };
    // SAFETY: it has no pointers.
    unsafe { libc::alarm(10 * u32::from(seconds)) };
}

/// Keeps this thread, and the threads and programs that it starts, on one of its processors. A change of threads is
/// several times faster there.
pub fn use_one_processor(number: usize) -> io::Result<()> {
    let all = sched_getaffinity(None)?;
    let mut one = CpuSet::new();
    let mut allowed = (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu));
    one.set(allowed.nth(number).ok_or(io::ErrorKind::NotFound)?);
    // With this policy, a thread that is woken waits until the one that woke it sleeps. A failure costs only time.
    // SAFETY: the parameters are integers, for which zero is valid, and live during the call.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &mem::zeroed()) };
    Ok(sched_setaffinity(None, &one)?)
}

/// Runs work of the simulator on a member's thread. Its memory does not count as the member's. It must not wait.
pub fn outside<T>(work: impl FnOnce() -> T) -> T {
    let was = SIMULATED.replace(false);
    let result = work();
    SIMULATED.set(was);
    result
}

fn simulation() -> MutexGuard<'static, Simulation> {
    SIMULATION.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Asks the scheduler; `None` if this thread is not simulated.
fn ask<T>(question: impl FnOnce(&mut Scheduler) -> T) -> Option<T> {
    within(|simulation| question(&mut simulation.scheduler))
}

/// Uses the simulation; `None` if this thread is not simulated.
fn within<T>(operation: impl FnOnce(&mut Simulation) -> T) -> Option<T> {
    // Its own calls, for example to allocate memory, must not come back here.
    SIMULATED
        .get()
        .then(|| outside(|| operation(&mut simulation())))
}

/// Ends the turn of this thread. Returns when it has the turn again; `None` if this thread is not simulated.
fn end_turn(prepare: impl FnOnce(&mut Scheduler)) -> Option<()> {
    if !SIMULATED.replace(false) {
        return None;
    }
    let (mine, next) = {
        let mut simulation = simulation();
        let mine = simulation.turns[simulation.scheduler.running()].clone();
        prepare(&mut simulation.scheduler);
        (mine, simulation.next())
    };
    if !Arc::ptr_eq(&mine, &next) {
        // SAFETY: this thread had the turn, and the scheduler never chooses one that has ended.
        unsafe { mine.pass(&next) };
        join_returned();
    }
    SIMULATED.set(true);
    Some(())
}

/// Gives the turn away when its thread ends. It is the first thread-local value of the thread, so it is dropped last:
/// the destructors of the others still belong to the turn.
struct Leave;

impl Drop for Leave {
    fn drop(&mut self) {
        SIMULATED.set(false);
        let (mine, next) = {
            let mut simulation = simulation();
            let mine = simulation.turns[simulation.scheduler.running()].clone();
            simulation.scheduler.end();
            // SAFETY: it has no arguments and cannot fail.
            simulation.returned = Some((unsafe { libc::pthread_self() }, mine.clone()));
            (mine, simulation.next())
        };
        // SAFETY: this thread had the turn, and the scheduler never chooses one that has ended.
        unsafe { mine.pass(&next) };
    }
}

type Join = unsafe extern "C" fn(pthread_t, *mut *mut c_void) -> c_int;

/// The definition of a function that this program has replaced.
///
/// # Safety
/// `F` must be the type of the function with this name.
unsafe fn next_function<F: Copy>(name: &CStr) -> F {
    const { assert!(size_of::<F>() == size_of::<*mut c_void>()) };
    // SAFETY: the name ends with a zero byte.
    let function = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) };
    assert!(!function.is_null(), "libc has no {name:?}");
    // SAFETY: the caller has chosen the type of this function, and a function pointer has the size of a pointer.
    unsafe { mem::transmute_copy(&function) }
}

/// Runs a system call through libc's function.
///
/// # Safety
/// The arguments must fit the system call.
unsafe fn kernel(number: c_long, [a, b, c, d, e, f]: [usize; 6]) -> c_long {
    type Syscall = unsafe extern "C" fn(c_long, ...) -> c_long;
    // Looked up once. A lock cannot guard it, because locks call this function.
    static NEXT: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
    if NEXT.load(Relaxed).is_null() {
        // SAFETY: the result is only stored.
        NEXT.store(unsafe { next_function(c"syscall") }, Relaxed);
    }
    // SAFETY: `Syscall` is the type of this function, and the caller has chosen the arguments.
    unsafe { mem::transmute::<*mut c_void, Syscall>(NEXT.load(Relaxed))(number, a, b, c, d, e, f) }
}

/// Sets the error number of this thread and returns what functions of libc return then.
fn fail(error: c_int) -> c_long {
    // SAFETY: libc returns a valid address, which belongs to this thread.
    unsafe { *libc::__errno_location() = error };
    -1
}

#[cfg(test)]
mod tests;

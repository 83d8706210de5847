//! Overrides of the libc functions through which threads start, sleep, wake, read clocks, get random numbers and use
//! files.
//!
//! The linker prefers a binary's own definitions to those in libc, so std, tokio, parking_lot and the allocator all
//! call these. The [`Scheduler`] handles the calls of simulated threads; calls from other threads are forwarded to
//! libc.
//!
//! Invariant: only one simulated thread runs at a time, the one that holds the run permit. Two of them therefore never
//! contend for a lock in libc or the allocator, which would block outside the simulation.

#![allow(unsafe_code)]

use std::{
    cell::Cell,
    collections::BTreeMap,
    ffi::{CStr, c_int, c_long, c_void},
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

use self::run_permit::RunPermit;
pub use self::{
    files::drive,
    process::{Process, now, record_output},
};
use crate::{
    disk::Drive,
    scheduler::{ProcessId, Scheduler, Summary},
};

mod clock;
mod files;
mod memory;
mod process;
mod run_permit;
mod threads;

static SIMULATION: LazyLock<Mutex<Simulation>> =
    LazyLock::new(|| Mutex::new(Simulation::new(0, false)));

thread_local! {
    /// Whether calls of this thread go to the scheduler. Off while the scheduler itself runs.
    static SIMULATED: Cell<bool> = const { Cell::new(false) };
    static PROCESS: Cell<ProcessId> = const { Cell::new(0) };
    static EXIT_GUARD: ThreadExitGuard = const { ThreadExitGuard };
}

struct Simulation {
    scheduler: Scheduler,
    /// One for each thread that was created.
    run_permits: Vec<Arc<RunPermit>>,
    /// The previously running thread, if it has returned. The next thread first waits for it to exit.
    exiting_thread: Option<(pthread_t, Arc<RunPermit>)>,
    /// The process of the next new thread, if it differs from that of its creator.
    next_thread_process: Option<ProcessId>,
    /// For each process, the tasks that other processes want to wake, and when.
    wakers: BTreeMap<ProcessId, Vec<(Duration, Waker)>>,
    drives: BTreeMap<ProcessId, Arc<Drive>>,
}

impl Simulation {
    fn new(seed: u64, print_steps: bool) -> Simulation {
        Simulation {
            scheduler: Scheduler::new(seed, print_steps),
            run_permits: vec![Arc::default()],
            exiting_thread: None,
            next_thread_process: None,
            wakers: BTreeMap::new(),
            drives: BTreeMap::new(),
        }
    }

    /// Lets the scheduler choose the next thread.
    fn schedule_next(&mut self) -> Arc<RunPermit> {
        let Some(next) = self.scheduler.schedule_next() else {
            eprintln!("deadlock: all threads wait forever");
            std::process::abort();
        };
        self.run_permits[next].clone()
    }
}

/// The first call in each time slice: lets a thread that has returned exit, and waits until it is gone.
fn join_exiting_thread() {
    let exiting_thread = simulation().exiting_thread.take();
    if let Some((thread, permit)) = exiting_thread {
        // SAFETY: the thread has passed on its permit for the last time. `pthread_create` creates only joinable
        // threads, and they are joined only here, once each.
        unsafe {
            permit.release();
            libc_function::<PthreadJoinFn>(c"pthread_join")(thread, ptr::null_mut());
        }
    }
}

/// Runs `main` as the first thread of a new simulation. Once it returns, the remaining threads never run again.
/// `print_steps` selects whether to print each step.
pub fn simulate<T: Send>(
    seed: u64,
    print_steps: bool,
    main: impl FnOnce() -> T + Send,
) -> (T, Summary) {
    static SIMULATION_LOCK: Mutex<()> = Mutex::new(());
    let _guard = SIMULATION_LOCK
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    *simulation() = Simulation::new(seed, print_steps);
    // Use a new thread, because thread-local values such as the keys of `HashMap` would carry over from the previous
    // simulation.
    thread::scope(|scope| {
        let main_thread = scope.spawn(|| {
            SIMULATED.set(true);
            thread::spawn(process::wake_tasks);
            let result = main();
            SIMULATED.set(false);
            (result, simulation().scheduler.summary())
        });
        let result = main_thread.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Terminates this process after this much CPU time, because a thread that never waits stalls simulated time. So does a
/// thread that blocks in the real kernel, but the wall-clock limit is much longer, so that a busy machine does not fail
/// a run.
pub fn set_time_limit(seconds: u16) {
    let timeval = |tv_sec| libc::timeval { tv_sec, tv_usec: 0 };
    let timer = libc::itimerval {
        it_interval: timeval(0),
        it_value: timeval(seconds.into()),
    };
    // SAFETY: `timer` outlives the call, and the pointer for the old value may be null.
    unsafe { libc::setitimer(libc::ITIMER_PROF, &raw const timer, std::ptr::null_mut()) };
    // SAFETY: the call takes no pointers.
    unsafe { libc::alarm(10 * u32::from(seconds)) };
}

/// Pins this thread, and the threads and processes that it starts, to one of its CPUs. Context switches are several
/// times faster that way.
pub fn pin_to_cpu(index: usize) -> io::Result<()> {
    let affinity = sched_getaffinity(None)?;
    let mut single_cpu = CpuSet::new();
    let mut allowed = (0..CpuSet::MAX_CPU).filter(|cpu| affinity.is_set(*cpu));
    single_cpu.set(allowed.nth(index).ok_or(io::ErrorKind::NotFound)?);
    // With this policy, a woken thread waits until the thread that woke it sleeps. A failure only slows the run down.
    // SAFETY: the parameters are integers, for which zero is valid, and live during the call.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &mem::zeroed()) };
    Ok(sched_setaffinity(None, &single_cpu)?)
}

/// Runs simulator code on a member's thread. Its allocations are not charged to the member. It must not block.
pub fn outside_simulation<T>(work: impl FnOnce() -> T) -> T {
    let was_simulated = SIMULATED.replace(false);
    let result = work();
    SIMULATED.set(was_simulated);
    result
}

fn simulation() -> MutexGuard<'static, Simulation> {
    SIMULATION.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `operation` on the scheduler. Returns `None` if this thread is not simulated.
fn with_scheduler<T>(operation: impl FnOnce(&mut Scheduler) -> T) -> Option<T> {
    with_simulation(|simulation| operation(&mut simulation.scheduler))
}

/// Runs `operation` on the simulation. Returns `None` if this thread is not simulated.
fn with_simulation<T>(operation: impl FnOnce(&mut Simulation) -> T) -> Option<T> {
    // The operation's own libc calls, for example to allocate memory, must not re-enter the simulation.
    SIMULATED
        .get()
        .then(|| outside_simulation(|| operation(&mut simulation())))
}

/// Ends this thread's time slice, and returns when the thread is scheduled again. Returns `None` if this thread is not
/// simulated.
fn yield_to_scheduler(prepare: impl FnOnce(&mut Scheduler)) -> Option<()> {
    if !SIMULATED.replace(false) {
        return None;
    }
    let (current, next) = {
        let mut simulation = simulation();
        let current = simulation.run_permits[simulation.scheduler.running_thread()].clone();
        prepare(&mut simulation.scheduler);
        (current, simulation.schedule_next())
    };
    if !Arc::ptr_eq(&current, &next) {
        // SAFETY: this thread held the permit, and the scheduler never chooses a thread that has exited.
        unsafe { current.switch_to(&next) };
        join_exiting_thread();
    }
    SIMULATED.set(true);
    Some(())
}

/// Passes on the run permit when its thread exits. It is the thread's first thread-local value, so it is dropped last,
/// and the destructors of the others still run under the permit.
struct ThreadExitGuard;

impl Drop for ThreadExitGuard {
    fn drop(&mut self) {
        SIMULATED.set(false);
        let (current, next) = {
            let mut simulation = simulation();
            let current = simulation.run_permits[simulation.scheduler.running_thread()].clone();
            simulation.scheduler.exit_thread();
            // SAFETY: it has no arguments and cannot fail.
            simulation.exiting_thread = Some((unsafe { libc::pthread_self() }, current.clone()));
            (current, simulation.schedule_next())
        };
        // SAFETY: this thread held the permit, and the scheduler never chooses a thread that has exited.
        unsafe { current.switch_to(&next) };
    }
}

type PthreadJoinFn = unsafe extern "C" fn(pthread_t, *mut *mut c_void) -> c_int;

/// Returns libc's definition of a function that this binary overrides.
///
/// # Safety
/// `F` must be the type of the function with this name.
unsafe fn libc_function<F: Copy>(name: &CStr) -> F {
    const { assert!(size_of::<F>() == size_of::<*mut c_void>()) };
    // SAFETY: the name is NUL-terminated.
    let function = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) };
    assert!(!function.is_null(), "libc has no {name:?}");
    // SAFETY: the caller has chosen the type of this function, and a function pointer has the size of a pointer.
    unsafe { mem::transmute_copy(&function) }
}

/// Makes a system call through libc's `syscall`.
///
/// # Safety
/// The arguments must be valid for the system call.
unsafe fn real_syscall(number: c_long, [a, b, c, d, e, f]: [usize; 6]) -> c_long {
    type Syscall = unsafe extern "C" fn(c_long, ...) -> c_long;
    // Looked up once. A lock cannot guard it, because locks call this function.
    static LIBC_SYSCALL: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
    if LIBC_SYSCALL.load(Relaxed).is_null() {
        // SAFETY: the result is only stored.
        LIBC_SYSCALL.store(unsafe { libc_function(c"syscall") }, Relaxed);
    }
    // SAFETY: `Syscall` is the type of this function, and the caller has chosen the arguments.
    unsafe {
        mem::transmute::<*mut c_void, Syscall>(LIBC_SYSCALL.load(Relaxed))(number, a, b, c, d, e, f)
    }
}

/// Sets this thread's `errno`, and returns the value that libc functions return on failure.
fn fail_with_errno(error: c_int) -> c_long {
    // SAFETY: libc returns a valid address, which belongs to this thread.
    unsafe { *libc::__errno_location() = error };
    -1
}

#[cfg(test)]
mod tests;

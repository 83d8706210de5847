//! Threads and futexes, through which threads wait for each other.

use std::{
    ffi::{c_int, c_long, c_void},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use libc::{cpu_set_t, pid_t, pthread_attr_t, pthread_t, size_t, timespec};

use super::{
    EXIT_GUARD, PROCESS, PthreadJoinFn, RunPermit, SIMULATED, clock, fail_with_errno,
    join_exiting_thread, libc_function, real_syscall, simulation, with_scheduler,
    yield_to_scheduler,
};
use crate::scheduler::{Event, ThreadId};

/// The IDs of simulated threads are below this number; libc's thread IDs are addresses.
const SIMULATED_ID_LIMIT: pthread_t = 1 << 20;

type SchedGetaffinityFn = unsafe extern "C" fn(pid_t, size_t, *mut cpu_set_t) -> c_int;
type StartRoutine = extern "C" fn(*mut c_void) -> *mut c_void;
type PthreadCreateFn =
    unsafe extern "C" fn(*mut pthread_t, *const pthread_attr_t, StartRoutine, *mut c_void) -> c_int;
type PthreadDetachFn = unsafe extern "C" fn(pthread_t) -> c_int;

/// Makes system calls. Futexes and random numbers are simulated.
///
/// # Safety
/// The arguments must be valid for the system call, as for libc's function. That function is variadic; on Linux, its
/// arguments are passed in the same registers, and those that the caller has not set are ignored.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    if SIMULATED.get() {
        // The upper half of a register is undefined for an argument of 32 bits.
        let operation = b as c_int;
        let value = c as u32;
        match (number, operation & libc::FUTEX_CMD_MASK) {
            (libc::SYS_futex, command @ (libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET)) => {
                // SAFETY: the caller passes the address of a futex, and a time or null.
                let (word, timeout) =
                    unsafe { (&*(a as *const AtomicU32), (d as *const timespec).as_ref()) };
                let is_absolute = command == libc::FUTEX_WAIT_BITSET;
                return futex_wait(
                    word,
                    value,
                    timeout.map(|time| (clock::to_duration(time), is_absolute)),
                );
            }
            (libc::SYS_futex, libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET) => {
                return futex_wake(a, value as usize);
            }
            (libc::SYS_getrandom, _) => {
                // SAFETY: the caller passes a buffer and its length.
                return unsafe { clock::getrandom(a as *mut c_void, b, 0) } as c_long;
            }
            _ => {}
        }
    }
    // SAFETY: the arguments are those of the caller.
    unsafe { real_syscall(number, [a, b, c, d, e, f]) }
}

/// Sleeps if the futex has this value. The timeout is either a point on the monotonic clock or a duration.
fn futex_wait(futex: &AtomicU32, value: u32, timeout: Option<(Duration, bool)>) -> c_long {
    if futex.load(Ordering::SeqCst) != value {
        return fail_with_errno(libc::EAGAIN);
    }
    let event = Event::Futex(futex.as_ptr() as usize);
    yield_to_scheduler(|scheduler| {
        let deadline = timeout.map(|(time, is_absolute)| {
            if is_absolute {
                clock::deadline_at(scheduler, time)
            } else {
                clock::deadline_after(scheduler, time)
            }
        });
        scheduler.sleep(Some(event), deadline);
    });
    match with_scheduler(|scheduler| scheduler.deadline_passed()) {
        Some(true) => fail_with_errno(libc::ETIMEDOUT),
        _ => 0,
    }
}

fn futex_wake(address: usize, count: usize) -> c_long {
    let woken = with_scheduler(|scheduler| {
        let woken = scheduler.wake(Event::Futex(address), count);
        (woken, woken > 0 && scheduler.maybe_preempt())
    });
    let (woken, is_preempted) = woken.unwrap_or_default();
    if is_preempted {
        yield_to_scheduler(|_| {});
    }
    woken as c_long
}

/// Lets other threads run.
#[unsafe(no_mangle)]
extern "C" fn sched_yield() -> c_int {
    match yield_to_scheduler(|_| {}) {
        Some(()) => 0,
        // SAFETY: it has no arguments.
        None => unsafe { real_syscall(libc::SYS_sched_yield, [0; 6]) as c_int },
    }
}

/// Returns the CPUs that a thread may use. Simulated threads have one, so that programs start the same number of
/// threads on every machine.
///
/// # Safety
/// `set` must be valid for writes of `size` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn sched_getaffinity(id: pid_t, size: size_t, set: *mut cpu_set_t) -> c_int {
    if !SIMULATED.get() {
        // SAFETY: `SchedGetaffinityFn` is the type of this function, and the arguments are those of the caller.
        return unsafe { libc_function::<SchedGetaffinityFn>(c"sched_getaffinity")(id, size, set) };
    }
    // SAFETY: the caller passes a valid set, which has a bit for each processor.
    unsafe {
        set.cast::<u8>().write_bytes(0, size);
        set.cast::<u8>().write(1);
    }
    0
}

/// What a new simulated thread needs.
struct ThreadStart {
    permit: Arc<RunPermit>,
    main: StartRoutine,
    argument: *mut c_void,
}

/// Starts a thread. A thread that a simulated thread starts is also simulated and belongs to the same process; its ID
/// is assigned by the scheduler.
///
/// # Safety
/// As for libc's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    id: *mut pthread_t,
    attributes: *const pthread_attr_t,
    main: StartRoutine,
    argument: *mut c_void,
) -> c_int {
    // SAFETY: `PthreadCreateFn` is the type of this function.
    let create: PthreadCreateFn = unsafe { libc_function(c"pthread_create") };
    if !SIMULATED.replace(false) {
        // SAFETY: the arguments are those of the caller.
        return unsafe { create(id, attributes, main, argument) };
    }
    let permit = Arc::<RunPermit>::default();
    let start = Box::into_raw(Box::new(ThreadStart {
        permit: permit.clone(),
        main,
        argument,
    }));
    let mut real_id = 0;
    // SAFETY: `thread_entry` takes ownership of what `start` points to. The attributes are those of the caller.
    let error = unsafe { create(&mut real_id, attributes, thread_entry, start.cast()) };
    if error == 0 {
        let mut simulation = simulation();
        let creator = simulation.scheduler.current_process();
        let process = simulation.next_thread_process.take().unwrap_or(creator);
        let thread = simulation.scheduler.create_thread(process);
        simulation.run_permits.push(permit);
        // SAFETY: the caller passes a valid pointer.
        unsafe { id.write(thread as pthread_t) };
    }
    SIMULATED.set(true);
    error
}

/// The entry point of a simulated thread.
extern "C" fn thread_entry(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has made this pointer from a box, for this thread alone.
    let start = unsafe { Box::from_raw(start.cast::<ThreadStart>()) };
    start.permit.wait_until_scheduled();
    join_exiting_thread();
    let ThreadStart { main, argument, .. } = *start;
    PROCESS.set(simulation().scheduler.current_process());
    SIMULATED.set(true);
    EXIT_GUARD.with(|_| {});
    main(argument)
}

/// Waits for a thread to exit.
///
/// # Safety
/// As for libc's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_join(id: pthread_t, result: *mut *mut c_void) -> c_int {
    if id >= SIMULATED_ID_LIMIT {
        // SAFETY: `PthreadJoinFn` is the type of this function, and the arguments are those of the caller.
        return unsafe { libc_function::<PthreadJoinFn>(c"pthread_join")(id, result) };
    }
    assert!(
        result.is_null(),
        "the results of simulated threads are not kept"
    );
    let thread = id as ThreadId;
    if with_scheduler(|scheduler| scheduler.is_alive(thread)) == Some(true) {
        yield_to_scheduler(|scheduler| scheduler.sleep(Some(Event::End(thread)), None));
    }
    0
}

/// Gives up the right to join a thread.
///
/// # Safety
/// As for libc's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_detach(id: pthread_t) -> c_int {
    if id < SIMULATED_ID_LIMIT {
        // The next thread joins it in any case.
        return 0;
    }
    // SAFETY: `PthreadDetachFn` is the type of this function, and the argument is that of the caller.
    unsafe { libc_function::<PthreadDetachFn>(c"pthread_detach")(id) }
}

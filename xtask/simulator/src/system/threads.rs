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
    Join, LEAVE, PROCESS, SIMULATED, Turn, ask, clock, end_turn, fail, join_returned, kernel,
    next_function, simulation,
};
use crate::scheduler::{Event, ThreadId};

/// Ids of simulated threads are below this number; those of libc are addresses.
const SIMULATED_IDS: pthread_t = 1 << 20;

type Affinity = unsafe extern "C" fn(pid_t, size_t, *mut cpu_set_t) -> c_int;
type Main = extern "C" fn(*mut c_void) -> *mut c_void;
type Create =
    unsafe extern "C" fn(*mut pthread_t, *const pthread_attr_t, Main, *mut c_void) -> c_int;
type Detach = unsafe extern "C" fn(pthread_t) -> c_int;

/// Runs system calls. Futexes and random numbers are simulated.
///
/// # Safety
/// The arguments must fit the system call, as for libc's function. That one has a variable number of arguments; on Linux
/// they are passed in the same registers, and those that the caller has not set are ignored.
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
                let absolute = command == libc::FUTEX_WAIT_BITSET;
                return futex_wait(
                    word,
                    value,
                    timeout.map(|time| (clock::duration(time), absolute)),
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
    unsafe { kernel(number, [a, b, c, d, e, f]) }
}

/// Sleeps if the futex has this value. The timeout is a time of the monotonic clock or a duration.
fn futex_wait(futex: &AtomicU32, value: u32, timeout: Option<(Duration, bool)>) -> c_long {
    if futex.load(Ordering::SeqCst) != value {
        return fail(libc::EAGAIN);
    }
    let event = Event::Futex(futex.as_ptr() as usize);
    end_turn(|scheduler| {
        let deadline = timeout.map(|(time, absolute)| match absolute {
            true => clock::deadline(scheduler, time),
            false => clock::deadline_in(scheduler, time),
        });
        scheduler.sleep(Some(event), deadline);
    });
    match ask(|scheduler| scheduler.deadline_passed()) {
        Some(true) => fail(libc::ETIMEDOUT),
        _ => 0,
    }
}

fn futex_wake(address: usize, count: usize) -> c_long {
    let woken = ask(|scheduler| {
        let woken = scheduler.wake(Event::Futex(address), count);
        (woken, woken > 0 && scheduler.interrupts())
    });
    let (woken, interrupted) = woken.unwrap_or_default();
    if interrupted {
        end_turn(|_| {});
    }
    woken as c_long
}

/// Lets other threads run.
#[unsafe(no_mangle)]
extern "C" fn sched_yield() -> c_int {
    match end_turn(|_| {}) {
        Some(()) => 0,
        // SAFETY: it has no arguments.
        None => unsafe { kernel(libc::SYS_sched_yield, [0; 6]) as c_int },
    }
}

/// Returns the processors that a thread may use. Simulated threads have one, so that programs start the same number of
/// threads on each machine.
///
/// # Safety
/// `set` must be valid for writes of `size` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn sched_getaffinity(id: pid_t, size: size_t, set: *mut cpu_set_t) -> c_int {
    if !SIMULATED.get() {
        // SAFETY: `Affinity` is the type of this function, and the arguments are those of the caller.
        return unsafe { next_function::<Affinity>(c"sched_getaffinity")(id, size, set) };
    }
    // SAFETY: the caller passes a valid set, which has a bit for each processor.
    unsafe {
        set.cast::<u8>().write_bytes(0, size);
        set.cast::<u8>().write(1);
    }
    0
}

/// What a new simulated thread needs.
struct Start {
    turn: Arc<Turn>,
    main: Main,
    argument: *mut c_void,
}

/// Starts a thread. That of a simulated thread is simulated, too, and belongs to the same process; its id is the scheduler's.
///
/// # Safety
/// As for libc's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    id: *mut pthread_t,
    attributes: *const pthread_attr_t,
    main: Main,
    argument: *mut c_void,
) -> c_int {
    // SAFETY: `Create` is the type of this function.
    let create: Create = unsafe { next_function(c"pthread_create") };
    if !SIMULATED.replace(false) {
        // SAFETY: the arguments are those of the caller.
        return unsafe { create(id, attributes, main, argument) };
    }
    let turn = Arc::<Turn>::default();
    let start = Box::into_raw(Box::new(Start {
        turn: turn.clone(),
        main,
        argument,
    }));
    let mut real_id = 0;
    // SAFETY: `begin` takes what `start` points to. The attributes are those of the caller.
    let error = unsafe { create(&mut real_id, attributes, begin, start.cast()) };
    if error == 0 {
        let mut simulation = simulation();
        let creator = simulation.scheduler.process();
        let process = simulation.starting.take().unwrap_or(creator);
        let thread = simulation.scheduler.create(process);
        simulation.turns.push(turn);
        // SAFETY: the caller passes a valid pointer.
        unsafe { id.write(thread as pthread_t) };
    }
    SIMULATED.set(true);
    error
}

/// The first function of a simulated thread.
extern "C" fn begin(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has made this pointer from a box, for this thread alone.
    let start = unsafe { Box::from_raw(start.cast::<Start>()) };
    start.turn.begin();
    join_returned();
    let Start { main, argument, .. } = *start;
    PROCESS.set(simulation().scheduler.process());
    SIMULATED.set(true);
    LEAVE.with(|_| {});
    main(argument)
}

/// Waits for the end of a thread.
///
/// # Safety
/// As for libc's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_join(id: pthread_t, result: *mut *mut c_void) -> c_int {
    if id >= SIMULATED_IDS {
        // SAFETY: `Join` is the type of this function, and the arguments are those of the caller.
        return unsafe { next_function::<Join>(c"pthread_join")(id, result) };
    }
    assert!(
        result.is_null(),
        "the results of simulated threads are not kept"
    );
    let thread = id as ThreadId;
    if ask(|scheduler| scheduler.is_alive(thread)) == Some(true) {
        end_turn(|scheduler| scheduler.sleep(Some(Event::End(thread)), None));
    }
    0
}

/// Gives up the right to join a thread.
///
/// # Safety
/// As for libc's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_detach(id: pthread_t) -> c_int {
    if id < SIMULATED_IDS {
        // The next thread joins it in any case.
        return 0;
    }
    // SAFETY: `Detach` is the type of this function, and the argument is that of the caller.
    unsafe { next_function::<Detach>(c"pthread_detach")(id) }
}

//! Clocks, sleep and random numbers.

use std::{
    ffi::{c_int, c_uint, c_void},
    slice,
    time::Duration,
};

use libc::{clockid_t, size_t, ssize_t, timespec};

use super::{ask, end_turn, fail, kernel, next_function};
use crate::scheduler::Scheduler;

/// The monotonic clock at the start. Programs subtract durations from it.
const UPTIME: Duration = Duration::from_secs(1_000_000);

type Sleep = unsafe extern "C" fn(clockid_t, c_int, *const timespec, *mut timespec) -> c_int;

pub fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// When the monotonic clock of this process shows `time`.
pub fn deadline(scheduler: &Scheduler, time: Duration) -> Duration {
    let clock = scheduler.clock_of_process();
    time.saturating_sub(UPTIME).div_f64(clock.rate)
}

/// When this time has passed by the clock of this process.
pub fn deadline_in(scheduler: &mut Scheduler, time: Duration) -> Duration {
    scheduler.clock() + time.div_f64(scheduler.clock_of_process().rate)
}

/// Reads a clock of this process.
///
/// # Safety
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let read = ask(|scheduler| (scheduler.clock(), scheduler.clock_of_process()));
    let Some((now, process)) = read else {
        // SAFETY: the arguments are those of the caller.
        return unsafe {
            kernel(
                libc::SYS_clock_gettime,
                [clock as usize, time as usize, 0, 0, 0, 0],
            )
        } as c_int;
    };
    let start = match clock {
        libc::CLOCK_REALTIME => process.wall,
        _ => UPTIME,
    };
    let now = start + now.mul_f64(process.rate);
    // SAFETY: the caller passes a valid pointer.
    unsafe {
        time.write(timespec {
            tv_sec: now.as_secs() as i64,
            tv_nsec: now.subsec_nanos().into(),
        });
    }
    0
}

/// Draws random numbers from the seed.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    let filled = ask(|scheduler| {
        // SAFETY: the caller passes a valid buffer. Zeros first, because a slice must be initialised.
        let buffer = unsafe {
            buffer.write_bytes(0, length);
            slice::from_raw_parts_mut(buffer.cast(), length)
        };
        scheduler.fill(buffer);
        length as ssize_t
    });
    // SAFETY: the arguments are those of the caller.
    filled.unwrap_or_else(|| unsafe {
        kernel(
            libc::SYS_getrandom,
            [buffer as usize, length, flags as usize, 0, 0, 0],
        ) as ssize_t
    })
}

/// Sleeps for a duration.
///
/// # Safety
/// `time` must be valid, `remaining` must be valid or null.
#[unsafe(no_mangle)]
unsafe extern "C" fn nanosleep(time: *const timespec, remaining: *mut timespec) -> c_int {
    // SAFETY: the arguments are those of the caller. This call returns an error number.
    match unsafe { clock_nanosleep(libc::CLOCK_MONOTONIC, 0, time, remaining) } {
        0 => 0,
        error => fail(error) as c_int,
    }
}

/// Sleeps for a duration, or until a time of a clock. Returns an error number.
///
/// # Safety
/// `time` must be valid, `remaining` must be valid or null.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    remaining: *mut timespec,
) -> c_int {
    // SAFETY: the caller passes a valid time.
    let sleep = duration(unsafe { &*time });
    let slept = end_turn(|scheduler| {
        let deadline = match (flags, clock) {
            (libc::TIMER_ABSTIME, libc::CLOCK_REALTIME) => {
                let clock = scheduler.clock_of_process();
                sleep.saturating_sub(clock.wall).div_f64(clock.rate)
            }
            (libc::TIMER_ABSTIME, _) => deadline(scheduler, sleep),
            _ => deadline_in(scheduler, sleep),
        };
        scheduler.sleep(None, Some(deadline));
    });
    match slept {
        Some(()) => 0,
        // SAFETY: `Sleep` is the type of this function, and the arguments are those of the caller.
        None => unsafe {
            next_function::<Sleep>(c"clock_nanosleep")(clock, flags, time, remaining)
        },
    }
}

//! Clocks, sleep and random numbers.

use std::{
    ffi::{c_int, c_uint, c_void},
    slice,
    time::Duration,
};

use libc::{clockid_t, size_t, ssize_t, timespec};

use super::{fail_with_errno, libc_function, real_syscall, with_scheduler, yield_to_scheduler};
use crate::scheduler::Scheduler;

/// The value of the monotonic clock at the start. It is large because programs subtract durations from it.
const INITIAL_UPTIME: Duration = Duration::from_secs(1_000_000);

type ClockNanosleepFn =
    unsafe extern "C" fn(clockid_t, c_int, *const timespec, *mut timespec) -> c_int;

pub fn to_duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The simulated time at which this process's monotonic clock shows `time`.
pub fn deadline_at(scheduler: &Scheduler, time: Duration) -> Duration {
    let clock = scheduler.current_process_clock();
    time.saturating_sub(INITIAL_UPTIME).div_f64(clock.rate)
}

/// The simulated time at which `duration` has elapsed on this process's clock.
pub fn deadline_after(scheduler: &mut Scheduler, duration: Duration) -> Duration {
    scheduler.read_clock() + duration.div_f64(scheduler.current_process_clock().rate)
}

/// Reads a clock of this process.
///
/// # Safety
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let reading =
        with_scheduler(|scheduler| (scheduler.read_clock(), scheduler.current_process_clock()));
    let Some((now, process_clock)) = reading else {
        // SAFETY: the arguments are those of the caller.
        return unsafe {
            real_syscall(
                libc::SYS_clock_gettime,
                [clock as usize, time as usize, 0, 0, 0, 0],
            )
        } as c_int;
    };
    let start = match clock {
        libc::CLOCK_REALTIME => process_clock.wall_epoch,
        _ => INITIAL_UPTIME,
    };
    let now = start + now.mul_f64(process_clock.rate);
    // SAFETY: the caller passes a valid pointer.
    unsafe {
        time.write(timespec {
            tv_sec: now.as_secs() as i64,
            tv_nsec: now.subsec_nanos().into(),
        });
    }
    0
}

/// Returns random bytes derived from the seed.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    let filled_len = with_scheduler(|scheduler| {
        // SAFETY: the caller passes a valid buffer. It is zeroed first, because a slice must be initialised.
        let buffer = unsafe {
            buffer.write_bytes(0, length);
            slice::from_raw_parts_mut(buffer.cast(), length)
        };
        scheduler.fill_random(buffer);
        length as ssize_t
    });
    // SAFETY: the arguments are those of the caller.
    filled_len.unwrap_or_else(|| unsafe {
        real_syscall(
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
        error => fail_with_errno(error) as c_int,
    }
}

/// Sleeps for a duration, or until a clock reaches a given time. Returns an error number.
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
    let requested_time = to_duration(unsafe { &*time });
    let sleep_result = yield_to_scheduler(|scheduler| {
        let deadline = match (flags, clock) {
            (libc::TIMER_ABSTIME, libc::CLOCK_REALTIME) => {
                let clock = scheduler.current_process_clock();
                requested_time
                    .saturating_sub(clock.wall_epoch)
                    .div_f64(clock.rate)
            }
            (libc::TIMER_ABSTIME, _) => deadline_at(scheduler, requested_time),
            _ => deadline_after(scheduler, requested_time),
        };
        scheduler.sleep(None, Some(deadline));
    });
    match sleep_result {
        Some(()) => 0,
        // SAFETY: `ClockNanosleepFn` is the type of this function, and the arguments are those of the caller.
        None => unsafe {
            libc_function::<ClockNanosleepFn>(c"clock_nanosleep")(clock, flags, time, remaining)
        },
    }
}

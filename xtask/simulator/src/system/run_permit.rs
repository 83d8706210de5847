//! How the permit to run passes from one simulated thread to the next.
//!
//! Threads can wake each other through the kernel, but that accounts for much of a run's time. So where the CPU allows
//! it, each new thread lends its stack and its thread-local values to the first thread, which runs all of them.

use std::sync::{Condvar, Mutex, PoisonError};

#[cfg(target_arch = "x86_64")]
mod context_switch;

/// Where a thread waits until it is scheduled.
pub enum RunPermit {
    KernelThread(Signal),
    #[cfg(target_arch = "x86_64")]
    LentThread(context_switch::Context),
}

impl Default for RunPermit {
    fn default() -> RunPermit {
        #[cfg(target_arch = "x86_64")]
        if let Some(context) = context_switch::Context::new() {
            return RunPermit::LentThread(context);
        }
        RunPermit::KernelThread(Signal::default())
    }
}

impl RunPermit {
    /// The first call of a new thread. Returns when the thread is first scheduled.
    pub fn wait_until_scheduled(&self) {
        match self {
            RunPermit::KernelThread(signal) => signal.wait(),
            #[cfg(target_arch = "x86_64")]
            RunPermit::LentThread(context) => context.lend(),
        }
    }

    /// Passes the permit to `next`. Returns when this thread is scheduled again, or after [`RunPermit::release`].
    ///
    /// # Safety
    /// `self` must belong to the running thread, and `next` to another thread that has not left the simulation.
    pub unsafe fn switch_to(&self, next: &RunPermit) {
        match (self, next) {
            (RunPermit::KernelThread(signal), RunPermit::KernelThread(next)) => {
                next.notify();
                signal.wait();
            }
            // SAFETY: guaranteed by the caller.
            #[cfg(target_arch = "x86_64")]
            (RunPermit::LentThread(context), RunPermit::LentThread(next)) => unsafe {
                context.switch(next)
            },
            #[cfg(target_arch = "x86_64")]
            _ => unreachable!("all threads have the same kind of turn"),
        }
    }

    /// Lets a thread leave the simulation.
    ///
    /// # Safety
    /// The thread must be waiting in [`RunPermit::switch_to`], and must never be scheduled again.
    pub unsafe fn release(&self) {
        match self {
            RunPermit::KernelThread(signal) => signal.notify(),
            // SAFETY: guaranteed by the caller.
            #[cfg(target_arch = "x86_64")]
            RunPermit::LentThread(context) => unsafe { context.release() },
        }
    }
}

#[derive(Default)]
pub struct Signal {
    is_set: Mutex<bool>,
    condvar: Condvar,
}

impl Signal {
    fn notify(&self) {
        *self.is_set.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.condvar.notify_one();
    }

    fn wait(&self) {
        let is_set = self.is_set.lock().unwrap_or_else(PoisonError::into_inner);
        let guard = self.condvar.wait_while(is_set, |is_set| !*is_set);
        *guard.unwrap_or_else(PoisonError::into_inner) = false;
    }
}

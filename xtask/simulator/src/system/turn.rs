//! How the turn passes from one simulated thread to the next.
//!
//! Threads can wake each other through the kernel, but that takes much of a run's time. So where the processor allows it,
//! each new thread lends its stack and its thread-local values to the first thread, which runs all of them.

use std::sync::{Condvar, Mutex, PoisonError};

#[cfg(target_arch = "x86_64")]
mod lent;

/// Where a thread waits for its turn.
pub enum Turn {
    Own(Signal),
    #[cfg(target_arch = "x86_64")]
    Lent(lent::Context),
}

impl Default for Turn {
    fn default() -> Turn {
        #[cfg(target_arch = "x86_64")]
        if let Some(context) = lent::Context::new() {
            return Turn::Lent(context);
        }
        Turn::Own(Signal::default())
    }
}

impl Turn {
    /// The first call of a new thread. Returns in its first turn.
    pub fn begin(&self) {
        match self {
            Turn::Own(signal) => signal.wait(),
            #[cfg(target_arch = "x86_64")]
            Turn::Lent(context) => context.lend(),
        }
    }

    /// Gives the turn to `next`. Returns in the next turn of this thread, or after [`Turn::release`].
    ///
    /// # Safety
    /// `self` must belong to the thread that has the turn, and `next` to another one that has not left.
    pub unsafe fn pass(&self, next: &Turn) {
        match (self, next) {
            (Turn::Own(signal), Turn::Own(next)) => {
                next.give();
                signal.wait();
            }
            // SAFETY: the caller promises it.
            #[cfg(target_arch = "x86_64")]
            (Turn::Lent(context), Turn::Lent(next)) => unsafe { context.switch(next) },
            #[cfg(target_arch = "x86_64")]
            _ => unreachable!("all threads have the same kind of turn"),
        }
    }

    /// Lets a thread leave the simulation.
    ///
    /// # Safety
    /// The thread must wait in [`Turn::pass`], and must never get the turn again.
    pub unsafe fn release(&self) {
        match self {
            Turn::Own(signal) => signal.give(),
            // SAFETY: the caller promises it.
            #[cfg(target_arch = "x86_64")]
            Turn::Lent(context) => unsafe { context.give_back() },
        }
    }
}

#[derive(Default)]
pub struct Signal {
    given: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    fn give(&self) {
        *self.given.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.changed.notify_one();
    }

    fn wait(&self) {
        let given = self.given.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.changed.wait_while(given, |given| !*given);
        *waited.unwrap_or_else(PoisonError::into_inner) = false;
    }
}

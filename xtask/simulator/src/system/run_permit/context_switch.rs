//! User-space context switching on x86-64, which runs a thread's code on another kernel thread.
//!
//! During a call, a thread's state consists of its stack, six registers, and the `fs` segment base, which points to its
//! thread-local values. The registers are saved on the stack, so the stack pointer is enough to resume it.
//!
//! Invariant: only one kernel thread uses a stack at a time. While the stack is lent, its owner sleeps without one.

use std::{
    arch::naked_asm,
    sync::atomic::{
        AtomicU32, AtomicUsize,
        Ordering::{Acquire, Relaxed, Release},
    },
};

use rustix::thread::futex::{self, Flags};

// The states of a thread.
const NEW: u32 = 0;
const LENT: u32 = 1;
const RELEASED: u32 = 2;

/// The saved context of a thread that is not running.
pub struct Context {
    stack_pointer: AtomicUsize,
    state: AtomicU32,
}

impl Context {
    /// `None` if only the kernel can change the base of `fs`, as before Linux 5.9.
    pub fn new() -> Option<Context> {
        /// From `asm/hwcap2.h`.
        const HWCAP2_FSGSBASE: u64 = 2;
        // SAFETY: the call takes no pointers.
        let features = unsafe { libc::getauxval(libc::AT_HWCAP2) };
        (features & HWCAP2_FSGSBASE != 0).then(|| Context {
            stack_pointer: AtomicUsize::new(0),
            state: AtomicU32::new(NEW),
        })
    }

    /// Lends the calling thread. Returns when another one switches to it.
    pub fn lend(&self) {
        // SAFETY: both words belong to `self`, which the thread also holds during its last switch.
        unsafe { lend(self.stack_pointer.as_ptr(), self.state.as_ptr()) }
    }

    /// Saves the calling thread's context here, and resumes `next`.
    ///
    /// # Safety
    /// `self` must belong to the caller. `next` must not be running, and must not have been released.
    pub unsafe fn switch(&self, next: &Context) {
        // The first thread never calls `lend`.
        self.state.store(LENT, Relaxed);
        while next.state.load(Acquire) == NEW {
            // The loop checks again after any error.
            let _ = futex::wait(&next.state, Flags::PRIVATE, NEW, None);
        }
        // SAFETY: `next` has saved its registers on this stack, and no other thread uses it.
        unsafe {
            switch(
                self.stack_pointer.as_ptr(),
                next.stack_pointer.load(Relaxed),
            )
        }
    }

    /// Lets the owner resume from the last switch.
    ///
    /// # Safety
    /// The thread must not be running, and no switch may resume it afterwards.
    pub unsafe fn release(&self) {
        self.state.store(RELEASED, Release);
        // A wake at a valid address cannot fail.
        let _ = futex::wake(&self.state, Flags::PRIVATE, 1);
    }
}

macro_rules! save {
    () => {
        "push rbp; push rbx; push r12; push r13; push r14; push r15; rdfsbase rax; push rax; mov [rdi], rsp"
    };
}

macro_rules! restore {
    () => {
        "pop rax; wrfsbase rax; pop r15; pop r14; pop r13; pop r12; pop rbx; pop rbp; ret"
    };
}

/// # Safety
/// `saved` must be valid for a write. `next` must be a saved stack that no thread uses.
#[unsafe(naked)]
unsafe extern "C" fn switch(saved: *mut usize, next: usize) {
    naked_asm!(save!(), "mov rsp, rsi", restore!())
}

/// Saves the caller's context, and sleeps until it is released. Then it continues from the stack that was saved last.
///
/// # Safety
/// Both pointers must be valid until then.
#[unsafe(naked)]
unsafe extern "C" fn lend(saved: *mut usize, state: *mut u32) {
    naked_asm!(
        save!(),
        "mov r8, rdi; mov rdi, rsi; xor r10d, r10d",
        // One thread may wait for this state, so `LENT` is also the number of threads to wake.
        "mov edx, {lent}; mov [rdi], edx",
        "mov eax, {futex}; mov esi, {wake}; syscall",
        "2: mov eax, {futex}; mov esi, {wait}; syscall",
        "cmp [rdi], edx; je 2b",
        "mov rsp, [r8]",
        restore!(),
        lent = const LENT,
        futex = const libc::SYS_futex,
        wake = const libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG,
        wait = const libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG,
    )
}

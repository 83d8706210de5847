//! The store's two background threads: the flush thread and the compaction thread.
//!
//! Invariant: both threads are joined before [`Threads`] is dropped. If either exits early because of an error or a
//! panic, both the apply thread and the store's owner are notified.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread::{Builder, JoinHandle, panicking},
};

use crate::{
    error::{FatalError, OpenError},
    flush::{Background, Backlog},
};

/// The running threads.
pub(crate) struct Threads {
    /// The threads' work queue.
    pub backlog: Arc<Backlog>,
    background: Arc<Background>,
    handles: Vec<JoinHandle<()>>,
}

impl Threads {
    /// Starts both threads.
    pub(super) fn start(background: Background) -> Result<Threads, OpenError> {
        let mut threads = Threads {
            backlog: background.backlog.clone(),
            background: Arc::new(background),
            handles: Vec::new(),
        };
        threads.spawn("kv-flush", Background::flush)?;
        threads.spawn("kv-compact", Background::compact)?;
        Ok(threads)
    }

    fn spawn(
        &mut self,
        name: &'static str,
        run: fn(&Background) -> Result<(), FatalError>,
    ) -> Result<(), OpenError> {
        let background = self.background.clone();
        let thread = Builder::new().name(name.into()).spawn(move || {
            // `AssertUnwindSafe` is justified, because the thread's state is not used after a panic.
            let result = catch_unwind(AssertUnwindSafe(|| run(&background)));
            let result = result.unwrap_or_else(|panic| {
                Err(FatalError::Panicked {
                    thread: name,
                    message: panic_message(&*panic).into(),
                })
            });
            if let Err(error) = result {
                background.backlog.fail(error.clone());
                if error != FatalError::Closed {
                    (background.config.on_fatal)(error);
                }
            }
        });
        self.handles
            .push(thread.map_err(|error| OpenError::Thread(name, error))?);
        Ok(())
    }

    /// Stops both threads. Pending changes are committed first, unless `discard` is set.
    pub(super) fn stop(&mut self, discard: bool) -> Result<(), FatalError> {
        self.backlog.close(discard);
        for thread in self.handles.drain(..) {
            // `spawn` has already caught and reported any panic.
            let _ = thread.join();
        }
        self.backlog.check()
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    owned.or(literal).unwrap_or("without a message")
}

impl Drop for Threads {
    /// Commits the queued changes, so that tools that read only the database see them. During a panic they are
    /// discarded instead, and are later recovered from the raft log.
    fn drop(&mut self) {
        // Errors were reported through `on_fatal`.
        drop(self.stop(panicking()));
    }
}

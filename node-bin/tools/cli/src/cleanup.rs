//! Removes a command's unfinished files when a signal ends the process.
//!
//! Prefer a file without a name, which also disappears after `kill -9`. This module is for output that needs a name
//! while it is being written.
//!
//! Invariant: a signal that the process was started to ignore, for example by `nohup`, stays ignored.

use std::{
    io::{self, IsTerminal},
    process,
    sync::{Arc, Mutex, PoisonError},
    thread,
};

use futures_util::future::select_all;
use procfs_core::{FromRead, process::Status};
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};

type Action = Option<Box<dyn FnOnce() + Send>>;

/// While this exists, SIGHUP, SIGINT and SIGTERM run an action before the process exits. Signal handlers cannot be
/// removed, so afterwards these signals still exit with the shell's usual status of 128 plus the signal number.
pub struct Cleanup(Arc<Mutex<Action>>);

impl Cleanup {
    /// Installs the signal handlers. Call this before creating the files that `remove` deletes.
    pub fn on_signal(remove: impl FnOnce() + Send + 'static) -> io::Result<Cleanup> {
        let action = Arc::new(Mutex::<Action>::new(Some(Box::new(remove))));
        let kinds = fatal_signals();
        if !kinds.is_empty() {
            let runtime = Builder::new_current_thread().enable_io().build()?;
            let mut signals = {
                let _context = runtime.enter();
                (kinds.iter().copied().map(signal)).collect::<io::Result<Vec<_>>>()?
            };
            let action = action.clone();
            // This thread lives as long as the handlers do, which is until the process exits.
            thread::Builder::new().spawn(move || {
                let received = signals.iter_mut().map(|signal| Box::pin(signal.recv()));
                let (_, index, _) = runtime.block_on(select_all(received));
                // Hold the lock until the process exits, so that the command cannot publish what is being removed.
                let mut action = action.lock().unwrap_or_else(PoisonError::into_inner);
                if let Some(remove) = action.take() {
                    remove();
                }
                process::exit(128 + kinds[index].as_raw_value())
            })?;
        }
        Ok(Cleanup(action))
    }

    /// Runs `publish`, which makes the files final, and cancels the action. A signal takes effect either before or
    /// after both steps.
    pub fn finish<T>(self, publish: impl FnOnce() -> T) -> T {
        let mut action = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *action = None;
        publish()
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

/// Returns the termination signals that the process is known not to ignore.
fn fatal_signals() -> Vec<SignalKind> {
    let bit = |kind: SignalKind| 1u64 << (kind.as_raw_value() - 1);
    let ignored = if cfg!(target_os = "linux") {
        Status::from_file("/proc/self/status").map_or(u64::MAX, |status| status.sigign)
    } else if io::stdout().is_terminal() {
        0
    } else {
        // Other systems have no safe way to ask, but `nohup` always redirects the output.
        bit(SignalKind::hangup())
    };
    [
        SignalKind::hangup(),
        SignalKind::interrupt(),
        SignalKind::terminate(),
    ]
    .into_iter()
    .filter(|kind| ignored & bit(*kind) == 0)
    .collect()
}

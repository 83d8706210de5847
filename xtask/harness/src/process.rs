//! Runs child processes and waits for conditions, always with a timeout.

use std::{
    process::{Child, Command, ExitStatus},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

use crate::workspace;

/// The delay between checks starts at 1 ms and doubles up to this limit.
const MAX_BACKOFF: Duration = Duration::from_millis(25);

/// Repeats a check until it succeeds. After the timeout, returns the last error.
pub fn eventually<T>(timeout: Duration, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    let mut backoff = Duration::from_millis(1);
    loop {
        match check() {
            Err(error) if started.elapsed() > timeout => {
                bail!("{error:#}, also after {timeout:?}");
            }
            Err(_) => thread::sleep(backoff),
            result => return result,
        }
        backoff = MAX_BACKOFF.min(2 * backoff);
    }
}

/// Sends a signal to a process, or to a process group if the id is negative.
pub fn signal(id: i64, name: &str) -> Result<()> {
    // Minimal systems have `kill` only as a shell builtin.
    workspace::output_of(workspace::command("sh -c").arg(format!("kill -s {name} -- {id}")))
        .map(drop)
}

/// A running child process, which is killed on drop.
pub struct Process {
    name: String,
    /// The child with its pipes.
    pub child: Child,
}

impl Process {
    /// Spawns the command.
    pub fn start(command: &mut Command) -> Result<Process> {
        let name = command.get_program().to_string_lossy().into_owned();
        match command.spawn() {
            Ok(child) => Ok(Process { name, child }),
            Err(error) => bail!("cannot run {name}: {error}"),
        }
    }

    /// Whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends a signal: `TERM`, `INT`, `STOP` or `CONT`.
    pub fn signal(&self, name: &str) -> Result<()> {
        signal(self.child.id().into(), name)
    }

    /// Waits for the process to exit.
    pub fn wait(&mut self, timeout: Duration) -> Result<ExitStatus> {
        eventually(timeout, || match self.child.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => bail!("{} does not end", self.name),
            Err(error) => bail!("cannot wait for {}: {error}", self.name),
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

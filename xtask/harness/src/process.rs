//! Runs programs and waits for conditions, always with a deadline.

use std::{
    process::{Child, Command, ExitStatus},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

use crate::workspace;

/// The pause between checks starts at 1 ms and doubles up to this limit.
const PAUSE_MAX: Duration = Duration::from_millis(25);

/// Repeats a check until it succeeds. After the deadline it returns the last error.
pub fn eventually<T>(deadline: Duration, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    let mut pause = Duration::from_millis(1);
    loop {
        match check() {
            Err(why) if begun.elapsed() > deadline => {
                bail!("{why:#}, also after {deadline:?}");
            }
            Err(_) => thread::sleep(pause),
            done => return done,
        }
        pause = PAUSE_MAX.min(2 * pause);
    }
}

/// Sends a signal to a process, or to a process group if the id is negative.
pub fn signal(id: i64, name: &str) -> Result<()> {
    // Small systems have `kill` only in their shell.
    workspace::output_of(workspace::command("sh -c").arg(format!("kill -s {name} -- {id}")))
        .map(drop)
}

/// A running program. Dropping it kills the program.
pub struct Process {
    name: String,
    /// The child with its pipes.
    pub child: Child,
}

impl Process {
    /// Starts a program.
    pub fn start(command: &mut Command) -> Result<Process> {
        let name = command.get_program().to_string_lossy().into_owned();
        match command.spawn() {
            Ok(child) => Ok(Process { name, child }),
            Err(error) => bail!("cannot run {name}: {error}"),
        }
    }

    /// Whether it has not ended.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends a signal: `TERM`, `INT`, `STOP` or `CONT`.
    pub fn signal(&self, name: &str) -> Result<()> {
        signal(self.child.id().into(), name)
    }

    /// Waits until it ends.
    pub fn wait(&mut self, deadline: Duration) -> Result<ExitStatus> {
        eventually(deadline, || match self.child.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => bail!("{} does not end", self.name),
            Err(error) => bail!("cannot wait for {}: {error}", self.name),
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

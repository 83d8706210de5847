//! Runs tests side by side, each with a deadline.
//!
//! Invariant: a test that fails, hangs or is interrupted leaves no member behind. Each test is a process group.

use std::{
    env, fs,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use xtask::{
    process::{self, Process},
    workspace,
};

/// Most tests take a few milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(4);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// A failure prints at most this many lines of its output, from its first panic on.
const REPORT_LINES: usize = 30;

/// A command that prints the results of libtest.
pub struct Job {
    pub name: String,
    pub command: Command,
}

pub struct Pool {
    pub passed: usize,
    /// A line for each job that has failed.
    pub failures: Vec<String>,
    /// The folder that keeps the output of failed jobs.
    logs: PathBuf,
    /// The `TMPDIR` of all jobs, because a killed test leaves its files. Its path is short enough for Unix sockets.
    scratch: PathBuf,
    deadline: Duration,
    is_interrupted: Arc<AtomicBool>,
}

struct Running {
    name: String,
    process: Process,
    log: PathBuf,
    begun: Instant,
    has_passed: bool,
}

impl Pool {
    /// `folder` is in the target directory.
    pub fn new(folder: &str, deadline: Duration) -> Result<Pool> {
        let name = format!(
            "t{:x}-{:x}",
            std::process::id(),
            UNIX_EPOCH.elapsed()?.subsec_nanos()
        );
        let scratch = env::temp_dir().join(name);
        fs::create_dir(&scratch).with_context(|| format!("cannot create {}", scratch.display()))?;
        Ok(Pool {
            scratch,
            passed: 0,
            failures: Vec::new(),
            logs: workspace::folder(folder)?,
            deadline,
            is_interrupted: Arc::default(),
        })
    }

    /// The terminal's Ctrl-C does not reach other process groups, so this process must end them.
    pub fn stop_on_signals(&self) -> Result<()> {
        for signal in [SIGHUP, SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, self.is_interrupted.clone())?;
        }
        Ok(())
    }

    /// Runs all jobs, also after a failure.
    pub fn run(&mut self, jobs: Vec<Job>, at_once: usize) -> Result<()> {
        let count = jobs.len();
        let mut waiting = jobs.into_iter();
        let mut running = Vec::new();
        let mut shown = Instant::now();
        loop {
            for job in waiting.by_ref().take(at_once - running.len()) {
                running.push(self.start(job)?);
            }
            let Some(Running { name, begun, .. }) = running.first() else {
                return Ok(());
            };
            ensure!(
                !self.is_interrupted.load(Ordering::Relaxed),
                "interrupted while {name} ran"
            );
            if shown.elapsed() > PROGRESS_INTERVAL {
                shown = Instant::now();
                let done = count - waiting.len() - running.len();
                let seconds = begun.elapsed().as_secs();
                println!("{done:>4} of {count}; running for {seconds} s: {name}");
            }
            thread::sleep(POLL_INTERVAL);
            running.retain_mut(|job| !self.has_ended(job));
        }
    }

    fn start(&self, Job { name, mut command }: Job) -> Result<Running> {
        let file = name.replace(['/', ' ', ':'], "-");
        let log = self
            .logs
            .join(format!("{file:.230}.{}.log", std::process::id()));
        command.env("TMPDIR", &self.scratch);
        workspace::log_to(command.stdin(Stdio::null()).process_group(0), &log)?;
        Ok(Running {
            process: Process::start(&mut command)?,
            name,
            log,
            begun: Instant::now(),
            has_passed: false,
        })
    }

    /// Counts a job if it has ended or is late.
    fn has_ended(&mut self, job: &mut Running) -> bool {
        let problem = match job.process.child.try_wait() {
            Ok(None) if job.begun.elapsed() < self.deadline => return false,
            Ok(None) => Some(format!("hangs; killed after {:?}", self.deadline)),
            Ok(Some(status)) => (!status.success()).then(|| status.to_string()),
            Err(error) => Some(error.to_string()),
        };
        let output = workspace::read(&job.log).unwrap_or_default();
        match (problem, passed(&output)) {
            (None, Some(count)) => {
                self.passed += count;
                job.has_passed = true;
            }
            (problem, _) => {
                let problem = problem.as_deref().unwrap_or("ended without a result");
                let line = format!("{}: {problem}", job.name);
                println!(
                    "FAILED {line}\n{}\nAll output is in {}\n",
                    excerpt(&output),
                    job.log.display()
                );
                self.failures.push(line);
            }
        }
        true
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // A member that was just killed may still add a file.
        let _ = process::eventually(Duration::from_secs(5), || {
            workspace::remove_dir(&self.scratch)
        });
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.has_passed {
            // `cargo clean` deletes what is left.
            let _ = fs::remove_file(&self.log);
        } else {
            // The group may be empty.
            let _ = process::signal(-i64::from(self.process.child.id()), "KILL");
        }
    }
}

/// The sum of passed tests in the results of libtest, if there are any.
fn passed(output: &str) -> Option<usize> {
    let results = output.split("test result: ok. ").skip(1);
    let counts = results.filter_map(|result| result.split_once(" passed")?.0.parse().ok());
    counts.reduce(|sum: usize, count| sum + count)
}

/// The lines from the first panic on, or else the last ones.
fn excerpt(output: &str) -> String {
    let lines = Vec::from_iter(output.lines());
    let panic = lines.iter().position(|line| line.contains("panicked at"));
    let lines = &lines[panic.unwrap_or(lines.len().saturating_sub(REPORT_LINES))..];
    lines[..lines.len().min(REPORT_LINES)].join("\n")
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read};

    use super::*;

    const RESULT: &str = "echo 'test result: ok. 12 passed; 0 failed; 3 ignored'";
    const HOUR: Duration = Duration::from_secs(3600);

    fn script(text: &str) -> Job {
        let mut command = Command::new("sh");
        command.args(["-c", text]);
        Job {
            name: text.into(),
            command,
        }
    }

    #[test]
    fn results_are_added_up_and_failures_are_named() {
        let mut pool = Pool::new("tmp/pool", HOUR).unwrap();
        let jobs = ["exit 3", &format!("{RESULT}; {RESULT}"), "exit 0", RESULT];
        pool.run(jobs.map(script).into(), 2).unwrap();
        pool.failures.sort();
        assert_eq!(
            pool.failures,
            ["exit 0: ended without a result", "exit 3: exit status: 3"]
        );
        assert_eq!(pool.passed, 36);
    }

    #[test]
    fn a_test_that_hangs_is_named() {
        let mut pool = Pool::new("tmp/pool", Duration::from_millis(50)).unwrap();
        pool.run(vec![script("sleep 3600")], 1).unwrap();
        assert_eq!(pool.failures, ["sleep 3600: hangs; killed after 50ms"]);
    }

    #[test]
    fn the_children_of_a_test_end_with_it() {
        let (mut reader, writer) = io::pipe().unwrap();
        let Job { name, mut command } = script("sleep 3600 & echo; wait");
        let running = Running {
            process: Process::start(command.stdout(writer).process_group(0)).unwrap(),
            name,
            log: PathBuf::new(),
            begun: Instant::now(),
            has_passed: false,
        };
        reader.read_exact(&mut [0]).unwrap();
        drop((running, command));
        // The pipe ends when `sleep` does.
        assert_eq!(reader.read(&mut [0]).unwrap(), 0);
    }
}

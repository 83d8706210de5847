//! Runs tests in parallel, each with a timeout.
//!
//! Invariant: a test that fails, hangs or is interrupted leaves no member running. Each test runs in its own process
//! group.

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
/// The maximum number of output lines printed for a failure, starting at the first panic.
const MAX_EXCERPT_LINES: usize = 30;

/// A command that prints results in libtest's format.
pub struct Job {
    pub name: String,
    pub command: Command,
}

pub struct Pool {
    pub passed: usize,
    /// A line for each job that has failed.
    pub failures: Vec<String>,
    /// The directory that retains the output of failed jobs.
    log_dir: PathBuf,
    /// The `TMPDIR` of all jobs, because a killed test leaves its files. Its path is short enough for Unix sockets.
    temp_dir: PathBuf,
    timeout: Duration,
    is_interrupted: Arc<AtomicBool>,
}

struct RunningJob {
    name: String,
    process: Process,
    log: PathBuf,
    started: Instant,
    has_passed: bool,
}

impl Pool {
    /// Creates a pool that writes logs to `dir`, relative to the target directory.
    pub fn new(dir: &str, timeout: Duration) -> Result<Pool> {
        let name = format!(
            "t{:x}-{:x}",
            std::process::id(),
            UNIX_EPOCH.elapsed()?.subsec_nanos()
        );
        let temp_dir = env::temp_dir().join(name);
        fs::create_dir(&temp_dir)
            .with_context(|| format!("cannot create {}", temp_dir.display()))?;
        Ok(Pool {
            temp_dir,
            passed: 0,
            failures: Vec::new(),
            log_dir: workspace::target_subdir(dir)?,
            timeout,
            is_interrupted: Arc::default(),
        })
    }

    /// Handles termination signals. Ctrl-C does not reach other process groups, so this process must kill them.
    pub fn stop_on_signals(&self) -> Result<()> {
        for signal in [SIGHUP, SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, self.is_interrupted.clone())?;
        }
        Ok(())
    }

    /// Runs all jobs, continuing after failures.
    pub fn run(&mut self, jobs: Vec<Job>, concurrency: usize) -> Result<()> {
        let count = jobs.len();
        let mut queued_jobs = jobs.into_iter();
        let mut running_jobs = Vec::new();
        let mut last_progress_at = Instant::now();
        loop {
            for job in queued_jobs.by_ref().take(concurrency - running_jobs.len()) {
                running_jobs.push(self.start(job)?);
            }
            let Some(RunningJob { name, started, .. }) = running_jobs.first() else {
                return Ok(());
            };
            ensure!(
                !self.is_interrupted.load(Ordering::Relaxed),
                "interrupted while {name} ran"
            );
            if last_progress_at.elapsed() > PROGRESS_INTERVAL {
                last_progress_at = Instant::now();
                let finished_count = count - queued_jobs.len() - running_jobs.len();
                let seconds = started.elapsed().as_secs();
                println!("{finished_count:>4} of {count}; running for {seconds} s: {name}");
            }
            thread::sleep(POLL_INTERVAL);
            running_jobs.retain_mut(|job| !self.reap_if_finished(job));
        }
    }

    fn start(&self, Job { name, mut command }: Job) -> Result<RunningJob> {
        let file = name.replace(['/', ' ', ':'], "-");
        let log = self
            .log_dir
            .join(format!("{file:.230}.{}.log", std::process::id()));
        command.env("TMPDIR", &self.temp_dir);
        workspace::log_to(command.stdin(Stdio::null()).process_group(0), &log)?;
        Ok(RunningJob {
            process: Process::start(&mut command)?,
            name,
            log,
            started: Instant::now(),
            has_passed: false,
        })
    }

    /// Returns whether a job has exited or timed out, and if so records its result.
    fn reap_if_finished(&mut self, job: &mut RunningJob) -> bool {
        let problem = match job.process.child.try_wait() {
            Ok(None) if job.started.elapsed() < self.timeout => return false,
            Ok(None) => Some(format!("hangs; killed after {:?}", self.timeout)),
            Ok(Some(status)) => (!status.success()).then(|| status.to_string()),
            Err(error) => Some(error.to_string()),
        };
        let output = workspace::read(&job.log).unwrap_or_default();
        match (problem, count_passed(&output)) {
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
            workspace::remove_dir(&self.temp_dir)
        });
    }
}

impl Drop for RunningJob {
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

/// Returns the total number of passed tests in libtest's output, or `None` if it has no result lines.
fn count_passed(output: &str) -> Option<usize> {
    let results = output.split("test result: ok. ").skip(1);
    let counts = results.filter_map(|result| result.split_once(" passed")?.0.parse().ok());
    counts.reduce(|sum: usize, count| sum + count)
}

/// Returns the lines starting at the first panic, or the last lines if there is no panic.
fn excerpt(output: &str) -> String {
    let lines = Vec::from_iter(output.lines());
    let panic = lines.iter().position(|line| line.contains("panicked at"));
    let lines = &lines[panic.unwrap_or(lines.len().saturating_sub(MAX_EXCERPT_LINES))..];
    lines[..lines.len().min(MAX_EXCERPT_LINES)].join("\n")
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
    fn passes_are_summed_and_failures_are_listed() {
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
    fn a_hung_test_is_killed_and_reported() {
        let mut pool = Pool::new("tmp/pool", Duration::from_millis(50)).unwrap();
        pool.run(vec![script("sleep 3600")], 1).unwrap();
        assert_eq!(pool.failures, ["sleep 3600: hangs; killed after 50ms"]);
    }

    #[test]
    fn child_processes_are_killed_with_their_test() {
        let (mut reader, writer) = io::pipe().unwrap();
        let Job { name, mut command } = script("sleep 3600 & echo; wait");
        let running_job = RunningJob {
            process: Process::start(command.stdout(writer).process_group(0)).unwrap(),
            name,
            log: PathBuf::new(),
            started: Instant::now(),
            has_passed: false,
        };
        reader.read_exact(&mut [0]).unwrap();
        drop((running_job, command));
        // The pipe reaches EOF when `sleep` exits.
        assert_eq!(reader.read(&mut [0]).unwrap(), 0);
    }
}

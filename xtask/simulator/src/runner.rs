//! Runs each plan in its own process, because some state in std and tokio lasts as long as the process, and killed
//! members leak their memory.

use std::{
    io::Write,
    ops::ControlFlow,
    os::unix::process::ExitStatusExt,
    path::PathBuf,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
};

use anyhow::{Context, Result, bail};
use parking_lot::Mutex;

use crate::{
    plan::Plan,
    report::{Failure, RunResult},
    system,
};

/// A single arena of huge pages that never shrinks, because only one thread runs at a time and runs are short.
const MALLOC_TUNABLES: &str = "glibc.malloc.arena_max=1:glibc.malloc.mmap_threshold=33554432:\
    glibc.malloc.trim_threshold=4294967296:glibc.malloc.top_pad=16777216:glibc.malloc.hugetlb=1:\
    glibc.malloc.tcache_count=64";
/// Number of steps that are shown before the first difference between two runs.
const CONTEXT_STEPS: usize = 20;

/// A simulator binary that runs plans.
pub struct Runner {
    pub binary: PathBuf,
    /// The planted bug that is enabled.
    pub bug: Option<String>,
}

impl Runner {
    /// Uses the running binary, even if a build replaces its file.
    pub fn current_exe() -> Runner {
        Runner {
            binary: "/proc/self/exe".into(),
            bug: None,
        }
    }

    pub fn run(&self, plan: &Plan) -> Result<RunResult> {
        Ok(self.run_with_output(plan, "none")?.0)
    }

    /// Runs a plan, and also returns the output that `output_mode` selects: `log`, `steps` or `none`.
    pub fn run_with_output(&self, plan: &Plan, output_mode: &str) -> Result<(RunResult, String)> {
        let mut command = Command::new(&self.binary);
        command
            .args(["--here", output_mode])
            .env_clear()
            .env("GLIBC_TUNABLES", MALLOC_TUNABLES);
        command.envs(self.bug.iter().map(|bug| ("PLANTED", bug)));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let output = command.spawn().and_then(|mut child| {
            if let Some(mut stdin) = child.stdin.take() {
                stdin.write_all(plan.to_string().as_bytes())?;
            }
            child.wait_with_output()
        });
        let output = output.with_context(|| format!("cannot run {}", self.binary.display()))?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let (run_output, last_line) = stdout.trim_end().rsplit_once('\n').unwrap_or(("", &stdout));
        let run_result = serde_json::from_str(last_line).unwrap_or_else(|_| {
            let rule = match output.status.signal() {
                Some(libc::SIGPROF) => "liveness: a thread never waits".into(),
                Some(libc::SIGALRM) => {
                    "liveness: a thread is blocked outside the simulation".into()
                }
                _ => format!("the simulation has ended with {}", output.status),
            };
            let stderr = String::from_utf8_lossy(&output.stderr).into();
            RunResult {
                failure: Some(Failure { rule, page: stderr }),
                ..RunResult::default()
            }
        });
        Ok((run_result, run_output.into()))
    }

    /// Runs a plan twice. If the runs differ, the error shows the first step that differs.
    pub fn run_twice(&self, plan: &Plan) -> Result<RunResult> {
        let run_result = self.run(plan)?;
        if self.run(plan)? == run_result {
            return Ok(run_result);
        }
        let first = self.run_with_output(plan, "steps")?.1;
        let second = self.run_with_output(plan, "steps")?.1;
        let first: Vec<_> = first.lines().collect();
        let second: Vec<_> = second.lines().collect();
        let common_len = first
            .iter()
            .zip(&second)
            .take_while(|(first, second)| first == second)
            .count();
        let context = first[common_len.saturating_sub(CONTEXT_STEPS)..common_len].join("\n");
        let seed = plan.settings.seed;
        let first = first.get(common_len);
        let second = second.get(common_len);
        bail!("two runs of seed {seed} differ:\n{context}\n{first:?}\n{second:?}")
    }
}

/// Runs plans on all CPUs, and passes each result to `on_result` until it breaks.
pub fn run_all<T>(
    plans: impl Iterator<Item = Plan> + Send,
    run: impl Fn(&Plan) -> Result<RunResult> + Sync,
    mut on_result: impl FnMut(Plan, RunResult) -> ControlFlow<T>,
) -> Result<Option<T>> {
    let plans = &Mutex::new(plans);
    let run = &run;
    thread::scope(|scope| {
        let (sender, results) = mpsc::sync_channel(0);
        for cpu in 0..thread::available_parallelism().map_or(1, usize::from) {
            let sender = sender.clone();
            scope.spawn(move || {
                // A failure only slows the run down.
                let _ = system::pin_to_cpu(cpu);
                let next = || plans.lock().next();
                while let Some(plan) = next()
                    && sender.send((run(&plan), plan)).is_ok()
                {}
            });
        }
        drop(sender);
        for (run_result, plan) in results {
            if let ControlFlow::Break(value) = on_result(plan, run_result?) {
                return Ok(Some(value));
            }
        }
        Ok(None)
    })
}

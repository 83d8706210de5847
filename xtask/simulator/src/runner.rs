//! Runs plans, each in a process of its own: some state of std and tokio lasts as long as the process, and killed
//! members leave their memory.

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

/// One arena of large pages that never shrinks: only one thread runs at a time, and a run is short.
const ALLOCATOR: &str = "glibc.malloc.arena_max=1:glibc.malloc.mmap_threshold=33554432:\
    glibc.malloc.trim_threshold=4294967296:glibc.malloc.top_pad=16777216:glibc.malloc.hugetlb=1:\
    glibc.malloc.tcache_count=64";
/// Steps that are shown before the first difference of two runs.
const STEPS_SHOWN: usize = 20;

/// A simulator that runs plans.
pub struct Runner {
    pub program: PathBuf,
    /// The planted bug that is switched on.
    pub bug: Option<String>,
}

impl Runner {
    /// This program, even if a build replaces its file.
    pub fn this() -> Runner {
        Runner {
            program: "/proc/self/exe".into(),
            bug: None,
        }
    }

    pub fn run(&self, plan: &Plan) -> Result<RunResult> {
        Ok(self.printing(plan, "none")?.0)
    }

    /// Runs a plan. Also returns its `log`, its `steps`, or `none`.
    pub fn printing(&self, plan: &Plan, what: &str) -> Result<(RunResult, String)> {
        let mut command = Command::new(&self.program);
        command
            .args(["--here", what])
            .env_clear()
            .env("GLIBC_TUNABLES", ALLOCATOR);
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
        let output = output.with_context(|| format!("cannot run {}", self.program.display()))?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let (printed, last) = stdout.trim_end().rsplit_once('\n').unwrap_or(("", &stdout));
        let verdict = serde_json::from_str(last).unwrap_or_else(|_| {
            let rule = match output.status.signal() {
                Some(libc::SIGPROF) => "liveness: a thread never waits".into(),
                Some(libc::SIGALRM) => {
                    "liveness: a thread is blocked outside the simulation".into()
                }
                _ => format!("the simulation has ended with {}", output.status),
            };
            let page = String::from_utf8_lossy(&output.stderr).into();
            RunResult {
                failure: Some(Failure { rule, page }),
                ..RunResult::default()
            }
        });
        Ok((verdict, printed.into()))
    }

    /// Runs a plan twice. If the runs differ, the error shows the first step that does.
    pub fn twice(&self, plan: &Plan) -> Result<RunResult> {
        let verdict = self.run(plan)?;
        if self.run(plan)? == verdict {
            return Ok(verdict);
        }
        let first = self.printing(plan, "steps")?.1;
        let second = self.printing(plan, "steps")?.1;
        let first: Vec<_> = first.lines().collect();
        let second: Vec<_> = second.lines().collect();
        let same = first
            .iter()
            .zip(&second)
            .take_while(|(first, second)| first == second)
            .count();
        let before = first[same.saturating_sub(STEPS_SHOWN)..same].join("\n");
        let seed = plan.settings.seed;
        let first = first.get(same);
        let second = second.get(same);
        bail!("two runs of seed {seed} differ:\n{before}\n{first:?}\n{second:?}")
    }
}

/// Runs plans on all processors, and passes each result to `take` until that has found what it looks for.
pub fn run_all<T>(
    plans: impl Iterator<Item = Plan> + Send,
    run: impl Fn(&Plan) -> Result<RunResult> + Sync,
    mut take: impl FnMut(Plan, RunResult) -> ControlFlow<T>,
) -> Result<Option<T>> {
    let plans = &Mutex::new(plans);
    let run = &run;
    thread::scope(|scope| {
        let (sender, results) = mpsc::sync_channel(0);
        for processor in 0..thread::available_parallelism().map_or(1, usize::from) {
            let sender = sender.clone();
            scope.spawn(move || {
                // A failure costs only time.
                let _ = system::use_one_processor(processor);
                let next = || plans.lock().next();
                while let Some(plan) = next()
                    && sender.send((run(&plan), plan)).is_ok()
                {}
            });
        }
        drop(sender);
        for (verdict, plan) in results {
            if let ControlFlow::Break(found) = take(plan, verdict?) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    })
}

//! `cargo xtask nightly`: runs all long workflows, one after the other, and prints a table of their results.

use std::{
    env,
    fs::File,
    path::Path,
    time::{Duration, Instant},
};

use xtask::{
    arguments::Arguments,
    process::Process,
    workspace::{self, Outcome},
};

/// The workflows with their arguments.
const RUNS: [&str; 53] = [
    "interop",
    "crash --seed 1",
    "crash --seed 2",
    "crash --seed 3",
    "simulate --seeds 0..500 --twice",
    "simulate --seconds 3600",
    "simulate --planted",
    "simulate --replica --seeds 0..2000",
    "simulate --heal --seeds 0..5000",
    "simulate --mistakes --seeds 0..5000",
    "simulate --backup --seeds 0..2000",
    "soak",
    "soak space",
    "soak healing",
    "soak kubernetes",
    "clients",
    "clients faults",
    "suites",
    "suites proxy",
    "suites --release 3.7.3",
    "suites robustness --rounds 5",
    "suites robustness --rounds 5 --release 3.7.3",
    "compare",
    "compare certificates",
    "compare settings",
    "compare faults",
    "compare clients",
    "monitoring",
    "monitoring doctor",
    "monitoring layouts",
    "monitoring console",
    "monitoring lint",
    "monitoring idle",
    "failover",
    "api",
    "alone",
    "alone --minimal",
    "alone --light",
    "alone --abort",
    "fuzz --seconds 20",
    "bench",
    "bench tls",
    "bench kubernetes",
    "bench transport",
    "bench replica",
    "bench ranges",
    "bench watch",
    "bench lease",
    "bench store",
    "bench storms",
    "bench links",
    "pgo",
    "dist",
];
/// Time between two lines of progress.
const PROGRESS: Duration = Duration::from_secs(60);
/// Longest time for one workflow.
const DEADLINE: Duration = Duration::from_secs(3 * 3600);

/// Runs all of them, also after a failure.
pub fn nightly(args: Arguments) -> Outcome {
    args.end()?;
    let dir = workspace::folder("nightly")?;
    let (mut rows, mut failed) = (Vec::new(), 0);
    for name in RUNS {
        let (log, begun) = (
            dir.join(name.replace(' ', "-")).with_extension("log"),
            Instant::now(),
        );
        println!("== {name}");
        let outcome = run(name, &log);
        let result = if outcome.is_ok() { "passed" } else { "failed" };
        failed += usize::from(outcome.is_err());
        let seconds = begun.elapsed().as_secs();
        rows.push(format!(
            "{name:<44} {result:<8} {seconds:>5} s  {}",
            log.display()
        ));
        println!("{}", outcome.err().unwrap_or_else(|| result.into()));
    }
    println!("\n{}", rows.join("\n"));
    match failed {
        0 => Ok(()),
        _ => Err(format!("{failed} of {} workflows failed", RUNS.len())),
    }
}

/// Runs a workflow with its output in a file, and prints the last line of it every minute.
fn run(words: &str, log: &Path) -> Outcome {
    let unwritable = |error| format!("cannot write {}: {error}", log.display());
    let stdout = File::create(log).map_err(unwritable)?;
    let stderr = stdout.try_clone().map_err(unwritable)?;
    let this = env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    let mut command = workspace::program(this);
    command.args(words.split(' ')).stdout(stdout).stderr(stderr);
    let (mut process, begun) = (Process::start(&mut command)?, Instant::now());
    while begun.elapsed() < DEADLINE {
        let ended = process.wait(PROGRESS);
        let output = workspace::read(log)?;
        let last = output.lines().last().unwrap_or_default();
        match ended {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => return Err(format!("{status}: {last}")),
            Err(_) => println!("{:>4} min: {last}", begun.elapsed().as_secs() / 60),
        }
    }
    Err(format!("it did not end within {DEADLINE:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_is_in_the_file_and_the_result_is_that_of_the_program() {
        // In a test, the present program is libtest.
        let log = workspace::folder("nightly").unwrap().join("test.log");
        run("--list", &log).unwrap();
        assert!(workspace::read(&log).unwrap().contains("nightly::tests"));
        let error = run("--no-such-flag", &log).unwrap_err();
        assert!(error.contains("no-such-flag"), "{error}");
    }
}

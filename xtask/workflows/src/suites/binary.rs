//! Runs a Go test binary in its own network and PID namespaces, so that tests share no ports and leave no processes.

use std::{ffi::OsString, fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};

use crate::{process::Process, workspace};

/// Longest time for Go to end a late test.
const GRACE: Duration = Duration::from_secs(20);
/// Most characters of a failed test's reason.
const REASON_CHARS: usize = 400;
/// Source files that log during a test's cleanup, after the message that explains its failure.
const LOGGING: [&str; 2] = ["logger.go:", "feature_gate.go:"];
/// Runs a program in a network of its own, and ends all processes that it leaves behind.
const ALONE: &str = "unshare --net --pid --fork --kill-child --map-root-user";
/// Switches the loopback device of that network on, and becomes the program.
const START: &str = "ip link set lo up && exec \"$@\"";
/// The test that finds the host's address by looking up the route to a public address.
const NEEDS_ROUTE: &str = "TestEtcdPeerLocalAddr";
/// Like [`START`], but adds an address and a default route that stays inside the namespace. It uses the loopback device,
/// because not every kernel has dummy interfaces.
const START_WITH_ROUTE: &str = "ip link set lo up && ip address add 192.0.2.1/32 dev lo \
    && ip route add default dev lo src 192.0.2.1 && exec \"$@\"";

/// Checks that this machine can build and run test binaries. The error names what is missing.
pub fn check_prerequisites() -> Result<()> {
    ensure!(
        workspace::is_installed("go"),
        "Go is not installed, so the tests cannot be built"
    );
    let mut probe = workspace::command(ALONE);
    workspace::output_of(probe.args(["sh", "-c", START, "sh", "true"]))
        .map(drop)
        .context("the tests need `unshare`, `ip`, and root or user namespaces")
}

/// The output of `go test -c`, with the arguments and environment that point its tests at the server.
#[derive(Default)]
pub struct TestBinary {
    pub path: PathBuf,
    /// Holds the logs, and the working directory of each running test.
    pub dir: PathBuf,
    pub args: Vec<OsString>,
    pub env: Vec<(&'static str, OsString)>,
    /// Pairs of a test that depends on global state and an earlier test that sets that state.
    pub predecessors: &'static [(&'static str, &'static str)],
}

impl TestBinary {
    /// Lists the top-level tests whose names contain `filter`.
    pub fn list(&self, filter: &str) -> Result<Vec<String>> {
        let mut list = workspace::program(&self.path);
        // An empty pattern would run the tests.
        list.args(["-test.list", &format!("{filter}.*")]);
        let names = workspace::output_of(list.current_dir(&self.dir))?;
        let tests = names.lines().filter(|name| name.starts_with("Test"));
        Ok(tests.map(String::from).collect())
    }

    /// The pattern that selects one test, along with its predecessor if it needs one.
    pub fn pattern(&self, name: &str) -> String {
        match self.predecessors.iter().find(|(test, _)| *test == name) {
            Some((_, predecessor)) => format!("^({predecessor}|{name})$"),
            None => format!("^{name}$"),
        }
    }

    /// The file with the output of the last run under this name.
    pub fn log(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    /// Runs the tests that match a pattern, and returns their output, which is also kept in [`Self::log`].
    pub fn run(&self, name: &str, pattern: &str, deadline: Duration) -> Result<String> {
        let dir = self.dir.join(name);
        let log = self.log(name);
        // A socket's path must be short, and the target directory may be deep.
        let data = crate::tempdir()?;
        workspace::create_dir(&dir)?;
        let mut alone = workspace::command(ALONE);
        let start = if name == NEEDS_ROUTE {
            START_WITH_ROUTE
        } else {
            START
        };
        alone.args(["sh", "-c", start, "sh"]).arg(&self.path);
        alone.args(["-test.v", "-test.run", pattern]);
        alone.arg(format!("-test.timeout={}s", deadline.as_secs()));
        alone
            .args(&self.args)
            .env("TMPDIR", data.path())
            .envs(self.env.iter().cloned())
            .current_dir(&dir);
        workspace::log_to(&mut alone, &log)?;
        let ended = Process::start(&mut alone)?.wait(deadline + GRACE);
        // What the test leaves in its folder would fill the disk.
        let _ = fs::remove_dir_all(&dir);
        let output = workspace::read(&log)?;
        ended.map(|_| output)
    }
}

/// What a test that failed or was skipped says about it, in one line.
pub fn reason(output: &str) -> String {
    // A message begins with its file and line. So do the lines of a stack, but without a colon.
    let is_message = |line: &&str| {
        let mut words = line.split_whitespace();
        words.next().is_some_and(|place| {
            place.contains(".go:")
                && place.ends_with(':')
                && !LOGGING.iter().any(|file| place.starts_with(file))
        })
    };
    let mut lines = output.lines();
    let text = match output.split_once("Error:  ") {
        Some((_, error)) => error.split("Test:  ").next(),
        None => lines
            .clone()
            .find(|line| line.starts_with("panic: "))
            .or_else(|| lines.rfind(is_message)),
    };
    let words: Vec<_> = text.unwrap_or(output).split_whitespace().collect();
    words.join(" ").chars().take(REASON_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_of_a_failure_is_one_line() {
        let assertion = "\
=== RUN   TestA
    logger.go:146: 2026-01-01T00:00:00.000Z\tINFO\tstarting server...
    a_test.go:43: 
        \tError Trace:\t/tests/a_test.go:43
        \tError:      \tReceived unexpected error:
        \t            \tno leader
        \tTest:       \tTestA
--- FAIL: TestA (0.05s)
";
        assert_eq!(reason(assertion), "Received unexpected error: no leader");
        let fatal = "    a_test.go:9: 1 is not 2\n        /go/b.go:2 +0x4d\n    logger.go:146: closing server...\n--- FAIL: TestA (0.05s)\n";
        assert_eq!(reason(fatal), "a_test.go:9: 1 is not 2");
        let late = "panic: test timed out after 4m0s\n\ngoroutine 1:\n\ta_test.go:9 +0x4e5\n";
        assert_eq!(reason(late), "panic: test timed out after 4m0s");
    }
}

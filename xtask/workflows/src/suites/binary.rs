//! Runs a Go test binary in its own network and PID namespaces, so that tests share no ports and leave no processes.

use std::{ffi::OsString, fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};

use crate::{process::Process, workspace};

/// Extra time for Go to abort a test that has timed out.
const GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Maximum length of a failure reason, in characters.
const MAX_REASON_CHARS: usize = 400;
/// Source files that log during a test's cleanup, after the message that explains its failure.
const LOGGING_FILES: [&str; 2] = ["logger.go:", "feature_gate.go:"];
/// Runs a command in its own network namespace, and kills all processes that it leaves behind.
const UNSHARE: &str = "unshare --net --pid --fork --kill-child --map-root-user";
/// Brings up the namespace's loopback device, and execs the command.
const SETUP_SCRIPT: &str = "ip link set lo up && exec \"$@\"";
/// The test that finds the host's address by looking up the route to a public address.
const TEST_NEEDING_ROUTE: &str = "TestEtcdPeerLocalAddr";
/// Like [`SETUP_SCRIPT`], but adds an address and a default route that stays inside the namespace. It uses the loopback device,
/// because not every kernel has dummy interfaces.
const SETUP_SCRIPT_WITH_ROUTE: &str = "ip link set lo up && ip address add 192.0.2.1/32 dev lo \
    && ip route add default dev lo src 192.0.2.1 && exec \"$@\"";

/// Checks that this machine can build and run test binaries. The error names what is missing.
pub fn check_prerequisites() -> Result<()> {
    ensure!(
        workspace::is_installed("go"),
        "Go is not installed, so the tests cannot be built"
    );
    let mut probe = workspace::command(UNSHARE);
    workspace::output_of(probe.args(["sh", "-c", SETUP_SCRIPT, "sh", "true"]))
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
        let mut list = workspace::new_command(&self.path);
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
    pub fn run(&self, name: &str, pattern: &str, timeout: Duration) -> Result<String> {
        let dir = self.dir.join(name);
        let log = self.log(name);
        // A socket's path must be short, and the target directory may be deep.
        let temp_dir = crate::tempdir()?;
        workspace::create_dir(&dir)?;
        let mut command = workspace::command(UNSHARE);
        let setup_script = if name == TEST_NEEDING_ROUTE {
            SETUP_SCRIPT_WITH_ROUTE
        } else {
            SETUP_SCRIPT
        };
        command
            .args(["sh", "-c", setup_script, "sh"])
            .arg(&self.path);
        command.args(["-test.v", "-test.run", pattern]);
        command.arg(format!("-test.timeout={}s", timeout.as_secs()));
        command
            .args(&self.args)
            .env("TMPDIR", temp_dir.path())
            .envs(self.env.iter().cloned())
            .current_dir(&dir);
        workspace::log_to(&mut command, &log)?;
        let exit_result = Process::start(&mut command)?.wait(timeout + GRACE_PERIOD);
        // The files that a test leaves in its directory would fill the disk.
        let _ = fs::remove_dir_all(&dir);
        let output = workspace::read(&log)?;
        exit_result.map(|_| output)
    }
}

/// Extracts the reason why a test failed or was skipped, as one line.
pub fn failure_reason(output: &str) -> String {
    // A message starts with its file and line. So do the lines of a stack trace, but without a trailing colon.
    let is_message = |line: &&str| {
        let mut words = line.split_whitespace();
        words.next().is_some_and(|location| {
            location.contains(".go:")
                && location.ends_with(':')
                && !LOGGING_FILES.iter().any(|file| location.starts_with(file))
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
    words.join(" ").chars().take(MAX_REASON_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_reason_is_extracted_as_one_line() {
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
        assert_eq!(
            failure_reason(assertion),
            "Received unexpected error: no leader"
        );
        let fatal_output = "    a_test.go:9: 1 is not 2\n        /go/b.go:2 +0x4d\n    logger.go:146: closing server...\n--- FAIL: TestA (0.05s)\n";
        assert_eq!(failure_reason(fatal_output), "a_test.go:9: 1 is not 2");
        let timeout_output =
            "panic: test timed out after 4m0s\n\ngoroutine 1:\n\ta_test.go:9 +0x4e5\n";
        assert_eq!(
            failure_reason(timeout_output),
            "panic: test timed out after 4m0s"
        );
    }
}

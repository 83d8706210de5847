//! A release of etcd's tests: the folder with the programs that they start, and how a test program runs.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};

use crate::{go_etcd, process::Process, workspace};

/// The folder in which the suite `robustness` keeps the data of failed tests.
pub const FAILED: &str = "failed";
/// Longest time for Go to end a late test.
const GRACE: Duration = Duration::from_secs(20);
/// Most characters of a failed test's reason.
const REASON_CHARS: usize = 400;
/// Runs a program in a network of its own, and ends all processes that it leaves behind.
const ALONE: &str = "unshare --net --pid --fork --kill-child --map-root-user";
/// Switches the loopback device of that network on, and becomes the program.
const START: &str = "ip link set lo up && exec \"$@\"";

/// Adds the output of all programs to that of the test.
const VERBOSE: (&str, &str) = ("EXPECT_DEBUG", "true");

/// The settings of the servers that are not their defaults. The compatibility page has the reason for each.
fn settings(version: &str) -> [(&str, &str); 2] {
    [
        ("ETCD_BCRYPT_COST", "4"),
        ("ETCD_ANNOUNCED_SERVER_VERSION", version),
    ]
}

/// A release of the tests.
pub struct Release {
    pub version: &'static str,
    /// Its folder in the target directory.
    pub dir: PathBuf,
}

impl Release {
    /// Uses a folder below `target/suites`.
    pub fn new(version: &'static str, folder: &str) -> Result<Release> {
        let dir = workspace::folder(&format!("suites/{folder}"))?;
        workspace::create_dir(&dir.join("bin"))?;
        Ok(Release { version, dir })
    }

    /// Puts a program into the folder where the tests look for it.
    pub fn link(&self, name: &str, program: &Path) -> Result<()> {
        let link = self.dir.join("bin").join(name);
        // There is none before the first run.
        let _ = fs::remove_file(&link);
        symlink(program, &link).with_context(|| format!("cannot link {}", link.display()))
    }

    /// Builds the test program of a suite.
    pub fn build(&self, suite: &str) -> Result<PathBuf> {
        let module = format!("etcd-{}", self.version);
        let (package, _) = go_etcd::suite_package(suite);
        println!("== {suite}, etcd {}", self.version);
        let program = go_etcd::build_suite(self.version, suite, &self.dir)?;
        let sources =
            workspace::output_of(go_etcd::go(&module, "list -f {{.Dir}}")?.arg(&package))?;
        // The tests look for certificates beside the folder in which they run.
        let certificates = Path::new(sources.trim()).with_file_name("fixtures");
        let mut copy = workspace::command("cp -r --no-preserve=mode");
        workspace::run(copy.arg(certificates).arg(&self.dir))?;
        Ok(program)
    }

    /// Runs the tests that match a pattern, and returns their output. It is also in the file `name`.log.
    pub fn run(
        &self,
        program: &Path,
        name: &str,
        pattern: &str,
        deadline: Duration,
    ) -> Result<String> {
        let dir = self.dir.join(name);
        let log = self.dir.join(format!("{name}.log"));
        // A socket's path must be short, and the target directory may be deep.
        let data = crate::tempdir()?;
        workspace::create_dir(&dir)?;
        let mut alone = workspace::command(ALONE);
        alone.args(["sh", "-c", START, "sh"]).arg(program);
        alone.args(["-test.v", "-test.run", pattern]);
        alone.arg(format!("-test.timeout={}s", deadline.as_secs()));
        alone.arg("-bin-dir").arg(self.dir.join("bin"));
        alone
            .env("TMPDIR", data.path())
            .envs([VERBOSE])
            .envs(settings(self.version))
            .env("RESULTS_DIR", self.dir.join(FAILED))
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
            place.contains(".go:") && place.ends_with(':') && !place.starts_with("logger.go:")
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
    fn the_page_names_each_setting() {
        let page = workspace::root().join("node-bin/docs/compatibility.md");
        let page = workspace::read(&page).unwrap();
        for (name, value) in settings("RELEASE") {
            assert!(page.contains(&format!("| `{name}={value}` |")), "{name}");
        }
    }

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

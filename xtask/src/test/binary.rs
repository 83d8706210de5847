//! A test binary built by cargo: lists its tests with their requirements, and builds the command to run one.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::workspace;

use super::pool::Job;

pub struct TestBinary {
    /// Its root source file, relative to the workspace.
    source: PathBuf,
    executable: PathBuf,
    package_dir: PathBuf,
}

impl TestBinary {
    /// Returns `None` if the cargo artifact is not a test binary.
    pub fn new(artifact: &Value) -> Option<TestBinary> {
        let source = Path::new(artifact["target"]["src_path"].as_str()?);
        let binary = TestBinary {
            source: source
                .strip_prefix(workspace::root())
                .unwrap_or(source)
                .into(),
            executable: artifact["executable"].as_str()?.into(),
            package_dir: Path::new(artifact["manifest_path"].as_str()?)
                .parent()?
                .into(),
        };
        (artifact["profile"]["test"] == true).then_some(binary)
    }

    /// Returns the tests of both tiers by name, with the requirement of each second-tier test.
    pub fn tests(&self) -> Result<BTreeMap<String, Option<String>>> {
        let mut tests = BTreeMap::new();
        let ignored = self.list(&["--ignored"])?;
        for name in self.list(&[])? {
            if !ignored.contains(&name) {
                tests.insert(name, None);
            } else if let Some(requirement) = self.requirement(&name)? {
                tests.insert(name, Some(requirement));
            }
        }
        Ok(tests)
    }

    pub fn job(&self, test: &str) -> Job {
        Job {
            name: format!("{} {test}", self.source.display()),
            // Captured output would be lost if the test hangs.
            command: self.command(&["--exact", test, "--include-ignored", "--nocapture"]),
        }
    }

    fn list(&self, options: &[&str]) -> Result<Vec<String>> {
        let lines = workspace::output_of(self.command(&["--list"]).args(options))?;
        let names = lines.lines().filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(Into::into).collect())
    }

    /// Returns what an ignored test needs. libtest prints the ignore reason only when it is asked to run the test.
    fn requirement(&self, test: &str) -> Result<Option<String>> {
        let output = workspace::output_of(&mut self.command(&["--exact", test]))?;
        let (_, reason) = (output
            .lines()
            .find_map(|line| line.split_once(" ... ignored, ")))
        .with_context(|| {
            format!("{test} is ignored without a reason; write #[ignore = \"needs …\"]")
        })?;
        Ok(reason.strip_prefix("needs ").map(Into::into))
    }

    /// Returns a command that runs the binary in the same working directory as cargo would.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = workspace::new_command(&self.executable);
        command.args(arguments).current_dir(&self.package_dir);
        command.env("CARGO_MANIFEST_DIR", &self.package_dir);
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn artifact(is_test: bool, executable: &Path) -> Value {
        let root = workspace::root();
        serde_json::json!({
            "manifest_path": root.join("kvstore/Cargo.toml"),
            "target": { "src_path": root.join("kvstore/tests/model.rs") },
            "profile": { "test": is_test },
            "executable": executable,
        })
    }

    #[test]
    fn only_test_artifacts_are_run_and_each_runs_in_its_package_directory() {
        let job = TestBinary::new(&artifact(true, "model".as_ref()))
            .unwrap()
            .job("a::b");
        assert_eq!(job.name, "kvstore/tests/model.rs a::b");
        let dir = workspace::root().join("kvstore");
        assert_eq!(job.command.get_current_dir(), Some(dir.as_path()));
        assert!(TestBinary::new(&artifact(false, "model".as_ref())).is_none());
        assert!(TestBinary::new(&serde_json::json!({ "reason": "build-finished" })).is_none());
    }

    #[test]
    fn test_tiers_are_read_from_real_libtest_output() {
        let dir = workspace::target_subdir("tmp/tiers").unwrap();
        let source = r#"
            #[test] fn first() {}
            #[test] #[ignore = "needs Go"] fn second() { panic!("no Go") }
            #[test] #[ignore = "a measurement"] fn neither() {}"#;
        workspace::write(&dir.join("tiers.rs"), source).unwrap();
        workspace::run(workspace::command("rustc --test tiers.rs").current_dir(&dir)).unwrap();
        let binary = TestBinary::new(&artifact(true, &dir.join("tiers"))).unwrap();
        let expected = [("first".into(), None), ("second".into(), Some("Go".into()))];
        assert_eq!(binary.tests().unwrap(), expected.into());
        let run = |test| workspace::output_of(&mut binary.job(test).command);
        assert!(run("first").unwrap().contains(" 1 passed"));
        assert!(run("second").unwrap_err().to_string().contains("no Go"));
    }
}

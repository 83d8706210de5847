//! A program with tests that cargo has built: lists its tests with their needs, and starts one of them.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::workspace;

use super::pool::Job;

pub struct Program {
    /// Its root source file, relative to the workspace.
    source: PathBuf,
    executable: PathBuf,
    package: PathBuf,
}

impl Program {
    /// `None` if this artifact of cargo has no tests.
    pub fn new(artifact: &Value) -> Option<Program> {
        let source = Path::new(artifact["target"]["src_path"].as_str()?);
        let program = Program {
            source: source
                .strip_prefix(workspace::root())
                .unwrap_or(source)
                .into(),
            executable: artifact["executable"].as_str()?.into(),
            package: Path::new(artifact["manifest_path"].as_str()?)
                .parent()?
                .into(),
        };
        (artifact["profile"]["test"] == true).then_some(program)
    }

    /// The names of the tests of both tiers. Those of the second come with what they need.
    pub fn tests(&self) -> Result<BTreeMap<String, Option<String>>> {
        let mut tests = BTreeMap::new();
        let ignored = self.list(&["--ignored"])?;
        for name in self.list(&[])? {
            if !ignored.contains(&name) {
                tests.insert(name, None);
            } else if let Some(need) = self.need(&name)? {
                tests.insert(name, Some(need));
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

    /// libtest prints why a test is ignored only when it is asked to run it.
    fn need(&self, test: &str) -> Result<Option<String>> {
        let output = workspace::output_of(&mut self.command(&["--exact", test]))?;
        let (_, reason) = (output
            .lines()
            .find_map(|line| line.split_once(" ... ignored, ")))
        .with_context(|| {
            format!("{test} is ignored without a reason; write #[ignore = \"needs …\"]")
        })?;
        Ok(reason.strip_prefix("needs ").map(Into::into))
    }

    /// The program in the folder in which cargo would run it.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = workspace::program(&self.executable);
        command.args(arguments).current_dir(&self.package);
        command.env("CARGO_MANIFEST_DIR", &self.package);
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
    fn only_programs_with_tests_run_and_where_cargo_runs_them() {
        let job = Program::new(&artifact(true, "model".as_ref()))
            .unwrap()
            .job("a::b");
        assert_eq!(job.name, "kvstore/tests/model.rs a::b");
        let dir = workspace::root().join("kvstore");
        assert_eq!(job.command.get_current_dir(), Some(dir.as_path()));
        assert!(Program::new(&artifact(false, "model".as_ref())).is_none());
        assert!(Program::new(&serde_json::json!({ "reason": "build-finished" })).is_none());
    }

    #[test]
    fn the_real_libtest_tells_the_tier_of_each_test() {
        let dir = workspace::folder("tmp/tiers").unwrap();
        let source = r#"
            #[test] fn first() {}
            #[test] #[ignore = "needs Go"] fn second() { panic!("no Go") }
            #[test] #[ignore = "a measurement"] fn neither() {}"#;
        workspace::write(&dir.join("tiers.rs"), source).unwrap();
        workspace::run(workspace::command("rustc --test tiers.rs").current_dir(&dir)).unwrap();
        let program = Program::new(&artifact(true, &dir.join("tiers"))).unwrap();
        let expected = [("first".into(), None), ("second".into(), Some("Go".into()))];
        assert_eq!(program.tests().unwrap(), expected.into());
        let run = |test| workspace::output_of(&mut program.job(test).command);
        assert!(run("first").unwrap().contains(" 1 passed"));
        assert!(run("second").unwrap_err().to_string().contains("no Go"));
    }
}

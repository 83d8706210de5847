//! A release of etcd's tests: the folder with the programs that they start, and the settings that they run with.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use super::binary::TestBinary;
use crate::{go_etcd, workspace};

/// The folder in which the suite `robustness` keeps the data of failed tests.
pub const FAILED: &str = "failed";
/// Adds the output of all programs to that of the test.
const VERBOSE: (&str, &str) = ("EXPECT_DEBUG", "true");

/// The settings of the servers that are not their defaults. The compatibility page has the reason for each.
fn settings(version: &str) -> [(&'static str, &str); 2] {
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
    pub fn build(&self, suite: &str) -> Result<TestBinary> {
        let module = format!("etcd-{}", self.version);
        let (package, _) = go_etcd::suite_package(suite);
        println!("== {suite}, etcd {}", self.version);
        let path = go_etcd::build_suite(self.version, suite, &self.dir)?;
        let sources =
            workspace::output_of(go_etcd::go(&module, "list -f {{.Dir}}")?.arg(&package))?;
        // The tests look for certificates beside the folder in which they run.
        let certificates = Path::new(sources.trim()).with_file_name("fixtures");
        let mut copy = workspace::command("cp -r --no-preserve=mode");
        workspace::run(copy.arg(certificates).arg(&self.dir))?;
        let mut env = vec![("RESULTS_DIR", self.dir.join(FAILED).into())];
        let fixed = settings(self.version).into_iter().chain([VERBOSE]);
        env.extend(fixed.map(|(name, value)| (name, value.into())));
        Ok(TestBinary {
            path,
            dir: self.dir.clone(),
            args: vec!["-bin-dir".into(), self.dir.join("bin").into()],
            env,
            predecessors: &[],
        })
    }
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
}

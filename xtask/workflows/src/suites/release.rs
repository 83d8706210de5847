//! The environment for running the test suites of one etcd release: the directory of binaries that the tests start, and
//! the server settings that they use.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use super::binary::TestBinary;
use crate::{go_etcd, workspace};

/// The directory in which the `robustness` suite saves the data of failed tests.
pub const FAILED_DIR: &str = "failed";
/// Includes the output of all binaries in the test's output.
const VERBOSE_ENV_VAR: (&str, &str) = ("EXPECT_DEBUG", "true");

/// The non-default server settings. The compatibility page explains each of them.
fn settings(version: &str) -> [(&'static str, &str); 2] {
    [
        ("ETCD_BCRYPT_COST", "4"),
        ("ETCD_ANNOUNCED_SERVER_VERSION", version),
    ]
}

/// A release of the tests.
pub struct Release {
    pub version: &'static str,
    /// Its directory under the target directory.
    pub dir: PathBuf,
}

impl Release {
    /// Uses a directory under `target/suites`.
    pub fn new(version: &'static str, dir_name: &str) -> Result<Release> {
        let dir = workspace::target_subdir(&format!("suites/{dir_name}"))?;
        workspace::create_dir(&dir.join("bin"))?;
        Ok(Release { version, dir })
    }

    /// Links a binary into the directory where the tests look for it.
    pub fn link(&self, name: &str, binary: &Path) -> Result<()> {
        let link = self.dir.join("bin").join(name);
        // The link does not exist before the first run.
        let _ = fs::remove_file(&link);
        symlink(binary, &link).with_context(|| format!("cannot link {}", link.display()))
    }

    /// Builds the test binary of a suite.
    pub fn build(&self, suite: &str) -> Result<TestBinary> {
        let module = format!("etcd-{}", self.version);
        let (package, _) = go_etcd::suite_package(suite);
        println!("== {suite}, etcd {}", self.version);
        let path = go_etcd::build_suite(self.version, suite, &self.dir)?;
        let sources =
            workspace::output_of(go_etcd::go_command(&module, "list -f {{.Dir}}")?.arg(&package))?;
        // The tests look for certificates next to their working directory.
        let certificates = Path::new(sources.trim()).with_file_name("fixtures");
        let mut copy = workspace::command("cp -r --no-preserve=mode");
        workspace::run(copy.arg(certificates).arg(&self.dir))?;
        let mut env = vec![("RESULTS_DIR", self.dir.join(FAILED_DIR).into())];
        let fixed_vars = settings(self.version).into_iter().chain([VERBOSE_ENV_VAR]);
        env.extend(fixed_vars.map(|(name, value)| (name, value.into())));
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
    fn the_compatibility_page_documents_each_setting() {
        let page = workspace::root().join("node-bin/docs/compatibility.md");
        let page = workspace::read(&page).unwrap();
        for (name, value) in settings("RELEASE") {
            assert!(page.contains(&format!("| `{name}={value}` |")), "{name}");
        }
    }
}

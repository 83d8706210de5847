//! Drives Chromium with the script in `xtask/peers/browser/`, and lints and type-checks the page's scripts.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::workspace;

/// A directory with that script, its packages, and a copy of the page.
pub struct Browser {
    dir: PathBuf,
    chromium: String,
}

/// Lints the scripts, and checks their types. It needs no browser.
pub fn lint() -> Result<()> {
    let Some(dir) = workspace::or_skip(install())? else {
        return Ok(());
    };
    for line in [
        "npx --no-install eslint --max-warnings=0 .",
        "npx --no-install tsc",
    ] {
        workspace::run(workspace::command(line).current_dir(&dir))?;
    }
    println!("the scripts of the console pass the linter and the type checker");
    Ok(())
}

fn install() -> Result<PathBuf> {
    let dir = workspace::target_subdir("monitoring/browser")?;
    workspace::run(workspace::command("rm -rf").arg(dir.join("page")))?;
    workspace::run(
        workspace::command("cp -R xtask/peers/browser/. node-bin/console/page").arg(&dir),
    )?;
    let mut install =
        workspace::command("npm ci --ignore-scripts --no-audit --no-fund --prefer-offline");
    workspace::output_of(install.current_dir(&dir)).context("this needs Node.js and npm")?;
    Ok(dir)
}

impl Browser {
    pub fn obtain() -> Result<Browser> {
        let output =
            workspace::output_of(workspace::new_command("sh").args(["-c", "command -v chromium"]));
        let chromium = output
            .ok()
            .context("this needs Chromium: apt install chromium")?;
        Ok(Browser {
            dir: install()?,
            chromium: chromium.trim().into(),
        })
    }

    /// Tests a member's console, and saves screenshots of the scene. Unless it is empty, `member_list` is pasted to
    /// supply the member names.
    pub fn check(
        &self,
        scene: &str,
        member_url: &str,
        member_list: &str,
        expected: &[[&str; 2]],
    ) -> Result<()> {
        let screenshot_prefix = workspace::target_subdir("monitoring/pictures")?.join(scene);
        workspace::run(
            self.node_command("check", member_url, &screenshot_prefix, expected)
                .env("MEMBER_LIST", member_list),
        )?;
        println!(
            "{scene}: as expected, accessible, and usable by keyboard; see {}-*.png",
            screenshot_prefix.display()
        );
        Ok(())
    }

    /// Saves a screenshot of a member's console.
    pub fn screenshot(&self, member_url: &str, file: &Path, expected: &[[&str; 2]]) -> Result<()> {
        workspace::run(&mut self.node_command("picture", member_url, file, expected))
    }

    /// Builds a `main.js` command. Each subcommand waits until, for each expected selector, an element has the expected
    /// text.
    fn node_command(
        &self,
        subcommand: &str,
        member_url: &str,
        file: &Path,
        expected: &[[&str; 2]],
    ) -> Command {
        let mut node =
            workspace::command(&format!("node main.js {subcommand} {member_url}/console"));
        node.arg(file).args(expected.concat());
        node.current_dir(&self.dir).env("CHROMIUM", &self.chromium);
        node
    }
}

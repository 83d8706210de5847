//! Chromium with the program in `xtask/peers/browser/`, and the linter and type checker of the page's scripts.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::workspace;

/// A folder with that program, its packages, and a copy of the page.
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
    let dir = workspace::folder("monitoring/browser")?;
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
        let found =
            workspace::output_of(workspace::program("sh").args(["-c", "command -v chromium"]));
        let chromium = found
            .ok()
            .context("this needs Chromium: apt install chromium")?;
        Ok(Browser {
            dir: install()?,
            chromium: chromium.trim().into(),
        })
    }

    /// Tests the console of a member, and writes pictures of the scene. `list` is pasted for the names, unless it is empty.
    pub fn check(
        &self,
        scene: &str,
        member_url: &str,
        list: &str,
        expected: &[[&str; 2]],
    ) -> Result<()> {
        let pictures = workspace::folder("monitoring/pictures")?.join(scene);
        workspace::run(
            self.node("check", member_url, &pictures, expected)
                .env("MEMBER_LIST", list),
        )?;
        println!(
            "{scene}: as expected, accessible, and usable by keyboard; see {}-*.png",
            pictures.display()
        );
        Ok(())
    }

    /// Writes a picture of the console of a member.
    pub fn picture(&self, member_url: &str, file: &Path, expected: &[[&str; 2]]) -> Result<()> {
        workspace::run(&mut self.node("picture", member_url, file, expected))
    }

    /// A verb of `main.js`. Each waits until an element of each selector has its text.
    fn node(&self, verb: &str, member_url: &str, file: &Path, expected: &[[&str; 2]]) -> Command {
        let mut node = workspace::command(&format!("node main.js {verb} {member_url}/console"));
        node.arg(file).args(expected.concat());
        node.current_dir(&self.dir).env("CHROMIUM", &self.chromium);
        node
    }
}

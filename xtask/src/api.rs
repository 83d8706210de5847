//! `cargo xtask api [--since REVISION] [--new]`: fails if a change of the public API breaks callers.
//!
//! Rustdoc describes the published crates of the older revision and of the working tree, with all features. Each
//! description becomes a list of facts, and every old fact must still hold. An item may move, also to another crate, if
//! its old paths still lead to it. Paths that the documentation hides count too.

mod crates;
mod facts;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;
use xtask::{
    arguments::Arguments,
    workspace::{self, Outcome},
};

use self::{crates::Crates, facts::facts};

/// The script that cargo runs in place of rustdoc.
const RUSTDOC: &str = "xtask/src/api/rustdoc.sh";

/// Compares the working tree with a revision: by default the last tag, or `origin/main` if there is no tag.
pub fn api(mut args: Arguments) -> Outcome {
    let (since, shows_new) = (args.option::<String>("--since")?, args.flag("--new"));
    args.end()?;
    let root = workspace::root();
    let since = since
        .or_else(|| git(&root, "describe --tags --abbrev=0").ok())
        .unwrap_or_else(|| "origin/main".into());
    let commit = git(&root, &format!("rev-parse --verify {since}^{{commit}}"))?;

    // Paths in the standard library differ between compilers, so each compiler has its own description.
    let compiler = workspace::output_of(&mut workspace::command("rustc --version"))?;
    let compiler = compiler.split(' ').nth(1).unwrap_or_default();
    let old = workspace::folder("api")?.join(format!("{commit}-{compiler}"));
    if !old.is_dir() {
        describe(&check_out(&commit)?, &old)?;
    }
    let new = workspace::folder("api")?.join("now");
    describe(&root, &new)?;

    let (old, new) = compare(&read(&old)?, &read(&new)?);
    let (broken, added) = (&old - &new, &new - &old);
    broken.iter().for_each(|fact| println!("- {fact}"));
    // A changed item is on both sides.
    let changed: BTreeSet<&str> = broken.iter().map(|fact| subject(fact)).collect();
    let is_shown = |fact: &&String| shows_new || changed.contains(subject(fact));
    for fact in added.iter().filter(is_shown) {
        println!("+ {fact}");
    }
    let (all, added) = (old.len(), added.len());
    match broken.len() {
        0 => println!("no change breaks the {all} facts of the API at {since}; {added} are new"),
        count => return Err(format!("{count} of {all} facts at {since} no longer hold")),
    }
    Ok(())
}

/// The facts of both sides, with the same names for the same items.
fn compare(old: &[Value], new: &[Value]) -> (BTreeSet<String>, BTreeSet<String>) {
    let (old, new) = (Crates::new(old), Crates::new(new));
    (facts(&old, &old), facts(&new, &old))
}

/// The path with which a fact begins.
fn subject(fact: &str) -> &str {
    fact.split(' ').next().unwrap_or(fact)
}

/// Checks out a commit in the target directory and returns the folder. The working tree is not touched.
fn check_out(commit: &str) -> Outcome<PathBuf> {
    let folder = workspace::target().join("api/source");
    if !folder.is_dir() {
        let mut clone = workspace::command("git clone --quiet --shared --no-checkout .");
        workspace::run(clone.arg(&folder))?;
    }
    git(&folder, &format!("checkout -q --force --detach {commit}"))?;
    Ok(folder)
}

/// Fills a folder with rustdoc's JSON for each published library of a workspace, with the package's features added.
/// The folder exists only if it is complete.
fn describe(source: &Path, folder: &Path) -> Outcome {
    let libraries: Vec<_> = workspace::packages(source)?
        .into_iter()
        .filter(|package| package.is_published)
        .filter_map(|package| Some((package.library?, package.features)))
        .collect();
    let (output, partial) = (
        workspace::target().join("doc"),
        folder.with_file_name("partial"),
    );
    // None of these exists before the first run. Cargo runs rustdoc again for a crate whose pages are missing.
    let pages = libraries.iter().map(|(name, _)| output.join(name));
    for stale in pages.chain([folder.into(), partial.clone()]) {
        let _ = fs::remove_dir_all(stale);
    }

    let mut cargo = workspace::cargo(workspace::DOCUMENT);
    cargo
        .current_dir(source)
        .env("CARGO_TARGET_DIR", workspace::target())
        .env("RUSTDOC", workspace::root().join(RUSTDOC));
    if source != workspace::root() {
        // Both trees share the builds of dependencies. Cargo keeps builds of the workspace's own crates apart by their
        // wrapper; without one, it would take those of one tree for the other.
        cargo.env("RUSTC_WORKSPACE_WRAPPER", "env");
    }
    workspace::run(&mut cargo)?;

    let cannot = |error| format!("cannot create {}: {error}", folder.display());
    fs::create_dir(&partial).map_err(cannot)?;
    for (name, features) in libraries {
        let file = format!("{name}.json");
        let (json, features) = (workspace::read(&output.join(&file))?, Value::from(features));
        let rest = json.strip_prefix('{').unwrap_or_default();
        let json = format!(r#"{{"features":{features},{rest}"#);
        workspace::write(&partial.join(file), json)?;
    }
    fs::rename(partial, folder).map_err(cannot)
}

/// Reads the descriptions in a folder.
fn read(folder: &Path) -> Outcome<Vec<Value>> {
    let cannot =
        |error: &dyn std::error::Error| format!("cannot read {}: {error}", folder.display());
    let files = fs::read_dir(folder).map_err(|error| cannot(&error))?;
    files
        .map(|file| {
            let json = workspace::read(&file.map_err(|error| cannot(&error))?.path())?;
            serde_json::from_str(&json).map_err(|error| cannot(&error))
        })
        .collect()
}

/// Runs git in a folder and returns the line that it printed.
fn git(folder: &Path, words: &str) -> Outcome<String> {
    let mut git = workspace::command(&format!("git {words}"));
    workspace::output_of(git.current_dir(folder)).map(|line| line.trim().into())
}

//! `cargo xtask api [--since REVISION] [--new]`: fails if a change of the public API breaks callers.
//!
//! Rustdoc describes the published crates of the older revision and of the working tree, with all features. Each
//! description becomes a list of facts, and every old fact must still hold. An item may move, also to another crate, if
//! its old paths still lead to it.
//!
//! An item with `#[doc(hidden)]` is for sibling crates and may change, unless [`FIRST_RELEASE`] has it. The same
//! goes for the paths and features of a crate that sets `package.metadata.api.internal`: its items count only where
//! another crate re-exports them.
//!
//! The comparison is made with all features on, so it does not see an item that has moved behind a feature. It does not
//! compare the values of constants, the methods of types that have no public path, or whether the future of an `async
//! fn` is `Send`.

mod crates;
mod facts;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use xtask::workspace;

use self::{
    crates::Crates,
    facts::{Facts, facts},
};

/// All paths of this release hold, hidden or not. Hiding became a rule only after it.
const FIRST_RELEASE: &str = "ce58276";
/// The script that cargo runs in place of rustdoc.
const RUSTDOC: &str = "xtask/src/api/rustdoc.sh";

/// Compares the working tree with a revision: by default the last tag, else `origin/main`, else the first release.
pub fn api(since: Option<String>, shows_new: bool) -> Result<()> {
    let root = workspace::root();
    let since = since
        .or_else(|| git(&root, "describe --tags --abbrev=0").ok())
        .or_else(|| git(&root, "rev-parse --verify --abbrev-ref origin/main").ok())
        .unwrap_or_else(|| FIRST_RELEASE.into());
    let commit_of =
        |revision: &str| git(&root, &format!("rev-parse --verify {revision}^{{commit}}"));
    let commit = commit_of(&since)?;
    let first = commit_of(FIRST_RELEASE)?;
    let new = workspace::folder("api")?.join("now");
    describe(&root, &new)?;
    let new = read(&new)?;

    let closed = new_exhaustive_errors(&described_at(&commit)?, &new);
    ensure!(
        closed.is_empty(),
        "a new error enum must be able to grow; give `#[non_exhaustive]` to {}",
        closed.join(", ")
    );
    let first_release = check(
        FIRST_RELEASE,
        compare(&described_at(&first)?, &new, true),
        shows_new && commit == first,
    );
    if commit == first {
        return first_release;
    }
    check(
        &since,
        compare(&described_at(&commit)?, &new, false),
        shows_new,
    )
    .and(first_release)
}

/// Prints the facts of a revision that no longer hold, and fails if there are any.
fn check(revision: &str, (old, new): (Facts, Facts), shows_new: bool) -> Result<()> {
    let broken = missing(&old, &new);
    broken.iter().for_each(|fact| println!("- {fact}"));
    // A changed item is on both sides.
    let changed: BTreeSet<&str> = broken.iter().map(|fact| subject(fact)).collect();
    let added = missing(&new, &old);
    let is_documented = |fact: &&&str| !new[**fact];
    let is_shown =
        |fact: &&&str| shows_new && is_documented(fact) || changed.contains(subject(fact));
    for fact in added.iter().filter(is_shown) {
        println!("+ {fact}");
    }
    let all = old.len();
    let added = added.iter().filter(is_documented).count();
    match broken.len() {
        0 => println!("no change breaks the {all} facts of the API at {revision}; {added} are new"),
        count => {
            bail!("{count} of {all} facts at {revision} no longer hold");
        }
    }
    Ok(())
}

/// The old facts that must hold and all new ones, with the same names for the same items.
fn compare(old: &[Value], new: &[Value], holds_hidden: bool) -> (Facts, Facts) {
    let old = Crates::new(old);
    let new = Crates::new(new);
    let mut held = facts(&old, &old);
    held.retain(|_, is_hidden| holds_hidden || !*is_hidden);
    (held, facts(&new, &old))
}

/// The documented error enums of `new` that are exhaustive, and that `old` does not hold yet.
fn new_exhaustive_errors(old: &[Value], new: &[Value]) -> Vec<String> {
    let enums = |facts: &Facts| {
        let is_enum = |fact: &&String| fact.split(' ').nth(1) == Some("enum") && !facts[*fact];
        BTreeSet::from_iter(
            facts
                .keys()
                .filter(is_enum)
                .map(|fact| subject(fact).to_owned()),
        )
    };
    let (old, new) = compare(old, new, false);
    // The subject of an implementation goes on with its generics.
    let has = |name: &str, words: &str| {
        new.keys()
            .any(|fact| fact.contains(words) && fact.split([' ', '<', '[']).next() == Some(name))
    };
    let added = (&enums(&new) - &enums(&old)).into_iter();
    added
        .filter(|name| has(name, " implements core::error::Error") && has(name, " consists of "))
        .collect()
}

/// The facts that `others` lacks.
fn missing<'a>(facts: &'a Facts, others: &Facts) -> Vec<&'a str> {
    let missing = facts.keys().filter(|fact| !others.contains_key(*fact));
    missing.map(String::as_str).collect()
}

/// The descriptions of a commit. They are made once.
fn described_at(commit: &str) -> Result<Vec<Value>> {
    // Paths in the standard library differ between compilers, so each compiler has its own description.
    let compiler = workspace::output_of(&mut workspace::command("rustc --version"))?;
    let compiler = compiler.split(' ').nth(1).unwrap_or_default();
    let folder = workspace::folder("api")?.join(format!("{commit}-{compiler}"));
    if !folder.is_dir() {
        describe(&check_out(commit)?, &folder)?;
    }
    read(&folder)
}

/// The path with which a fact begins.
fn subject(fact: &str) -> &str {
    fact.split(' ').next().unwrap_or(fact)
}

/// Checks out a commit in the target directory and returns the folder. The working tree is not touched.
fn check_out(commit: &str) -> Result<PathBuf> {
    let folder = workspace::target().join("api/source");
    if !folder.is_dir() {
        let mut clone = workspace::command("git clone --quiet --shared --no-checkout .");
        workspace::run(clone.arg(&folder))?;
    }
    git(&folder, &format!("checkout -q --force --detach {commit}"))?;
    Ok(folder)
}

/// Fills a folder with rustdoc's JSON for each published library of a workspace, with the package's features and
/// its `internal` setting added. The folder exists only if it is complete.
fn describe(source: &Path, folder: &Path) -> Result<()> {
    let libraries: Vec<_> = workspace::packages(source)?
        .into_iter()
        .filter(|package| package.is_published)
        .filter_map(|package| Some((package.library?, package.features, package.is_internal)))
        .collect();
    let output = workspace::target().join("doc");
    let partial = folder.with_file_name("partial");
    // None of these exists before the first run. Cargo runs rustdoc again for a crate whose pages are missing.
    let pages = libraries.iter().map(|(name, ..)| output.join(name));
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
        // Releases up to `cf685a98` bring their `protoc`, and refuse a current one.
        cargo.env_remove("PROTOC");
    }
    workspace::run(&mut cargo)?;

    let cannot = || format!("cannot create {}", folder.display());
    fs::create_dir(&partial).with_context(cannot)?;
    for (name, features, is_internal) in libraries {
        let file = format!("{name}.json");
        let json = workspace::read(&output.join(&file))?;
        let features = Value::from(features);
        let rest = json.strip_prefix('{').unwrap_or_default();
        let json = format!(r#"{{"features":{features},"internal":{is_internal},{rest}"#);
        workspace::write(&partial.join(file), json)?;
    }
    fs::rename(partial, folder).with_context(cannot)
}

/// Reads the descriptions in a folder.
fn read(folder: &Path) -> Result<Vec<Value>> {
    let cannot = || format!("cannot read {}", folder.display());
    let files = fs::read_dir(folder).with_context(cannot)?;
    files
        .map(|file| {
            let json = workspace::read(&file.with_context(cannot)?.path())?;
            serde_json::from_str(&json).with_context(cannot)
        })
        .collect()
}

/// Runs git in a folder and returns the line that it printed.
fn git(folder: &Path, words: &str) -> Result<String> {
    let mut git = workspace::command(&format!("git {words}"));
    workspace::output_of(git.current_dir(folder)).map(|line| line.trim().into())
}

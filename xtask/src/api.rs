//! `cargo xtask api [--since REVISION] [--new]`: fails if a change to the public API would break callers.
//!
//! Rustdoc generates JSON for the published crates of the older revision and of the working tree, with all features
//! enabled. The JSON is turned into a list of facts, and every old fact must still hold. An item may move, even to
//! another crate, as long as its old paths still resolve to it.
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
    facts::{Facts, collect_facts},
};

/// All paths in this release must remain valid, hidden or not, because the rule for hidden items was only introduced
/// after it.
const FIRST_RELEASE: &str = "ce58276";
/// The script that cargo runs in place of rustdoc.
const RUSTDOC_WRAPPER: &str = "xtask/src/api/rustdoc.sh";

/// Compares the working tree with a revision: by default the last tag, else `origin/main`, else the first release.
pub fn api(since: Option<String>, show_new: bool) -> Result<()> {
    let root = workspace::root();
    let since = since
        .or_else(|| git(&root, "describe --tags --abbrev=0").ok())
        .or_else(|| git(&root, "rev-parse --verify --abbrev-ref origin/main").ok())
        .unwrap_or_else(|| FIRST_RELEASE.into());
    let resolve_commit =
        |revision: &str| git(&root, &format!("rev-parse --verify {revision}^{{commit}}"));
    let commit = resolve_commit(&since)?;
    let first_release_commit = resolve_commit(FIRST_RELEASE)?;
    let new_dir = workspace::target_subdir("api")?.join("now");
    generate_rustdoc_json(&root, &new_dir)?;
    let new = read_rustdoc_json(&new_dir)?;

    let exhaustive_errors = new_exhaustive_errors(&rustdoc_json_at(&commit)?, &new);
    ensure!(
        exhaustive_errors.is_empty(),
        "a new error enum must be able to grow; give `#[non_exhaustive]` to {}",
        exhaustive_errors.join(", ")
    );
    let first_release_result = check(
        FIRST_RELEASE,
        comparable_facts(&rustdoc_json_at(&first_release_commit)?, &new, true),
        show_new && commit == first_release_commit,
    );
    if commit == first_release_commit {
        return first_release_result;
    }
    check(
        &since,
        comparable_facts(&rustdoc_json_at(&commit)?, &new, false),
        show_new,
    )
    .and(first_release_result)
}

/// Prints the facts of a revision that no longer hold, and fails if there are any.
fn check(revision: &str, (old, new): (Facts, Facts), show_new: bool) -> Result<()> {
    let broken_facts = missing_facts(&old, &new);
    broken_facts.iter().for_each(|fact| println!("- {fact}"));
    // A changed item appears on both sides.
    let changed_paths: BTreeSet<&str> = broken_facts.iter().map(|fact| subject(fact)).collect();
    let added = missing_facts(&new, &old);
    let is_documented = |fact: &&&str| !new[**fact];
    let is_shown =
        |fact: &&&str| show_new && is_documented(fact) || changed_paths.contains(subject(fact));
    for fact in added.iter().filter(is_shown) {
        println!("+ {fact}");
    }
    let total = old.len();
    let added_count = added.iter().filter(is_documented).count();
    match broken_facts.len() {
        0 => {
            println!(
                "no change breaks the {total} facts of the API at {revision}; {added_count} are new"
            )
        }
        count => {
            bail!("{count} of {total} facts at {revision} no longer hold");
        }
    }
    Ok(())
}

/// Returns the old facts that must still hold and all new facts, using the same names for the same items.
fn comparable_facts(old: &[Value], new: &[Value], include_hidden: bool) -> (Facts, Facts) {
    let old = Crates::new(old);
    let new = Crates::new(new);
    let mut required_facts = collect_facts(&old, &old);
    required_facts.retain(|_, is_hidden| include_hidden || !*is_hidden);
    (required_facts, collect_facts(&new, &old))
}

/// The documented error enums in `new` that are exhaustive and that are not in `old` yet.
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
    let (old, new) = comparable_facts(old, new, false);
    // The subject of an impl is followed by its generics.
    let has_fact = |name: &str, needle: &str| {
        new.keys()
            .any(|fact| fact.contains(needle) && fact.split([' ', '<', '[']).next() == Some(name))
    };
    let added = (&enums(&new) - &enums(&old)).into_iter();
    added
        .filter(|name| {
            has_fact(name, " implements core::error::Error") && has_fact(name, " consists of ")
        })
        .collect()
}

/// The facts that are missing from `others`.
fn missing_facts<'a>(facts: &'a Facts, others: &Facts) -> Vec<&'a str> {
    let missing = facts.keys().filter(|fact| !others.contains_key(*fact));
    missing.map(String::as_str).collect()
}

/// Returns the rustdoc JSON for a commit. It is generated only once.
fn rustdoc_json_at(commit: &str) -> Result<Vec<Value>> {
    // Paths in the standard library differ between compiler versions, so the JSON is cached per compiler.
    let compiler = workspace::output_of(&mut workspace::command("rustc --version"))?;
    let compiler = compiler.split(' ').nth(1).unwrap_or_default();
    let dir = workspace::target_subdir("api")?.join(format!("{commit}-{compiler}"));
    if !dir.is_dir() {
        generate_rustdoc_json(&check_out(commit)?, &dir)?;
    }
    read_rustdoc_json(&dir)
}

/// The path at the start of a fact.
fn subject(fact: &str) -> &str {
    fact.split(' ').next().unwrap_or(fact)
}

/// Checks out a commit under the target directory and returns the checkout's path. The working tree is not touched.
fn check_out(commit: &str) -> Result<PathBuf> {
    let dir = workspace::target().join("api/source");
    if !dir.is_dir() {
        let mut clone = workspace::command("git clone --quiet --shared --no-checkout .");
        workspace::run(clone.arg(&dir))?;
    }
    git(&dir, &format!("checkout -q --force --detach {commit}"))?;
    Ok(dir)
}

/// Fills a directory with rustdoc's JSON for each published library of a workspace, adding the package's features and
/// its `internal` setting. The directory exists only once it is complete.
fn generate_rustdoc_json(source: &Path, dir: &Path) -> Result<()> {
    let libraries: Vec<_> = workspace::packages(source)?
        .into_iter()
        .filter(|package| package.is_published)
        .filter_map(|package| Some((package.library?, package.features, package.is_internal)))
        .collect();
    let output = workspace::target().join("doc");
    let partial_dir = dir.with_file_name("partial");
    // None of these exists before the first run. Cargo runs rustdoc again for a crate whose pages are missing.
    let pages = libraries.iter().map(|(name, ..)| output.join(name));
    for stale_dir in pages.chain([dir.into(), partial_dir.clone()]) {
        let _ = fs::remove_dir_all(stale_dir);
    }

    let mut cargo = workspace::cargo(workspace::DOC_ARGS);
    cargo
        .current_dir(source)
        .env("CARGO_TARGET_DIR", workspace::target())
        .env("RUSTDOC", workspace::root().join(RUSTDOC_WRAPPER));
    if source != workspace::root() {
        // Both trees share the builds of their dependencies. Cargo distinguishes builds of the workspace's own crates
        // by their wrapper; without one, it would mistake one tree's builds for the other's.
        cargo.env("RUSTC_WORKSPACE_WRAPPER", "env");
        // Releases up to `cf685a98` bundle their own `protoc`, and reject a current one.
        cargo.env_remove("PROTOC");
        // A release cannot be fixed for the lints of a later compiler.
        cargo.env("CARGO_BUILD_WARNINGS", "allow");
    }
    workspace::run(&mut cargo)?;

    let error_context = || format!("cannot create {}", dir.display());
    fs::create_dir(&partial_dir).with_context(error_context)?;
    for (name, features, is_internal) in libraries {
        let file = format!("{name}.json");
        let json = workspace::read(&output.join(&file))?;
        let features = Value::from(features);
        let rest = json.strip_prefix('{').unwrap_or_default();
        let json = format!(r#"{{"features":{features},"internal":{is_internal},{rest}"#);
        workspace::write(&partial_dir.join(file), json)?;
    }
    fs::rename(partial_dir, dir).with_context(error_context)
}

/// Reads the rustdoc JSON files in a directory.
fn read_rustdoc_json(dir: &Path) -> Result<Vec<Value>> {
    let error_context = || format!("cannot read {}", dir.display());
    let files = fs::read_dir(dir).with_context(error_context)?;
    files
        .map(|file| {
            let json = workspace::read(&file.with_context(error_context)?.path())?;
            serde_json::from_str(&json).with_context(error_context)
        })
        .collect()
}

/// Runs git in a directory and returns the line that it printed.
fn git(dir: &Path, args: &str) -> Result<String> {
    let mut git = workspace::command(&format!("git {args}"));
    workspace::output_of(git.current_dir(dir)).map(|line| line.trim().into())
}

//! `cargo xtask released`: checks that programs that follow the documentation of the last release still work.
//!
//! The release's doc tests are run, and its examples are compiled, with the libraries of the current test build.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result};
use xtask::workspace::{self, RELEASE_COMMIT};

/// The files that have documentation or examples of the libraries, as Git pathspecs.
const SOURCES: &str = "README.md node-bin/README.md node-bin/examples node-bin/client node-bin/embed kvstore raft-node \
    transport-core transport-http :!*/tests/* :!*/benches/* :!*/examples/*/*";

pub fn check() -> Result<()> {
    let git = |args: &str| workspace::output_of(&mut workspace::command(&format!("git {args}")));
    let dir = workspace::target_subdir("released")?;
    workspace::write(&dir.join("libraries"), library_args()?.join("\n"))?;
    let run = |tool: &str, file: &Path| {
        let mut command = workspace::command(&format!("{tool} --edition 2024 --cap-lints allow"));
        command.env("CARGO_MANIFEST_DIR", &dir);
        workspace::run(command.arg(file).arg("@libraries").current_dir(&dir))
    };
    let mut modules = String::new();
    for found in git(&format!(
        "grep --name-only -e . {RELEASE_COMMIT} -- {SOURCES}"
    ))?
    .lines()
    {
        let (_, path) = found
            .split_once(':')
            .context("unexpected output of `git grep`")?;
        let name = path.replace(['/', '-', '.'], "_");
        let text = || git(&format!("show {found}"));
        if path.ends_with(".md") {
            workspace::write(&dir.join(&name), text()?)?;
        } else if path.ends_with(".rs") && path.contains("/examples/") {
            eprintln!("compiling {path}");
            workspace::write(&dir.join(&name), text()?)?;
            run("rustc --emit metadata", name.as_ref())?;
            continue;
        } else if path.ends_with(".rs") {
            workspace::write(&dir.join(&name), doc_comments(&text()?))?;
        } else {
            continue;
        }
        modules += &format!("#[doc = include_str!(\"{name}\")] pub mod {name} {{}}\n");
    }
    workspace::write(&dir.join("released.rs"), modules)?;
    run("rustdoc --test", "released.rs".as_ref())
}

/// Returns the compiler's options for using every library of the test build.
fn library_args() -> Result<Vec<String>> {
    let build = "build --profile test --workspace --all-features --lib --tests";
    let mut artifacts = workspace::artifacts(&mut workspace::cargo(build))?;
    // A library that build scripts use is built twice. Sort the build with more features last, so that it is chosen.
    artifacts.sort_by_key(|artifact| {
        let features = artifact["features"].as_array().map(Vec::len);
        (artifact["package_id"].to_string(), features)
    });
    let mut args = Vec::new();
    let mut libraries = BTreeMap::new();
    for artifact in &artifacts {
        let files = artifact["filenames"].as_array().into_iter().flatten();
        for file in files.filter_map(|file| file.as_str()) {
            let dir = Path::new(file).with_file_name("");
            args.push(format!("-Ldependency={}", dir.display()));
            if file.ends_with(".rlib") {
                libraries.insert(
                    artifact["target"]["name"].as_str().unwrap_or_default(),
                    file,
                );
            }
        }
    }
    args.dedup();
    args.extend(
        libraries
            .iter()
            .map(|(name, file)| format!("--extern={name}={file}")),
    );
    Ok(args)
}

/// Returns the text of the doc comments, with an empty line for every other line.
fn doc_comments(source: &str) -> String {
    let lines = source.lines().map(str::trim_start);
    let comments = lines.map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")));
    comments
        .flat_map(|text| [text.unwrap_or_default().trim_prefix(' '), "\n"])
        .collect()
}

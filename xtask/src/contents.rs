//! `cargo xtask sbom`: what the server's program contains, as a CycloneDX list for scanners and as licence texts.
//!
//! The files have no time and no path of this machine, so packages stay reproducible.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::workspace;

/// The server's package.
const SERVER: &str = "node-bin";
/// How the names of files with a licence begin, in lower case.
const LICENCE_FILES: [&str; 5] = ["copying", "copyright", "licence", "license", "notice"];
/// The licences of Rust's standard library, below the compiler's folder.
const OF_RUST: &str = "share/doc/rust/COPYRIGHT-library.html";

const HEAD: &str = "\
This package of node-bin contains the following parts. Their licence texts come after the list.
Some crates come without a text: the usual text of the licence that they name applies, with their authors as holders.
Where a part offers a choice, a permissive licence applies.
RUST-LICENSES.html has the licences of Rust's standard library.
";

/// A crate or a library in a package.
pub struct Part {
    /// Its entry in the CycloneDX list.
    component: Value,
    licence_files: Vec<PathBuf>,
}

impl Part {
    /// A library that the linker adds.
    pub fn library(name: &str, licence: &str, file: PathBuf) -> Part {
        Part {
            component: json!({"type": "library", "name": name, "licenses": [{"expression": licence}]}),
            licence_files: vec![file],
        }
    }

    /// A crate of the workspace's lock file, whose data is packed beside the program.
    pub fn data(name: &str) -> Result<Part> {
        let packages = packages()?;
        let package = packages.iter().find(|one| one["name"] == name);
        let part = package.and_then(Part::of_crate);
        part.with_context(|| format!("cannot read the licence of {name}"))
    }

    /// A package in the output of `cargo metadata`.
    fn of_crate(package: &Value) -> Option<Part> {
        let name = package["name"].as_str()?;
        let version = package["version"].as_str()?;
        // Old manifests have a slash for OR.
        let licence = package["license"].as_str()?.split('/').map(str::trim);
        let licence = Vec::from_iter(licence).join(" OR ");
        let mut component = json!({
            "type": "library", "name": name, "version": version, "licenses": [{"expression": licence}],
        });
        let mut licence_files = Vec::new();
        // Our own crates are in no registry, and have our licence.
        if package["source"].is_string() {
            let version = version.replace('+', "%2B");
            component["purl"] = format!("pkg:cargo/{name}@{version}").into();
            let authors = package["authors"].as_array()?.iter();
            let authors = Vec::from_iter(authors.filter_map(Value::as_str));
            component["author"] = authors.join(", ").into();
            let folder = Path::new(package["manifest_path"].as_str()?).parent()?;
            find_licences(folder, &mut licence_files).ok()?;
        }
        Some(Part {
            component,
            licence_files,
        })
    }

    fn title(&self) -> String {
        let words = ["name", "version"].map(|field| self.component[field].as_str());
        Vec::from_iter(words.into_iter().flatten()).join(" ")
    }
}

/// Writes the files into a folder. `target` is that of rustc, by default this machine's.
pub fn write(dir: &Path, target: Option<&str>, others: Vec<Part>) -> Result<()> {
    let mut parts = crates(target)?;
    parts.extend(others);
    let sysroot = workspace::output_of(&mut workspace::command("rustc --print sysroot"))?;
    let of_rust = workspace::read(&Path::new(sysroot.trim()).join(OF_RUST))?;
    let own = workspace::read(&workspace::root().join("LICENSE"))?;
    workspace::create_dir(dir)?;
    for (name, text) in [
        ("LICENSE", own),
        ("RUST-LICENSES.html", of_rust),
        ("THIRD-PARTY-LICENSES.txt", licences(&parts)?),
        ("node-bin.cdx.json", format!("{:#}\n", cyclone_dx(&parts))),
    ] {
        workspace::write(&dir.join(name), text)?;
    }
    Ok(())
}

/// The crates that are linked into the server. `cargo metadata` alone would add those of the tests' features.
fn crates(target: Option<&str>) -> Result<Vec<Part>> {
    let mut tree = workspace::cargo(&format!(
        "tree --locked --package {SERVER} --edges normal,no-proc-macro --prefix none"
    ));
    tree.args(target.map(|target| format!("--target={target}")));
    let tree = workspace::output_of(&mut tree)?;
    let linked = BTreeSet::from_iter(tree.lines().filter_map(|line| {
        let (name, rest) = line.split_once(" v")?;
        Some((name, rest.split(' ').next()?)).filter(|_| name != SERVER)
    }));
    let packages = packages()?;
    let part = |(name, version): (&str, &str)| {
        let package = packages
            .iter()
            .find(|one| one["name"] == name && one["version"] == version);
        let part = package.and_then(Part::of_crate);
        part.with_context(|| format!("cannot read the licence of {name} {version}"))
    };
    linked.into_iter().map(part).collect()
}

fn packages() -> Result<Vec<Value>> {
    let mut metadata = workspace::cargo("metadata --locked --format-version 1");
    let metadata = workspace::parsed(&workspace::output_of(&mut metadata)?)?;
    Ok(metadata["packages"].as_array().cloned().unwrap_or_default())
}

/// Also searches the folders below: some crates contain a C library with a licence of its own.
fn find_licences(folder: &Path, found: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        let has_name = LICENCE_FILES.iter().any(|begin| name.starts_with(begin));
        if entry.file_type()?.is_dir() {
            find_licences(&entry.path(), found)?;
        } else if has_name && !name.ends_with(".rs") {
            found.push(entry.path());
        }
    }
    Ok(())
}

/// The list of parts, and each different text once.
fn licences(parts: &[Part]) -> Result<String> {
    let mut page = format!("{HEAD}\n");
    let mut texts = BTreeMap::<_, BTreeSet<_>>::new();
    for part in parts {
        let fields = ["/licenses/0/expression", "/author"];
        let fields = fields.map(|path| part.component.pointer(path).and_then(Value::as_str));
        let fields = fields.into_iter().flatten().filter(|text| !text.is_empty());
        page += &format!("{}: {}\n", part.title(), Vec::from_iter(fields).join("; "));
        for file in &part.licence_files {
            let text = workspace::read(file)?.trim_end().to_owned();
            // `cargo xtask deny` lets a crate offer it only beside a permissive one.
            if !text.trim_start().starts_with("GNU GENERAL PUBLIC LICENSE") {
                texts.entry(text).or_default().insert(part.title());
            }
        }
    }
    for (text, titles) in texts {
        let titles = Vec::from_iter(titles).join(", ");
        page += &format!("\n======== {titles}\n\n{text}\n");
    }
    Ok(page)
}

fn cyclone_dx(parts: &[Part]) -> Value {
    json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {
            "type": "application",
            "name": SERVER,
            "version": env!("CARGO_PKG_VERSION"),
            "licenses": [{"expression": env!("CARGO_PKG_LICENSE")}],
        }},
        "components": Vec::from_iter(parts.iter().map(|part| &part.component)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs the registry, for the crates of other systems"]
    fn the_files_name_what_is_linked_and_nothing_of_the_tests() {
        let parts = crates(None).unwrap();
        let list = cyclone_dx(&parts).to_string();
        let texts = licences(&parts).unwrap();
        assert!(list.contains("pkg:cargo/raft@0.7.0") && list.contains(r#""name":"kvstore""#));
        for absent in ["proptest", "serde_derive", "testkit"] {
            assert!(!list.contains(absent), "{absent}");
        }
        // The second is in the C library below `zstd-sys`.
        assert!(
            texts.contains("\nfxhash 0.2.1: Apache-2.0 OR MIT; ")
                && texts.contains("For Zstandard software")
        );
        assert!(!texts.contains("GNU GENERAL PUBLIC"));
        let root = workspace::root().display().to_string();
        assert!(!list.contains(&root) && !texts.contains(&root));
    }
}

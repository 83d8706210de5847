//! `cargo xtask sbom`: lists what the server binary contains, as a CycloneDX SBOM for scanners and as licence texts.
//!
//! The files contain no timestamps or local paths, so packages remain reproducible.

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
/// Lowercase prefixes of the names of licence files.
const LICENCE_FILE_PREFIXES: [&str; 5] = ["copying", "copyright", "licence", "license", "notice"];
/// The licences of Rust's standard library, relative to the compiler's sysroot.
const RUST_LICENCES_PATH: &str = "share/doc/rust/COPYRIGHT-library.html";

const LICENCES_HEADER: &str = "\
This package of node-bin contains the following parts. Their licence texts come after the list.
Some crates come without a text: the usual text of the licence that they name applies, with their authors as holders.
Where a part offers a choice, a permissive licence applies.
RUST-LICENSES.html has the licences of Rust's standard library.
";

/// A crate or a library in a package.
pub struct Component {
    /// Its entry in the CycloneDX SBOM.
    entry: Value,
    licence_files: Vec<PathBuf>,
}

impl Component {
    /// A library that the linker adds.
    pub fn library(name: &str, licence: &str, file: PathBuf) -> Component {
        Component {
            entry: json!({"type": "library", "name": name, "licenses": [{"expression": licence}]}),
            licence_files: vec![file],
        }
    }

    /// A crate from the workspace's lock file whose data is packaged alongside the binary.
    pub fn data_crate(name: &str) -> Result<Component> {
        let packages = packages()?;
        let package = packages.iter().find(|package| package["name"] == name);
        let component = package.and_then(Component::from_package);
        component.with_context(|| format!("cannot read the licence of {name}"))
    }

    /// Creates the component for a package in the output of `cargo metadata`.
    fn from_package(package: &Value) -> Option<Component> {
        let name = package["name"].as_str()?;
        let version = package["version"].as_str()?;
        // Old manifests use a slash for OR.
        let licence = package["license"].as_str()?.split('/').map(str::trim);
        let licence = Vec::from_iter(licence).join(" OR ");
        let mut entry = json!({
            "type": "library", "name": name, "version": version, "licenses": [{"expression": licence}],
        });
        let mut licence_files = Vec::new();
        // The workspace's own crates are not in any registry, and use the project's licence.
        if package["source"].is_string() {
            let version = version.replace('+', "%2B");
            entry["purl"] = format!("pkg:cargo/{name}@{version}").into();
            let authors = package["authors"].as_array()?.iter();
            let authors = Vec::from_iter(authors.filter_map(Value::as_str));
            entry["author"] = authors.join(", ").into();
            let dir = Path::new(package["manifest_path"].as_str()?).parent()?;
            find_licences(dir, &mut licence_files).ok()?;
        }
        Some(Component {
            entry,
            licence_files,
        })
    }

    fn title(&self) -> String {
        let fields = ["name", "version"].map(|field| self.entry[field].as_str());
        Vec::from_iter(fields.into_iter().flatten()).join(" ")
    }
}

/// Writes the files to a directory. `target` is a rustc target triple, and defaults to the host.
pub fn write(dir: &Path, target: Option<&str>, extra_components: Vec<Component>) -> Result<()> {
    let mut components = linked_crates(target)?;
    components.extend(extra_components);
    let sysroot = workspace::output_of(&mut workspace::command("rustc --print sysroot"))?;
    let rust_licences = workspace::read(&Path::new(sysroot.trim()).join(RUST_LICENCES_PATH))?;
    let project_licence = workspace::read(&workspace::root().join("LICENSE"))?;
    workspace::create_dir(dir)?;
    for (name, text) in [
        ("LICENSE", project_licence),
        ("RUST-LICENSES.html", rust_licences),
        ("THIRD-PARTY-LICENSES.txt", licence_texts(&components)?),
        (
            "node-bin.cdx.json",
            format!("{:#}\n", cyclone_dx(&components)),
        ),
    ] {
        workspace::write(&dir.join(name), text)?;
    }
    Ok(())
}

/// The crates that are linked into the server. `cargo metadata` alone would also include those that the tests' features
/// enable.
fn linked_crates(target: Option<&str>) -> Result<Vec<Component>> {
    let mut tree = workspace::cargo(&format!(
        "tree --locked --package {SERVER} --edges normal,no-proc-macro --prefix none"
    ));
    tree.args(target.map(|target| format!("--target={target}")));
    let tree = workspace::output_of(&mut tree)?;
    let linked = BTreeSet::from_iter(tree.lines().filter_map(|line| {
        let (name, rest) = line.split_once(" v")?;
        (name != SERVER).then_some((name, rest.split(' ').next()?))
    }));
    let packages = packages()?;
    let to_component = |(name, version): (&str, &str)| {
        let package = packages
            .iter()
            .find(|package| package["name"] == name && package["version"] == version);
        let component = package.and_then(Component::from_package);
        component.with_context(|| format!("cannot read the licence of {name} {version}"))
    };
    linked.into_iter().map(to_component).collect()
}

fn packages() -> Result<Vec<Value>> {
    let mut metadata = workspace::cargo("metadata --locked --format-version 1");
    let metadata = workspace::parse_json(&workspace::output_of(&mut metadata)?)?;
    Ok(metadata["packages"].as_array().cloned().unwrap_or_default())
}

/// Also searches subdirectories, because some crates bundle a C library with its own licence.
fn find_licences(dir: &Path, licence_files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        let is_licence_name = LICENCE_FILE_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix));
        if entry.file_type()?.is_dir() {
            find_licences(&entry.path(), licence_files)?;
        } else if is_licence_name && !name.ends_with(".rs") {
            licence_files.push(entry.path());
        }
    }
    Ok(())
}

/// The list of components, followed by each distinct licence text once.
fn licence_texts(components: &[Component]) -> Result<String> {
    let mut page = format!("{LICENCES_HEADER}\n");
    let mut texts = BTreeMap::<_, BTreeSet<_>>::new();
    for component in components {
        let fields = ["/licenses/0/expression", "/author"];
        let fields = fields.map(|path| component.entry.pointer(path).and_then(Value::as_str));
        let fields = fields.into_iter().flatten().filter(|text| !text.is_empty());
        page += &format!(
            "{}: {}\n",
            component.title(),
            Vec::from_iter(fields).join("; ")
        );
        for file in &component.licence_files {
            let text = workspace::read(file)?.trim_end().to_owned();
            // `cargo xtask deny` allows a crate to offer the GPL only alongside a permissive licence.
            if !text.trim_start().starts_with("GNU GENERAL PUBLIC LICENSE") {
                texts.entry(text).or_default().insert(component.title());
            }
        }
    }
    for (text, titles) in texts {
        let titles = Vec::from_iter(titles).join(", ");
        page += &format!("\n======== {titles}\n\n{text}\n");
    }
    Ok(page)
}

fn cyclone_dx(components: &[Component]) -> Value {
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
        "components": Vec::from_iter(components.iter().map(|component| &component.entry)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs the registry, for the crates of other systems"]
    fn sbom_lists_linked_crates_but_no_test_dependencies() {
        let components = linked_crates(None).unwrap();
        let sbom = cyclone_dx(&components).to_string();
        let texts = licence_texts(&components).unwrap();
        assert!(sbom.contains("pkg:cargo/raft@0.7.0") && sbom.contains(r#""name":"kvstore""#));
        for absent in ["proptest", "serde_derive", "testkit"] {
            assert!(!sbom.contains(absent), "{absent}");
        }
        // The second one comes from the C library that `zstd-sys` bundles.
        assert!(
            texts.contains("\nfxhash 0.2.1: Apache-2.0 OR MIT; ")
                && texts.contains("For Zstandard software")
        );
        assert!(!texts.contains("GNU GENERAL PUBLIC"));
        let root = workspace::root().display().to_string();
        assert!(!sbom.contains(&root) && !texts.contains(&root));
    }
}

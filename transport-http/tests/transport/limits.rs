//! Every constant that limits a queue, a buffer or a list has a doc comment.

use std::{fs, path::Path};

/// Adds the undocumented limits under `dir` to `undocumented`. Returns the total number of limits.
fn scan_limits(dir: &Path, undocumented: &mut Vec<String>) -> usize {
    let mut limits = 0;
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            limits += scan_limits(&path, undocumented);
            continue;
        }
        let source = fs::read_to_string(&path).unwrap();
        let mut docs = String::new();
        for line in source.lines().map(str::trim_start) {
            if let Some(text) = line.strip_prefix("///") {
                docs += text;
                continue;
            }
            let constant = line
                .split_once("const ")
                .and_then(|(_, rest)| rest.split_once(": "));
            if let Some((name, kind)) = constant
                && (name.starts_with("MAX_") || name.ends_with("_MAX"))
                && ["usize", "u32", "u64"]
                    .iter()
                    .any(|unsigned| kind.starts_with(unsigned))
            {
                limits += 1;
                if docs.is_empty() {
                    undocumented.push(format!("{}: {name}", path.display()));
                }
            }
            docs.clear();
        }
    }
    limits
}

#[test]
fn every_limit_is_documented() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut undocumented = Vec::new();
    let crates = [
        "transport-core",
        "transport-http",
        "transport-http/net",
        "transport-http/tls/core",
    ];
    let limits = crates.map(|name| scan_limits(&root.join(name).join("src"), &mut undocumented));
    let limits: usize = limits.iter().sum();
    assert!(limits > 20, "{limits} limits");
    assert!(undocumented.is_empty(), "{undocumented:#?}");
}

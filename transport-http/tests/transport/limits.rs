//! Every constant that limits a queue, a buffer or a list has a doc comment.

use std::{fs, path::Path};

/// Adds the constants of a directory that have none. Returns the number of limits.
fn check(dir: &Path, silent: &mut Vec<String>) -> usize {
    let mut limits = 0;
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            limits += check(&path, silent);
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
                && name.ends_with("_MAX")
                && ["usize", "u32", "u64"]
                    .iter()
                    .any(|unsigned| kind.starts_with(unsigned))
            {
                limits += 1;
                if docs.is_empty() {
                    silent.push(format!("{}: {name}", path.display()));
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
    let mut silent = Vec::new();
    let crates = [
        "transport-core",
        "transport-http",
        "transport-http/net",
        "transport-http/tls/core",
    ];
    let limits = crates.map(|name| check(&root.join(name).join("src"), &mut silent));
    let limits: usize = limits.iter().sum();
    assert!(limits > 20, "{limits} limits");
    assert!(silent.is_empty(), "{silent:#?}");
}

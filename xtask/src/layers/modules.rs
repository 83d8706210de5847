//! Reads which modules of a crate import which others.
//!
//! The source text must be formatted: the end of an item shows in its indentation. Tests do not count. A name counts for
//! the module that defines it, also if another module exports it again.

use std::collections::{BTreeMap, BTreeSet};

/// The module that holds a crate's shims for released APIs.
pub const COMPAT: &str = "compat";

/// The modules of a crate, by their path from its root: `mvcc::index`. The root itself is `""`.
#[derive(Default)]
pub struct Modules(BTreeMap<String, Module>);

#[derive(Default)]
struct Module {
    file: String,
    /// The module of the whole file.
    owner: String,
    /// Everything that it uses, as paths from the root of the crate.
    paths: BTreeSet<String>,
    /// The names that it imports, with their paths.
    names: BTreeMap<String, String>,
}

/// An import between two parts of the same folder. All that a part holds counts as one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrow {
    /// The path of the folder.
    pub folder: String,
    pub from: String,
    pub to: String,
    /// The file with the import.
    pub file: String,
}

impl Modules {
    /// Reads the crate with this root file. `source` returns the text of a file.
    pub fn read(root: &str, source: &impl Fn(&str) -> Option<String>) -> Modules {
        let mut modules = Modules::default();
        if let Some(text) = source(root) {
            modules.add("", root, &text, source);
        }
        modules
    }

    /// Adds the module of a file, and those that it declares.
    fn add(
        &mut self,
        module: &str,
        file: &str,
        text: &str,
        source: &impl Fn(&str) -> Option<String>,
    ) {
        self.0.entry(module.to_owned()).or_default();
        // The modules around the current line, with the indentation at which each ends.
        let mut around = vec![(0, module.to_owned())];
        let mut lines = text.lines().filter(|line| !line.trim().starts_with("//"));
        while let Some(line) = lines.next() {
            let indent = |line: &str| line.len() - line.trim_start().len();
            let current = around.last().map_or("", |(_, module)| module).to_owned();
            let item = line.trim_start();
            if item == "#[cfg(test)]" {
                let ends = |next: &&str| indent(next) <= indent(line) && next.ends_with([';', '}']);
                lines.by_ref().find(ends);
                continue;
            }
            let item = match item.strip_prefix("pub") {
                Some(rest) => rest.split_once(' ').map_or("", |(_, item)| item),
                None => item,
            };
            let entry = self.0.entry(current.clone()).or_default();
            entry.file = file.to_owned();
            entry.owner = module.to_owned();
            if let Some(name) = item.strip_prefix("mod ") {
                let inner = join(&current, name.trim_end_matches([';', '{', ' ']));
                if item.ends_with('{') {
                    around.push((indent(line), inner));
                    continue;
                }
                let dir = file.split_inclusive("src/").next().unwrap_or_default();
                let path = inner.replace("::", "/");
                for file in [format!("{dir}{path}.rs"), format!("{dir}{path}/mod.rs")] {
                    if let Some(text) = source(&file) {
                        self.add(&inner, &file, &text, source);
                    }
                }
            } else if item.starts_with("use ") {
                let is_export = line.trim_start().starts_with("pub use ");
                let mut tree = item.to_owned();
                while !tree.ends_with(';') {
                    let Some(next) = lines.next() else { break };
                    tree += next.trim();
                }
                let tree = tree["use ".len()..].trim_end_matches(';');
                expand("", tree, &mut |path| {
                    entry.import(&current, path, is_export)
                });
            } else if line.trim() == "}"
                && around.len() > 1
                && around.last().is_some_and(|(at, _)| *at == indent(line))
            {
                around.pop();
            } else {
                let words = line.split(|letter: char| {
                    !letter.is_alphanumeric() && !['_', ':'].contains(&letter)
                });
                let paths =
                    words.filter(|word| word.starts_with("crate::") || word.starts_with("super::"));
                entry
                    .paths
                    .extend(paths.map(|path| absolute(&current, path)));
            }
        }
    }

    /// The imports between the parts of each folder.
    pub fn arrows(&self) -> BTreeSet<Arrow> {
        let mut arrows = BTreeSet::new();
        for Module {
            file, owner, paths, ..
        } in self.0.values()
        {
            for path in paths {
                let mut from = owner.split("::");
                let mut to = self.origin(path, 0).split("::");
                // The source folder of the crate.
                let mut folder = file
                    .split_inclusive("src")
                    .next()
                    .unwrap_or_default()
                    .to_owned();
                while let (Some(from), Some(to)) = (from.next(), to.next()) {
                    if from == to {
                        folder += &format!("/{from}");
                        continue;
                    }
                    // The root is part of no folder, and all others are parts of it.
                    if !from.is_empty() && !to.is_empty() {
                        let from = from.into();
                        let to = to.into();
                        let file = file.clone();
                        arrows.insert(Arrow {
                            folder,
                            from,
                            to,
                            file,
                        });
                    }
                    break;
                }
            }
        }
        arrows
    }

    /// The module that defines `path`.
    fn origin(&self, path: &str, followed: usize) -> &str {
        let mut module = path;
        while !self.0.contains_key(module) && !module.is_empty() {
            module = module.rsplit_once("::").map_or("", |(parent, _)| parent);
        }
        let Some((found, Module { names, .. })) = self.0.get_key_value(module) else {
            return "";
        };
        let rest = path[module.len()..].trim_start_matches("::");
        let (name, after) = rest.split_once("::").unwrap_or((rest, ""));
        match names.get(name) {
            // The limit ends the search if two modules import the name from each other.
            Some(path) if followed < 10 => self.origin(&join(path, after), followed + 1),
            _ => found,
        }
    }
}

impl Module {
    /// Records a path of a `use` declaration. Exporting a shim under its released path does not count as using it.
    fn import(&mut self, module: &str, path: &str, is_export: bool) {
        let (path, alias) = match path.split_once(" as ") {
            Some((path, alias)) => (path, Some(alias)),
            None => (path, None),
        };
        let path = absolute(module, path.trim_end_matches("::self"));
        let name = alias.or(path.rsplit("::").next()).unwrap_or_default();
        if name != "*" {
            self.names.insert(name.into(), path.clone());
        }
        if !(is_export && path.split("::").any(|part| part == COMPAT)) {
            self.paths.insert(path);
        }
    }
}

/// A path in `module` as a path from the root of the crate.
fn absolute(module: &str, path: &str) -> String {
    let mut base = module;
    let mut rest = path;
    while let Some((first, after)) = rest.split_once("::") {
        match first {
            "crate" => base = "",
            "super" => base = base.rsplit_once("::").map_or("", |(parent, _)| parent),
            "self" => {}
            _ => break,
        }
        rest = after;
    }
    join(base, rest)
}

/// Calls `add` with every path of a `use` tree: `a::{b, c::d}` is `a::b` and `a::c::d`.
fn expand(prefix: &str, tree: &str, add: &mut impl FnMut(&str)) {
    let Some((head, group)) = tree.split_once('{') else {
        return add(&format!("{prefix}{tree}"));
    };
    let prefix = format!("{prefix}{head}");
    let mut depth = 0;
    let mut start = 0;
    for (at, letter) in group.char_indices() {
        match letter {
            '{' => depth += 1,
            ',' | '}' if depth == 0 => {
                let part = group[start..at].trim();
                if !part.is_empty() {
                    expand(&prefix, part, add);
                }
                start = at + 1;
            }
            '}' => depth -= 1,
            _ => {}
        }
    }
}

fn join(path: &str, more: &str) -> String {
    let separator = if path.is_empty() || more.is_empty() {
        ""
    } else {
        "::"
    };
    format!("{path}{separator}{more}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The arrows in a crate with the modules `a`, `b` and `b::c`, as `from -> to`.
    fn arrows(root: &str, a: &str, b: &str, c: &str) -> Vec<String> {
        let root = format!("//! A crate.\nmod a;\npub(crate) mod b;\n{root}");
        let b = format!("pub mod c;\n{b}");
        let modules = Modules::read("x/src/lib.rs", &|path| match path {
            "x/src/lib.rs" => Some(root.clone()),
            "x/src/a.rs" => Some(a.into()),
            "x/src/b.rs" => Some(b.clone()),
            "x/src/b/c.rs" => Some(c.into()),
            _ => None,
        });
        let arrows = modules.arrows().into_iter();
        let shown = arrows.map(|arrow| format!("{} -> {}", arrow.from, arrow.to));
        shown.collect()
    }

    #[test]
    fn imports_between_parts_of_a_folder_are_arrows() {
        assert_eq!(arrows("", "use crate::b::B;", "", ""), ["a -> b"]);
        assert_eq!(
            arrows("", "use std::b;", "use super::a::A;", ""),
            ["b -> a"]
        );
        let c = "pub(super) use super::{\n    // Why.\n    super::a::{self, A},\n};\n";
        assert_eq!(arrows("", "", "", c), ["b -> a"]);
        assert_eq!(arrows("", "", "", "use crate::{d, a::{A, X}};"), ["b -> a"]);
    }

    #[test]
    fn a_path_without_an_import_is_an_arrow() {
        let function = "fn f(b: &crate::b::c::C) -> super::b::B {}";
        assert_eq!(arrows("", function, "", ""), ["a -> b"]);
        assert_eq!(
            arrows("", "/// As [`crate::b::B`].\nfn f() {}", "", ""),
            [""; 0]
        );
    }

    #[test]
    fn a_folder_is_one_with_its_module_file() {
        let c = "use super::B;\nuse crate::D;";
        assert_eq!(arrows("use b::c::C;", "", "use c::C;", c), [""; 0]);
    }

    #[test]
    fn a_module_within_a_file_is_a_part_of_it() {
        let root = "pub mod old {\n    pub use crate::a::A;\n}\n";
        assert_eq!(arrows(root, "", "use crate::old::A;", ""), ["b -> a"]);
    }

    #[test]
    fn a_name_counts_for_the_module_that_defines_it() {
        let root = "pub use b::c::C as D;";
        assert_eq!(arrows(root, "use crate::D;", "", ""), ["a -> b"]);
        assert_eq!(arrows(root, "use crate::C;", "", ""), [""; 0]);
    }

    #[test]
    fn files_declared_within_a_module_are_found() {
        let root = "mod d {\n    mod e;\n    pub mod f;\n}\nmod g;\n";
        let modules = Modules::read("x/src/main.rs", &|path| match path {
            "x/src/main.rs" => Some(root.into()),
            "x/src/d/e.rs" => Some("use super::f::F;\nuse crate::g::G;".into()),
            "x/src/d/f/mod.rs" | "x/src/g.rs" => Some(String::new()),
            _ => None,
        });
        let arrow = |folder: &str, from: &str, to: &str| Arrow {
            folder: folder.into(),
            from: from.into(),
            to: to.into(),
            file: "x/src/d/e.rs".into(),
        };
        let expected = [arrow("x/src", "d", "g"), arrow("x/src/d", "e", "f")];
        assert!(modules.arrows().iter().eq(&expected));
    }

    #[test]
    fn a_shim_counts_where_it_is_used_and_not_where_it_is_exported() {
        let modules = Modules::read("x/src/lib.rs", &|path| match path {
            "x/src/lib.rs" => Some("mod a;\nmod b;\nmod compat;".into()),
            "x/src/a.rs" => Some("pub use crate::compat::old;".into()),
            "x/src/b.rs" => Some("use crate::a::old;".into()),
            "x/src/compat.rs" => Some("pub fn old() {}".into()),
            _ => None,
        });
        let arrows = modules.arrows();
        let found = arrows.iter().map(|arrow| (&*arrow.from, &*arrow.to));
        assert!(found.eq([("b", "compat")]), "{arrows:?}");
    }

    #[test]
    fn tests_do_not_count() {
        let tests = "#[cfg(test)]\nmod tests {\n    use crate::b;\n\n    fn f() {}\n}\n";
        assert_eq!(arrows("", tests, "", ""), [""; 0]);
        let more = format!("{tests}use crate::b;\n");
        assert_eq!(arrows("", &more, "", ""), ["a -> b"]);
        let file = "#[cfg(test)]\n#[path = \"x.rs\"]\nmod tests;\n\n#[cfg(test)]\nuse crate::b;\n";
        assert_eq!(arrows("", file, "", ""), [""; 0]);
    }
}

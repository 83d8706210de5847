//! Extracts the import graph of a crate's modules.
//!
//! The source must be formatted, because the end of an item is detected from its indentation. Test code is ignored. A
//! name is attributed to the module that defines it, even if another module re-exports it.

use std::collections::{BTreeMap, BTreeSet};

/// The module that holds a crate's shims for released APIs.
pub const COMPAT: &str = "compat";

/// The modules of a crate, by their path from its root: `mvcc::index`. The root itself is `""`.
#[derive(Default)]
pub struct Modules(BTreeMap<String, Module>);

#[derive(Default)]
struct Module {
    file: String,
    /// The top-level module of the file that contains this module.
    file_module: String,
    /// Everything that it uses, as paths from the root of the crate.
    paths: BTreeSet<String>,
    /// The names that it imports, with their paths.
    imports: BTreeMap<String, String>,
}

/// An import from one module into a sibling in the same directory. A module's submodules count as part of it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImportEdge {
    /// The path of the directory.
    pub dir: String,
    pub from: String,
    pub to: String,
    /// The file with the import.
    pub file: String,
}

impl Modules {
    /// Reads the crate with this root file. `read_source` returns the text of a file.
    pub fn read(root: &str, read_source: &impl Fn(&str) -> Option<String>) -> Modules {
        let mut modules = Modules::default();
        if let Some(text) = read_source(root) {
            modules.add("", root, &text, read_source);
        }
        modules
    }

    /// Adds the module of a file, and those that it declares.
    fn add(
        &mut self,
        module: &str,
        file: &str,
        text: &str,
        read_source: &impl Fn(&str) -> Option<String>,
    ) {
        self.0.entry(module.to_owned()).or_default();
        // The modules that enclose the current line, each with the indentation of its closing brace.
        let mut enclosing = vec![(0, module.to_owned())];
        let mut lines = text.lines().filter(|line| !line.trim().starts_with("//"));
        while let Some(line) = lines.next() {
            let indent = |line: &str| line.len() - line.trim_start().len();
            let current = enclosing.last().map_or("", |(_, module)| module).to_owned();
            let item = line.trim_start();
            if item == "#[cfg(test)]" {
                let is_item_end =
                    |next: &&str| indent(next) <= indent(line) && next.ends_with([';', '}']);
                lines.by_ref().find(is_item_end);
                continue;
            }
            let item = match item.strip_prefix("pub") {
                Some(rest) => rest.split_once(' ').map_or("", |(_, item)| item),
                None => item,
            };
            let entry = self.0.entry(current.clone()).or_default();
            entry.file = file.to_owned();
            entry.file_module = module.to_owned();
            if let Some(name) = item.strip_prefix("mod ") {
                let inner = join(&current, name.trim_end_matches([';', '{', ' ']));
                if item.ends_with('{') {
                    enclosing.push((indent(line), inner));
                    continue;
                }
                let dir = file.split_inclusive("src/").next().unwrap_or_default();
                let path = inner.replace("::", "/");
                for file in [format!("{dir}{path}.rs"), format!("{dir}{path}/mod.rs")] {
                    if let Some(text) = read_source(&file) {
                        self.add(&inner, &file, &text, read_source);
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
                expand_use_tree("", tree, &mut |path| {
                    entry.import(&current, path, is_export)
                });
            } else if line.trim() == "}"
                && enclosing.len() > 1
                && enclosing
                    .last()
                    .is_some_and(|(closing_indent, _)| *closing_indent == indent(line))
            {
                enclosing.pop();
            } else {
                let tokens = line.split(|c: char| !c.is_alphanumeric() && !['_', ':'].contains(&c));
                let paths = tokens
                    .filter(|token| token.starts_with("crate::") || token.starts_with("super::"));
                entry
                    .paths
                    .extend(paths.map(|path| absolute_path(&current, path)));
            }
        }
    }

    /// Returns the imports between sibling modules in each directory.
    pub fn edges(&self) -> BTreeSet<ImportEdge> {
        let mut edges = BTreeSet::new();
        for Module {
            file,
            file_module: owner,
            paths,
            ..
        } in self.0.values()
        {
            for path in paths {
                let mut from = owner.split("::");
                let mut to = self.defining_module(path, 0).split("::");
                // The crate's source directory.
                let mut dir = file
                    .split_inclusive("src")
                    .next()
                    .unwrap_or_default()
                    .to_owned();
                while let (Some(from), Some(to)) = (from.next(), to.next()) {
                    if from == to {
                        dir += &format!("/{from}");
                        continue;
                    }
                    // The root module has no siblings: all other modules are its children.
                    if !from.is_empty() && !to.is_empty() {
                        let from = from.into();
                        let to = to.into();
                        let file = file.clone();
                        edges.insert(ImportEdge {
                            dir,
                            from,
                            to,
                            file,
                        });
                    }
                    break;
                }
            }
        }
        edges
    }

    /// The module that defines `path`.
    fn defining_module(&self, path: &str, depth: usize) -> &str {
        let mut module = path;
        while !self.0.contains_key(module) && !module.is_empty() {
            module = module.rsplit_once("::").map_or("", |(parent, _)| parent);
        }
        let Some((module_path, Module { imports: names, .. })) = self.0.get_key_value(module)
        else {
            return "";
        };
        let rest = path[module.len()..].trim_start_matches("::");
        let (name, suffix) = rest.split_once("::").unwrap_or((rest, ""));
        match names.get(name) {
            // The limit ends the search if two modules import the name from each other.
            Some(path) if depth < 10 => self.defining_module(&join(path, suffix), depth + 1),
            _ => module_path,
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
        let path = absolute_path(module, path.trim_end_matches("::self"));
        let name = alias.or(path.rsplit("::").next()).unwrap_or_default();
        if name != "*" {
            self.imports.insert(name.into(), path.clone());
        }
        if !(is_export && path.split("::").any(|part| part == COMPAT)) {
            self.paths.insert(path);
        }
    }
}

/// Resolves a path used in `module` to a path from the crate root.
fn absolute_path(module: &str, path: &str) -> String {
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
fn expand_use_tree(prefix: &str, tree: &str, add: &mut impl FnMut(&str)) {
    let Some((head, group)) = tree.split_once('{') else {
        return add(&format!("{prefix}{tree}"));
    };
    let prefix = format!("{prefix}{head}");
    let mut depth = 0;
    let mut start = 0;
    for (index, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            ',' | '}' if depth == 0 => {
                let part = group[start..index].trim();
                if !part.is_empty() {
                    expand_use_tree(&prefix, part, add);
                }
                start = index + 1;
            }
            '}' => depth -= 1,
            _ => {}
        }
    }
}

fn join(path: &str, suffix: &str) -> String {
    let separator = if path.is_empty() || suffix.is_empty() {
        ""
    } else {
        "::"
    };
    format!("{path}{separator}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the edges of a crate with the modules `a`, `b` and `b::c`, formatted as `from -> to`.
    fn edges(root: &str, a: &str, b: &str, c: &str) -> Vec<String> {
        let root = format!("//! A crate.\nmod a;\npub(crate) mod b;\n{root}");
        let b = format!("pub mod c;\n{b}");
        let modules = Modules::read("x/src/lib.rs", &|path| match path {
            "x/src/lib.rs" => Some(root.clone()),
            "x/src/a.rs" => Some(a.into()),
            "x/src/b.rs" => Some(b.clone()),
            "x/src/b/c.rs" => Some(c.into()),
            _ => None,
        });
        let edges = modules.edges().into_iter();
        let formatted = edges.map(|edge| format!("{} -> {}", edge.from, edge.to));
        formatted.collect()
    }

    #[test]
    fn imports_between_sibling_modules_are_edges() {
        assert_eq!(edges("", "use crate::b::B;", "", ""), ["a -> b"]);
        assert_eq!(edges("", "use std::b;", "use super::a::A;", ""), ["b -> a"]);
        let c = "pub(super) use super::{\n    // Why.\n    super::a::{self, A},\n};\n";
        assert_eq!(edges("", "", "", c), ["b -> a"]);
        assert_eq!(edges("", "", "", "use crate::{d, a::{A, X}};"), ["b -> a"]);
    }

    #[test]
    fn a_qualified_path_without_an_import_is_an_edge() {
        let function = "fn f(b: &crate::b::c::C) -> super::b::B {}";
        assert_eq!(edges("", function, "", ""), ["a -> b"]);
        assert_eq!(
            edges("", "/// As [`crate::b::B`].\nfn f() {}", "", ""),
            [""; 0]
        );
    }

    #[test]
    fn imports_between_parent_and_child_modules_are_not_edges() {
        let c = "use super::B;\nuse crate::D;";
        assert_eq!(edges("use b::c::C;", "", "use c::C;", c), [""; 0]);
    }

    #[test]
    fn an_inline_module_belongs_to_its_file() {
        let root = "pub mod old {\n    pub use crate::a::A;\n}\n";
        assert_eq!(edges(root, "", "use crate::old::A;", ""), ["b -> a"]);
    }

    #[test]
    fn a_reexported_name_is_attributed_to_its_defining_module() {
        let root = "pub use b::c::C as D;";
        assert_eq!(edges(root, "use crate::D;", "", ""), ["a -> b"]);
        assert_eq!(edges(root, "use crate::C;", "", ""), [""; 0]);
    }

    #[test]
    fn files_declared_in_an_inline_module_are_found() {
        let root = "mod d {\n    mod e;\n    pub mod f;\n}\nmod g;\n";
        let modules = Modules::read("x/src/main.rs", &|path| match path {
            "x/src/main.rs" => Some(root.into()),
            "x/src/d/e.rs" => Some("use super::f::F;\nuse crate::g::G;".into()),
            "x/src/d/f/mod.rs" | "x/src/g.rs" => Some(String::new()),
            _ => None,
        });
        let edge = |dir: &str, from: &str, to: &str| ImportEdge {
            dir: dir.into(),
            from: from.into(),
            to: to.into(),
            file: "x/src/d/e.rs".into(),
        };
        let expected = [edge("x/src", "d", "g"), edge("x/src/d", "e", "f")];
        assert!(modules.edges().iter().eq(&expected));
    }

    #[test]
    fn using_a_compat_item_is_an_import_edge_but_re_exporting_it_is_not() {
        let modules = Modules::read("x/src/lib.rs", &|path| match path {
            "x/src/lib.rs" => Some("mod a;\nmod b;\nmod compat;".into()),
            "x/src/a.rs" => Some("pub use crate::compat::old;".into()),
            "x/src/b.rs" => Some("use crate::a::old;".into()),
            "x/src/compat.rs" => Some("pub fn old() {}".into()),
            _ => None,
        });
        let edges = modules.edges();
        let module_pairs = edges.iter().map(|edge| (&*edge.from, &*edge.to));
        assert!(module_pairs.eq([("b", "compat")]), "{edges:?}");
    }

    #[test]
    fn imports_in_test_code_are_ignored() {
        let tests = "#[cfg(test)]\nmod tests {\n    use crate::b;\n\n    fn f() {}\n}\n";
        assert_eq!(edges("", tests, "", ""), [""; 0]);
        let with_import = format!("{tests}use crate::b;\n");
        assert_eq!(edges("", &with_import, "", ""), ["a -> b"]);
        let file = "#[cfg(test)]\n#[path = \"x.rs\"]\nmod tests;\n\n#[cfg(test)]\nuse crate::b;\n";
        assert_eq!(edges("", file, "", ""), [""; 0]);
    }
}

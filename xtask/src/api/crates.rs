//! The public paths of a set of crates, taken from rustdoc's JSON. Re-exports are followed, including into other crates
//! of the set.
//!
//! The format is described in the documentation of the `rustdoc-types` crate.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

/// An item, with the rustdoc JSON of the crate that defines it. IDs in the item refer to that JSON.
#[derive(Clone, Copy)]
pub struct Item<'a> {
    pub krate: &'a Value,
    pub json: &'a Value,
}

impl<'a> Item<'a> {
    /// The item with this id, if that crate defines it.
    pub fn local(krate: &'a Value, id: &Value) -> Option<Item<'a>> {
        let json = krate["index"].get(id.to_string())?;
        (json["crate_id"] == 0).then_some(Item { krate, json })
    }

    /// A key that is unique to this item.
    pub fn key(self) -> *const Value {
        self.json
    }

    pub fn name(self) -> &'a str {
        as_str(&self.json["name"])
    }

    /// The item's kind, such as `struct`, and the data that is specific to that kind.
    pub fn inner(self) -> (&'a str, &'a Value) {
        variant(&self.json["inner"])
    }

    /// Whether it has `#[doc(hidden)]` itself.
    pub fn is_hidden(self) -> bool {
        elements(&self.json["attrs"]).any(|attribute| attribute["other"] == "#[doc(hidden)]")
    }

    pub fn is_type(self) -> bool {
        matches!(self.inner().0, "struct" | "enum" | "union" | "trait")
    }

    /// Resolves a list of IDs to items, omitting private ones.
    pub fn children(self, ids: &'a Value) -> impl Iterator<Item = Item<'a>> {
        elements(ids).filter_map(move |id| Item::local(self.krate, id))
    }
}

/// What a path or an ID resolves to.
#[derive(Clone)]
pub enum Target<'a> {
    Local(Item<'a>),
    /// An item of a dependency, by the path of its definition.
    External(String),
}

/// Rust lets a type, a value and a macro share a name.
type Namespace = &'static str;

/// The published crates of one revision.
pub struct Crates<'a> {
    pub crate_docs: &'a [Value],
    /// Items keyed by the kind and path of their definition, which is how other crates refer to them.
    definitions: HashMap<String, Item<'a>>,
    /// Every path that a caller can write.
    pub paths: BTreeMap<(String, Namespace), Target<'a>>,
    /// The paths that go through an item with `#[doc(hidden)]`, or that start at an internal crate.
    pub hidden_paths: HashSet<(String, Namespace)>,
    /// The names of the internal crates.
    internal_crates: HashSet<&'a str>,
}

impl<'a> Crates<'a> {
    pub fn new(crate_docs: &'a [Value]) -> Crates<'a> {
        let mut crates = Crates {
            crate_docs,
            definitions: HashMap::new(),
            paths: BTreeMap::new(),
            hidden_paths: HashSet::new(),
            internal_crates: HashSet::new(),
        };
        for krate in crate_docs {
            for item in items(krate) {
                if let Some(summary) = krate["paths"].get(item.json["id"].to_string()) {
                    crates.definitions.insert(definition_key(summary), item);
                }
            }
        }
        for krate in crate_docs {
            if let Some(root) = Item::local(krate, &krate["root"]) {
                let is_internal = krate["internal"] == true;
                crates
                    .internal_crates
                    .extend(is_internal.then_some(root.name()));
                crates.add_path(root.name().into(), Target::Local(root), &[], is_internal);
            }
        }
        crates
    }

    /// Whether a path starts at an internal crate.
    pub fn is_internal(&self, path: &str) -> bool {
        let root = path.split_once("::").map_or(path, |(root, _)| root);
        self.internal_crates.contains(root)
    }

    /// Resolves an ID from a crate's rustdoc JSON.
    pub fn resolve(&self, krate: &'a Value, id: &Value) -> Target<'a> {
        let summary = &krate["paths"][id.to_string()];
        let in_other_crate = || self.definitions.get(&definition_key(summary)).copied();
        match Item::local(krate, id).or_else(in_other_crate) {
            Some(item) => Target::Local(item),
            None => Target::External(path(summary)),
        }
    }

    /// The names of the types that appear in signatures but have no public path.
    pub fn unnameable_types(&self) -> HashSet<&'a str> {
        let items_with_path: HashSet<_> = self
            .paths
            .values()
            .filter_map(|target| match target {
                Target::Local(item) => Some(item.key()),
                Target::External(_) => None,
            })
            .collect();
        let all_items = self.crate_docs.iter().flat_map(items);
        all_items
            .filter(|item| item.is_type() && !items_with_path.contains(&item.key()))
            .map(Item::name)
            .collect()
    }

    /// The items that have paths, but only hidden ones.
    pub fn hidden_items(&self) -> HashSet<*const Value> {
        let items = |is_hidden: bool| -> HashSet<_> {
            let local_items = self.paths.iter().filter_map(|(key, target)| match target {
                Target::Local(item) if self.hidden_paths.contains(key) == is_hidden => {
                    Some(item.key())
                }
                _ => None,
            });
            local_items.collect()
        };
        &items(true) - &items(false)
    }

    /// Adds a path and the paths below it. `ancestors` holds the modules that lead to it.
    fn add_path(
        &mut self,
        path: String,
        target: Target<'a>,
        ancestors: &[*const Value],
        is_hidden: bool,
    ) {
        let (kind, is_hidden) = match &target {
            Target::Local(item) => (item.inner().0, is_hidden || item.is_hidden()),
            Target::External(_) => ("", is_hidden),
        };
        let namespace = match kind {
            "function" | "constant" | "static" => "value",
            "macro" => "macro",
            _ => "type",
        };
        let key = (path.clone(), namespace);
        if self.paths.contains_key(&key) {
            return;
        }
        if is_hidden {
            self.hidden_paths.insert(key.clone());
        }
        self.paths.insert(key, target.clone());
        if let (Target::Local(module), "module") = (target, kind) {
            self.add_contents(&path, module, ancestors, is_hidden);
        }
    }

    /// Adds what a module or an enum contains, below a path.
    fn add_contents(
        &mut self,
        path: &str,
        parent: Item<'a>,
        ancestors: &[*const Value],
        is_hidden: bool,
    ) {
        // Re-exports may form a cycle.
        if ancestors.contains(&parent.key()) {
            return;
        }
        let ancestors = [ancestors, &[parent.key()]].concat();
        let (_, inner) = parent.inner();
        let mut items: Vec<_> = parent.children(&inner["items"]).collect();
        items.retain(|item| item.json["visibility"] == "public");
        items.extend(parent.children(&inner["variants"]));
        // An explicit name shadows the same name from a glob import.
        items.sort_by_key(|item| item.inner().1["is_glob"] == true);
        for item in items {
            let (kind, inner) = item.inner();
            let (name, target) = match kind {
                "use" => (
                    as_str(&inner["name"]),
                    self.resolve(item.krate, &inner["id"]),
                ),
                _ => (item.name(), Target::Local(item)),
            };
            let is_hidden = is_hidden || item.is_hidden();
            match (inner["is_glob"] == true, target) {
                (true, Target::Local(source)) => {
                    self.add_contents(path, source, &ancestors, is_hidden)
                }
                (true, source) => {
                    self.add_path(format!("{path}::*{name}"), source, &ancestors, is_hidden)
                }
                (false, target) => {
                    self.add_path(format!("{path}::{name}"), target, &ancestors, is_hidden)
                }
            }
        }
    }
}

/// All items of a crate that a caller can reach.
pub fn items(krate: &Value) -> impl Iterator<Item = Item<'_>> {
    let all_items = krate["index"].as_object().into_iter().flatten();
    all_items
        .map(move |(_, json)| Item { krate, json })
        .filter(|item| item.json["crate_id"] == 0)
}

fn definition_key(summary: &Value) -> String {
    format!("{} {}", summary["kind"], path(summary))
}

fn path(summary: &Value) -> String {
    let parts: Vec<_> = elements(&summary["path"]).map(as_str).collect();
    parts.join("::")
}

/// The variant name and contents of an enum value, as serde serializes it.
pub fn variant(value: &Value) -> (&str, &Value) {
    match value.as_object().and_then(|map| map.iter().next()) {
        Some((name, content)) => (name, content),
        None => (as_str(value), &Value::Null),
    }
}

/// The elements of an array, or nothing for any other value.
pub fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The contents of a string, or an empty string for any other value.
pub fn as_str(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

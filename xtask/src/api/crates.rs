//! The public paths of some crates, from rustdoc's JSON. Re-exports are followed, also into another of these crates.
//!
//! The documentation of the crate `rustdoc-types` describes the format.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

/// An item, with the description of the crate that defines it. Ids in the item refer to that description.
#[derive(Clone, Copy)]
pub struct Item<'a> {
    pub home: &'a Value,
    pub json: &'a Value,
}

impl<'a> Item<'a> {
    /// The item with this id, if that crate defines it.
    pub fn local(home: &'a Value, id: &Value) -> Option<Item<'a>> {
        let json = home["index"].get(id.to_string())?;
        (json["crate_id"] == 0).then_some(Item { home, json })
    }

    /// Differs for any two items.
    pub fn key(self) -> *const Value {
        self.json
    }

    pub fn name(self) -> &'a str {
        text(&self.json["name"])
    }

    /// Its kind, such as `struct`, and what belongs to that kind.
    pub fn inner(self) -> (&'a str, &'a Value) {
        variant(&self.json["inner"])
    }

    /// Whether it has `#[doc(hidden)]` itself.
    pub fn is_hidden(self) -> bool {
        list(&self.json["attrs"]).any(|attribute| attribute["other"] == "#[doc(hidden)]")
    }

    pub fn is_type(self) -> bool {
        matches!(self.inner().0, "struct" | "enum" | "union" | "trait")
    }

    /// The items of a list of ids, without the private ones.
    pub fn parts(self, ids: &'a Value) -> impl Iterator<Item = Item<'a>> {
        list(ids).filter_map(move |id| Item::local(self.home, id))
    }
}

/// Where a path or an id leads.
#[derive(Clone)]
pub enum Target<'a> {
    Own(Item<'a>),
    /// An item of a dependency, by the path of its definition.
    Foreign(String),
}

/// Rust lets a type, a value and a macro share a name.
type Namespace = &'static str;

/// The published crates of one revision.
pub struct Crates<'a> {
    pub descriptions: &'a [Value],
    /// Items by the kind and path of their definition. Other crates name them so.
    defined: HashMap<String, Item<'a>>,
    /// Every path that a caller can write.
    pub paths: BTreeMap<(String, Namespace), Target<'a>>,
    /// The paths that pass something with `#[doc(hidden)]`, or that start at an internal crate.
    pub hidden_paths: HashSet<(String, Namespace)>,
    /// The names of the internal crates.
    internal: HashSet<&'a str>,
}

impl<'a> Crates<'a> {
    pub fn new(descriptions: &'a [Value]) -> Crates<'a> {
        let mut crates = Crates {
            descriptions,
            defined: HashMap::new(),
            paths: BTreeMap::new(),
            hidden_paths: HashSet::new(),
            internal: HashSet::new(),
        };
        for home in descriptions {
            for item in items(home) {
                if let Some(summary) = home["paths"].get(item.json["id"].to_string()) {
                    crates.defined.insert(definition(summary), item);
                }
            }
        }
        for home in descriptions {
            if let Some(root) = Item::local(home, &home["root"]) {
                let is_internal = home["internal"] == true;
                crates.internal.extend(is_internal.then_some(root.name()));
                crates.add(root.name().into(), Target::Own(root), &[], is_internal);
            }
        }
        crates
    }

    /// Whether a path starts at an internal crate.
    pub fn is_internal(&self, path: &str) -> bool {
        let root = path.split_once("::").map_or(path, |(root, _)| root);
        self.internal.contains(root)
    }

    /// Where an id in the description of a crate leads.
    pub fn resolve(&self, home: &'a Value, id: &Value) -> Target<'a> {
        let summary = &home["paths"][id.to_string()];
        let elsewhere = || self.defined.get(&definition(summary)).copied();
        match Item::local(home, id).or_else(elsewhere) {
            Some(item) => Target::Own(item),
            None => Target::Foreign(path(summary)),
        }
    }

    /// The names of the types that signatures use, but that no path leads to.
    pub fn pathless_types(&self) -> HashSet<&'a str> {
        let with_path: HashSet<_> = self
            .paths
            .values()
            .filter_map(|target| match target {
                Target::Own(item) => Some(item.key()),
                Target::Foreign(_) => None,
            })
            .collect();
        let all = self.descriptions.iter().flat_map(items);
        all.filter(|item| item.is_type() && !with_path.contains(&item.key()))
            .map(Item::name)
            .collect()
    }

    /// The items that have paths, but only hidden ones.
    pub fn hidden_items(&self) -> HashSet<*const Value> {
        let items = |is_hidden: bool| -> HashSet<_> {
            let own = self.paths.iter().filter_map(|(key, target)| match target {
                Target::Own(item) if self.hidden_paths.contains(key) == is_hidden => {
                    Some(item.key())
                }
                _ => None,
            });
            own.collect()
        };
        &items(true) - &items(false)
    }

    /// Adds a path, and the paths below it. `above` has the modules on the way there.
    fn add(&mut self, path: String, target: Target<'a>, above: &[*const Value], is_hidden: bool) {
        let (kind, is_hidden) = match &target {
            Target::Own(item) => (item.inner().0, is_hidden || item.is_hidden()),
            Target::Foreign(_) => ("", is_hidden),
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
        if let (Target::Own(module), "module") = (target, kind) {
            self.add_contents(&path, module, above, is_hidden);
        }
    }

    /// Adds what a module or an enum contains, below a path.
    fn add_contents(
        &mut self,
        path: &str,
        parent: Item<'a>,
        above: &[*const Value],
        is_hidden: bool,
    ) {
        // Re-exports may form a circle.
        if above.contains(&parent.key()) {
            return;
        }
        let above = [above, &[parent.key()]].concat();
        let (_, inner) = parent.inner();
        let mut items: Vec<_> = parent.parts(&inner["items"]).collect();
        items.retain(|item| item.json["visibility"] == "public");
        items.extend(parent.parts(&inner["variants"]));
        // A name hides the same name from a glob.
        items.sort_by_key(|item| item.inner().1["is_glob"] == true);
        for item in items {
            let (kind, inner) = item.inner();
            let (name, target) = match kind {
                "use" => (text(&inner["name"]), self.resolve(item.home, &inner["id"])),
                _ => (item.name(), Target::Own(item)),
            };
            let is_hidden = is_hidden || item.is_hidden();
            match (inner["is_glob"] == true, target) {
                (true, Target::Own(source)) => self.add_contents(path, source, &above, is_hidden),
                (true, source) => self.add(format!("{path}::*{name}"), source, &above, is_hidden),
                (false, target) => self.add(format!("{path}::{name}"), target, &above, is_hidden),
            }
        }
    }
}

/// All items of a crate that a caller can reach.
pub fn items(home: &Value) -> impl Iterator<Item = Item<'_>> {
    let all = home["index"].as_object().into_iter().flatten();
    all.map(move |(_, json)| Item { home, json })
        .filter(|item| item.json["crate_id"] == 0)
}

fn definition(summary: &Value) -> String {
    format!("{} {}", summary["kind"], path(summary))
}

fn path(summary: &Value) -> String {
    let parts: Vec<_> = list(&summary["path"]).map(text).collect();
    parts.join("::")
}

/// The name and the content of an enum's value, as serde writes it.
pub fn variant(value: &Value) -> (&str, &Value) {
    match value.as_object().and_then(|map| map.iter().next()) {
        Some((name, content)) => (name, content),
        None => (text(value), &Value::Null),
    }
}

/// The elements of an array. Other values have none.
pub fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// A string. Other values are empty.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

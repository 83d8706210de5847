//! What a caller may rely on, one fact a line: paths, signatures, fields, variants, implementations and features.
//!
//! A fact begins with the path that it is about. Invariant: a change that breaks no caller removes no fact, unless it
//! writes a signature in another way.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde_json::Value;

use super::crates::{Crates, Item, Target, items, list, text, variant};

/// Traits that callers cannot name. The compiler implements them, depending on private fields.
const UNSTABLE: [&str; 4] = [
    "core::marker::Freeze",
    "core::marker::UnsafeUnpin",
    "core::marker::StructuralPartialEq",
    "core::clone::TrivialClone",
];

/// Each fact, and whether it is about something that the documentation hides.
pub type Facts = BTreeMap<String, bool>;

/// The facts of some crates. An item with several paths is named by the shortest one that `old` has too,
/// preferably outside the internal crates.
pub fn facts(crates: &Crates, old: &Crates) -> Facts {
    let mut paths: Vec<_> = crates.paths.iter().collect();
    paths.sort_by_key(|(key, _)| {
        (
            !old.paths.contains_key(key),
            crates.is_internal(&key.0),
            key.0.len(),
        )
    });
    // A type without a path may get one. It then keeps its old name.
    let pathless = old.pathless_types();
    let mut writer = Writer {
        crates,
        names: HashMap::new(),
        hidden: crates.hidden_items(),
        facts: Facts::new(),
    };
    for (key @ (path, _), target) in paths {
        let name = match target {
            Target::Own(item) if !old.paths.contains_key(key) && pathless.contains(item.name()) => {
                continue;
            }
            // A module may become another one with the same contents.
            Target::Own(item) if item.inner().0 == "module" => "mod",
            Target::Own(item) => writer.names.entry(item.key()).or_insert(path),
            Target::Foreign(name) => name.as_str(),
        };
        if name != path && !crates.is_internal(path) {
            let is_hidden = match target {
                // The hidden old path of an item that has moved is as public as the item.
                Target::Own(item) if name != "mod" => writer.is_hidden(*item),
                _ => crates.hidden_paths.contains(key),
            };
            writer.add(format!("{path} = {name}"), is_hidden);
        }
    }
    for home in crates.descriptions {
        let root = Item::local(home, &home["root"]).map_or("", Item::name);
        for feature in list(&home["features"]) {
            writer.add(
                format!("{root} feature {feature}"),
                crates.is_internal(root),
            );
        }
        for item in items(home) {
            match item.inner().0 {
                "impl" => writer.implementation(item),
                "module" => {}
                // A type without a path can still be the result of a function. Rustdoc leaves out its methods.
                _ if item.is_type() || writer.names.contains_key(&item.key()) => {
                    writer.item(&writer.name(item), item, false)
                }
                _ => {}
            }
        }
    }
    writer.facts
}

struct Writer<'a> {
    crates: &'a Crates<'a>,
    /// The name of each item that has a public path.
    names: HashMap<*const Value, &'a str>,
    hidden: HashSet<*const Value>,
    facts: Facts,
}

impl<'a> Writer<'a> {
    fn name(&self, item: Item) -> String {
        match self.names.get(&item.key()) {
            Some(name) => (*name).into(),
            None => format!("_::{}", item.name()),
        }
    }

    fn add(&mut self, fact: String, is_hidden: bool) {
        // Types without a path may share a name.
        *self.facts.entry(fact).or_insert(true) &= is_hidden;
    }

    fn is_hidden(&self, item: Item) -> bool {
        item.is_hidden() || self.hidden.contains(&item.key())
    }

    /// Whether a type or a trait is hidden, or one of its arguments.
    fn names_hidden(&self, home: &'a Value, value: &Value) -> bool {
        let is_hidden =
            |id| matches!(self.crates.resolve(home, id), Target::Own(item) if self.is_hidden(item));
        let fields = value.as_object().into_iter().flat_map(|map| map.values());
        value.get("id").is_some_and(is_hidden)
            || fields
                .chain(list(value))
                .any(|part| self.names_hidden(home, part))
    }

    /// Adds the facts of an item and of its parts. `is_hidden` is that of its parent.
    fn item(&mut self, name: &str, item: Item<'a>, is_hidden: bool) {
        let is_hidden = is_hidden || self.is_hidden(item);
        let (kind, inner) = item.inner();
        let show = |value| self.show(item.home, value);
        let (form, fields) = variant(&inner["kind"]);
        let details = match kind {
            "function" => {
                let inputs = list(&inner["sig"]["inputs"]).map(|input| show(&input[1]));
                let inputs = join(inputs);
                let output = show(&inner["sig"]["output"]);
                let mut header = inner["header"].clone();
                // A function may become `const`.
                header["is_const"].take();
                header["abi"].take();
                format!("{}({inputs}) -> {output}", self.show(item.home, &header))
            }
            "struct_field" => show(inner),
            _ => join(["type", "bounds", "discriminant"].map(|key| show(&inner[key]))),
        };
        let generics = show(&inner["generics"]);
        let mut facts = vec![format!("{kind} {generics} {details}")];
        let promises = [
            (&inner["header"]["is_const"], "is const"),
            (&inner["is_dyn_compatible"], "works with dyn"),
        ];
        let given = promises.iter().filter(|(holds, _)| **holds == true);
        facts.extend(given.map(|(_, promise)| promise.to_string()));

        let ids = [
            fields,
            &fields["fields"],
            &inner["fields"],
            &inner["variants"],
            &inner["items"],
        ];
        let parts: Vec<Item> = ids.into_iter().flat_map(|ids| item.parts(ids)).collect();
        // A caller names all parts in a literal, a `match` or an `impl`, so a new part would break it.
        let is_open = list(&item.json["attrs"]).any(|attribute| attribute == "non_exhaustive")
            || fields["has_stripped_fields"] == true
            || list(fields).any(Value::is_null);
        if matches!(kind, "struct" | "enum" | "variant" | "trait") && !is_open {
            let needed = parts.iter().filter(|part| !has_default(**part));
            let needed: BTreeSet<_> = needed.map(|part| part.name().to_string()).collect();
            facts.push(format!("consists of {form} {{{}}}", join(needed)));
        }
        for fact in facts {
            let words: Vec<_> = fact.split_whitespace().collect();
            self.add(format!("{name} {}", words.join(" ")), is_hidden);
        }
        for part in parts {
            let separator = if part.inner().0 == "struct_field" {
                "."
            } else {
                "::"
            };
            self.item(
                &format!("{name}{separator}{}", part.name()),
                part,
                is_hidden,
            );
        }
    }

    /// Adds the facts of an `impl` block. It may be in another crate than its type.
    fn implementation(&mut self, block: Item<'a>) {
        let (_, inner) = block.inner();
        let show = |value| self.show(block.home, value).replace(' ', "");
        let of = show(&inner["trait"]);
        let generics = show(&inner["generics"]);
        if !inner["blanket_impl"].is_null()
            || inner["is_negative"] == true
            || UNSTABLE.contains(&&*of)
        {
            return;
        }
        let names_hidden = |key: &str| self.names_hidden(block.home, &inner[key]);
        let is_hidden = block.is_hidden() || names_hidden("for") || names_hidden("trait");
        let mut name = show(&inner["for"]);
        if !generics.is_empty() {
            name += &format!("[{generics}]");
        }
        if !of.is_empty() {
            self.add(format!("{name} implements {of}"), is_hidden);
            name = format!("<{name}:{of}>");
        }
        // The trait decides the signatures of its methods.
        let is_own = |part: &Item| match of.is_empty() {
            true => part.json["visibility"] == "public",
            false => part.inner().0 == "assoc_type",
        };
        for part in block.parts(&inner["items"]).filter(is_own) {
            self.item(&format!("{name}::{}", part.name()), part, is_hidden);
        }
    }

    /// Writes a type, a bound or generics. Frequent forms look as in Rust; others keep rustdoc's words.
    fn show(&self, home: &'a Value, value: &Value) -> String {
        let show = |value| self.show(home, value);
        let map = match value {
            Value::Null | Value::Bool(false) => return String::new(),
            Value::String(text) => return text.clone(),
            Value::Array(values) => return join(values.iter().map(show)),
            Value::Object(map) => map,
            other => return other.to_string(),
        };
        if let Some(id) = map.get("id") {
            let name = match self.crates.resolve(home, id) {
                // An alias without parameters is only another way to write its type.
                Target::Own(item) if item.inner().0 == "type_alias" && value["args"].is_null() => {
                    self.show(item.home, &item.inner().1["type"])
                }
                Target::Own(item) => self.name(item),
                Target::Foreign(name) => name,
            };
            return name + &show(&value["args"]);
        }
        let part = |(key, content): (&'_ String, &'_ Value)| {
            let shown = || self.show(home, content);
            match key.as_str() {
                "resolved_path" | "primitive" | "generic" | "type" | "args" | "trait"
                | "trait_bound" | "name" | "kind" | "params" | "lifetime" => shown(),
                "modifier" if text(content) == "none" => String::new(),
                "angle_bracketed" => format!("<{}>", shown()),
                "tuple" => format!("({})", shown()),
                "slice" => format!("[{}]", shown()),
                "borrowed_ref" => format!("&{}", shown()),
                _ if *content == true => key.trim_start_matches("is_").into(),
                _ => match shown() {
                    shown if shown.is_empty() => shown,
                    shown => format!("{key}({shown})"),
                },
            }
        };
        let parts: Vec<_> = map
            .iter()
            .map(part)
            .filter(|part| !part.is_empty())
            .collect();
        parts.join(" ")
    }
}

/// Whether an implementation may leave out this part of a trait.
fn has_default(part: Item) -> bool {
    match part.inner() {
        ("function", inner) => inner["has_body"] == true,
        ("assoc_const", inner) => !inner["value"].is_null(),
        _ => false,
    }
}

fn join(parts: impl IntoIterator<Item = String>) -> String {
    let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join(", ")
}

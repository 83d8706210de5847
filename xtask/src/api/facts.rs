//! What callers may rely on, one fact per line: paths, signatures, fields, variants, impls and features.
//!
//! A fact starts with the path that it describes. Invariant: a change that breaks no caller removes no fact, unless it
//! spells a signature differently.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde_json::Value;

use super::crates::{Crates, Item, Target, as_str, elements, items, variant};

/// Traits that callers cannot name. The compiler implements them, depending on private fields.
const UNSTABLE_TRAITS: [&str; 4] = [
    "core::marker::Freeze",
    "core::marker::UnsafeUnpin",
    "core::marker::StructuralPartialEq",
    "core::clone::TrivialClone",
];

/// Maps each fact to whether it concerns an item that is hidden from the documentation.
pub type Facts = BTreeMap<String, bool>;

/// Collects the facts of a set of crates. An item with several paths is named by the shortest one that also exists in
/// `old`, preferably outside the internal crates.
pub fn collect_facts(crates: &Crates, old: &Crates) -> Facts {
    let mut paths: Vec<_> = crates.paths.iter().collect();
    paths.sort_by_key(|(key, _)| {
        (
            !old.paths.contains_key(key),
            crates.is_internal(&key.0),
            key.0.len(),
        )
    });
    // A type that had no public path in `old` may have one now. The new path is skipped, so that the type is still
    // identified by its old name.
    let unnameable = old.unnameable_types();
    let mut collector = FactCollector {
        crates,
        names: HashMap::new(),
        hidden_items: crates.hidden_items(),
        facts: Facts::new(),
    };
    for (key @ (path, _), target) in paths {
        let name = match target {
            Target::Local(item)
                if !old.paths.contains_key(key) && unnameable.contains(item.name()) =>
            {
                continue;
            }
            // A module may be replaced by another one with the same contents.
            Target::Local(item) if item.inner().0 == "module" => "mod",
            Target::Local(item) => collector.names.entry(item.key()).or_insert(path),
            Target::External(name) => name.as_str(),
        };
        if name != path && !crates.is_internal(path) {
            let is_hidden = match target {
                // The hidden old path of an item that has moved is as public as the item.
                Target::Local(item) if name != "mod" => collector.is_hidden(*item),
                _ => crates.hidden_paths.contains(key),
            };
            collector.add(format!("{path} = {name}"), is_hidden);
        }
    }
    for krate in crates.crate_docs {
        let root = Item::local(krate, &krate["root"]).map_or("", Item::name);
        for feature in elements(&krate["features"]) {
            collector.add(
                format!("{root} feature {feature}"),
                crates.is_internal(root),
            );
        }
        for item in items(krate) {
            match item.inner().0 {
                "impl" => collector.add_impl(item),
                "module" => {}
                // A type without a path can still be the result of a function. Rustdoc leaves out its methods.
                _ if item.is_type() || collector.names.contains_key(&item.key()) => {
                    collector.add_item(&collector.name(item), item, false)
                }
                _ => {}
            }
        }
    }
    collector.facts
}

struct FactCollector<'a> {
    crates: &'a Crates<'a>,
    /// The name of each item that has a public path.
    names: HashMap<*const Value, &'a str>,
    hidden_items: HashSet<*const Value>,
    facts: Facts,
}

impl<'a> FactCollector<'a> {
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
        item.is_hidden() || self.hidden_items.contains(&item.key())
    }

    /// Whether a type or trait, or one of its generic arguments, is hidden.
    fn refers_to_hidden(&self, krate: &'a Value, value: &Value) -> bool {
        let is_hidden = |id| matches!(self.crates.resolve(krate, id), Target::Local(item) if self.is_hidden(item));
        let fields = value.as_object().into_iter().flat_map(|map| map.values());
        value.get("id").is_some_and(is_hidden)
            || fields
                .chain(elements(value))
                .any(|child| self.refers_to_hidden(krate, child))
    }

    /// Adds the facts of an item and of its children. `is_hidden` is inherited from the parent.
    fn add_item(&mut self, name: &str, item: Item<'a>, is_hidden: bool) {
        let is_hidden = is_hidden || self.is_hidden(item);
        let (kind, inner) = item.inner();
        let render = |value| self.render(item.krate, value);
        let (form, fields) = variant(&inner["kind"]);
        let details = match kind {
            "function" => {
                let inputs = elements(&inner["sig"]["inputs"]).map(|input| render(&input[1]));
                let inputs = join(inputs);
                let output = render(&inner["sig"]["output"]);
                let mut header = inner["header"].clone();
                // A function may become `const`.
                header["is_const"].take();
                header["abi"].take();
                format!("{}({inputs}) -> {output}", self.render(item.krate, &header))
            }
            "struct_field" => render(inner),
            _ => join(["type", "bounds", "discriminant"].map(|key| render(&inner[key]))),
        };
        let generics = render(&inner["generics"]);
        let mut facts = vec![format!("{kind} {generics} {details}")];
        let guarantees = [
            (&inner["header"]["is_const"], "is const"),
            (&inner["is_dyn_compatible"], "works with dyn"),
        ];
        let held_guarantees = guarantees.iter().filter(|(holds, _)| **holds == true);
        facts.extend(held_guarantees.map(|(_, guarantee)| guarantee.to_string()));

        let ids = [
            fields,
            &fields["fields"],
            &inner["fields"],
            &inner["variants"],
            &inner["items"],
        ];
        let children: Vec<Item> = ids.into_iter().flat_map(|ids| item.children(ids)).collect();
        // Callers must name every field, variant or method in a literal, a `match` or an `impl`, so a new one would
        // break them.
        let is_non_exhaustive = elements(&item.json["attrs"])
            .any(|attribute| attribute == "non_exhaustive")
            || fields["has_stripped_fields"] == true
            || elements(fields).any(Value::is_null);
        if matches!(kind, "struct" | "enum" | "variant" | "trait") && !is_non_exhaustive {
            let required = children.iter().filter(|child| !has_default(**child));
            let required: BTreeSet<_> = required.map(|child| child.name().to_string()).collect();
            facts.push(format!("consists of {form} {{{}}}", join(required)));
        }
        for fact in facts {
            let words: Vec<_> = fact.split_whitespace().collect();
            self.add(format!("{name} {}", words.join(" ")), is_hidden);
        }
        for child in children {
            let separator = if child.inner().0 == "struct_field" {
                "."
            } else {
                "::"
            };
            self.add_item(
                &format!("{name}{separator}{}", child.name()),
                child,
                is_hidden,
            );
        }
    }

    /// Adds the facts of an `impl` block, which may be in a different crate than its type.
    fn add_impl(&mut self, block: Item<'a>) {
        let (_, inner) = block.inner();
        let render = |value| self.render(block.krate, value).replace(' ', "");
        let trait_name = render(&inner["trait"]);
        let generics = render(&inner["generics"]);
        if !inner["blanket_impl"].is_null()
            || inner["is_negative"] == true
            || UNSTABLE_TRAITS.contains(&&*trait_name)
        {
            return;
        }
        let refers_to_hidden = |key: &str| self.refers_to_hidden(block.krate, &inner[key]);
        let is_hidden = block.is_hidden() || refers_to_hidden("for") || refers_to_hidden("trait");
        let mut name = render(&inner["for"]);
        if !generics.is_empty() {
            name += &format!("[{generics}]");
        }
        if !trait_name.is_empty() {
            self.add(format!("{name} implements {trait_name}"), is_hidden);
            name = format!("<{name}:{trait_name}>");
        }
        // The trait determines the signatures of its methods.
        let is_relevant = |child: &Item| match trait_name.is_empty() {
            true => child.json["visibility"] == "public",
            false => child.inner().0 == "assoc_type",
        };
        for child in block.children(&inner["items"]).filter(is_relevant) {
            self.add_item(&format!("{name}::{}", child.name()), child, is_hidden);
        }
    }

    /// Renders a type, a bound or generics. Common forms use Rust syntax; the others use rustdoc's terms.
    fn render(&self, krate: &'a Value, value: &Value) -> String {
        let render = |value| self.render(krate, value);
        let map = match value {
            Value::Null | Value::Bool(false) => return String::new(),
            Value::String(text) => return text.clone(),
            Value::Array(values) => return join(values.iter().map(render)),
            Value::Object(map) => map,
            other => return other.to_string(),
        };
        // The name of an `impl Trait` parameter is its source text, which changes if a type in it is renamed.
        if value["kind"]["type"]["is_synthetic"] == true {
            return render(&value["kind"]);
        }
        if let Some(id) = map.get("id") {
            let name = match self.crates.resolve(krate, id) {
                // An alias without parameters is just another way to spell its type.
                Target::Local(item)
                    if item.inner().0 == "type_alias" && value["args"].is_null() =>
                {
                    self.render(item.krate, &item.inner().1["type"])
                }
                Target::Local(item) => self.name(item),
                Target::External(name) => name,
            };
            return name + &render(&value["args"]);
        }
        let render_entry = |(key, content): (&'_ String, &'_ Value)| {
            let rendered = || self.render(krate, content);
            match key.as_str() {
                "resolved_path" | "primitive" | "generic" | "type" | "args" | "trait"
                | "trait_bound" | "name" | "kind" | "params" | "lifetime" => rendered(),
                "modifier" if as_str(content) == "none" => String::new(),
                "angle_bracketed" => format!("<{}>", rendered()),
                "tuple" => format!("({})", rendered()),
                "slice" => format!("[{}]", rendered()),
                "borrowed_ref" => format!("&{}", rendered()),
                _ if *content == true => key.trim_start_matches("is_").into(),
                _ => match rendered() {
                    rendered if rendered.is_empty() => rendered,
                    rendered => format!("{key}({rendered})"),
                },
            }
        };
        let parts: Vec<_> = map
            .iter()
            .map(render_entry)
            .filter(|part| !part.is_empty())
            .collect();
        parts.join(" ")
    }
}

/// Whether an impl may omit this trait item.
fn has_default(trait_item: Item) -> bool {
    match trait_item.inner() {
        ("function", inner) => inner["has_body"] == true,
        ("assoc_const", inner) => !inner["value"].is_null(),
        _ => false,
    }
}

fn join(parts: impl IntoIterator<Item = String>) -> String {
    let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join(", ")
}

//! Runs the real rustdoc on small crates before and after a change.

use std::{assert_matches, sync::OnceLock};

use super::*;

const OLD_SOURCE: &str = "
    pub mod shape {
        pub struct Point { pub x: u8 }
        pub enum Side { Left, Right(u8) }
        #[derive(Clone)]
        pub struct Line(u8);
        impl Line {
            pub fn visit(&self, _: impl Fn(Point)) {}
            pub fn end(&self, side: Side) -> Point { loop {} }
            pub fn walk(&self) -> steps::Steps { loop {} }
        }
        mod steps {
            pub struct Steps { pub count: u8, left: u8 }
        }
        pub trait Draw { fn draw(&self); }
        pub fn origin() {}
    }
    pub use shape::Line;";

/// Generates the rustdoc JSON for the crate `top`, which depends on `low`.
fn rustdoc_json(dir_name: &str, low: &str, top: &str) -> Vec<Value> {
    let dir = workspace::target_subdir(&format!("api-tests/{dir_name}")).unwrap();
    let run = |binary: &Path, args: &str| {
        let mut command = workspace::new_command(binary);
        command.args(["--edition=2024", "--crate-type=lib"]);
        workspace::output_of(command.args(args.split(' ')).current_dir(&dir)).unwrap();
    };
    workspace::write(&dir.join("low.rs"), low).unwrap();
    workspace::write(&dir.join("top.rs"), top).unwrap();
    let rustdoc = workspace::root().join(RUSTDOC_WRAPPER);
    run("rustc".as_ref(), "low.rs --emit=metadata");
    run(&rustdoc, "low.rs");
    run(&rustdoc, "top.rs --extern=low=liblow.rmeta");
    read_rustdoc_json(&dir.join("doc")).unwrap()
}

/// The facts of [`OLD_SOURCE`] in `top` that these crates break.
fn broken_facts(dir_name: &str, low: &str, top: &str) -> Vec<String> {
    static BEFORE: OnceLock<Vec<Value>> = OnceLock::new();
    // Other tests may run in other processes, so they do not share a directory.
    let before = BEFORE.get_or_init(|| rustdoc_json(&format!("{dir_name}-before"), "", OLD_SOURCE));
    let (old, new) = comparable_facts(before, &rustdoc_json(dir_name, low, top), true);
    missing_facts(&old, &new)
        .into_iter()
        .map(Into::into)
        .collect()
}

/// Like `broken_facts`, after moving everything to `low` and applying `changes` there.
fn facts_broken_by(dir_name: &str, changes: &[(&str, &str)]) -> Vec<String> {
    let change = |source: String, (from, to): &(&str, &str)| {
        assert!(source.contains(from), "{from}");
        source.replace(from, to)
    };
    let low = changes.iter().fold(OLD_SOURCE.into(), change);
    broken_facts(dir_name, &low, "#[doc(hidden)] pub use low::*;")
}

#[test]
fn an_item_may_move_to_another_crate_if_its_old_paths_still_resolve() {
    let low = OLD_SOURCE
        .replace("pub mod shape", "mod inner")
        .replace("shape::Line", "inner::*");
    let top = "#[doc(hidden)] pub mod shape { pub use low::{Draw, Line, Point, Side, origin}; }";
    assert_eq!(
        broken_facts("move", &low, &format!("{top} pub use low::Line;")),
        [""; 0]
    );
    let broken = broken_facts("move", &low, top);
    assert!(broken.contains(&"top::Line struct".into()), "{broken:?}");
}

#[test]
fn a_path_must_resolve_to_the_same_item_as_before() {
    let top = "pub use low::Line; pub mod shape { pub use low::shape::*; pub struct Line; }";
    assert_eq!(
        broken_facts("same", OLD_SOURCE, top),
        ["top::shape::Line = top::Line"]
    );
}

#[test]
fn removals_behind_a_re_export_are_detected() {
    let changes = [
        ("pub fn origin", "fn origin"),
        ("pub fn end", "fn end"),
        ("pub count", "count"),
        ("#[derive(Clone)]", ""),
    ];
    let expected = [
        "_::Steps.count struct_field u8",
        "top::Line implements core::clone::Clone",
        "top::Line::end function (&Self, top::shape::Side) -> top::shape::Point",
        "top::shape::origin function () ->",
    ];
    assert_eq!(facts_broken_by("removals", &changes), expected);
}

#[test]
fn changed_types_are_detected() {
    let changes = [
        ("x: u8", "x: u16"),
        ("Right(u8)", "Right(i8)"),
        ("draw(&self", "draw(&mut self"),
    ];
    let expected = [
        "top::shape::Draw::draw function (&Self) ->",
        "top::shape::Point.x struct_field u8",
        "top::shape::Side::Right.0 struct_field u8",
    ];
    assert_eq!(facts_broken_by("types", &changes), expected);
    let broken = facts_broken_by("types", &[("Fn(Point)", "Fn(Side)")]);
    assert_matches!(&broken[..], [fact] if fact.starts_with("top::Line::visit "));
}

#[test]
fn losing_a_trait_impl_is_breaking_only_if_users_can_name_the_trait() {
    let changes = [("Line(u8)", "Line(std::cell::Cell<u8>)")];
    let expected = [
        "top::Line implements core::marker::Sync",
        "top::Line implements core::panic::unwind_safe::RefUnwindSafe",
    ];
    assert_eq!(facts_broken_by("traits", &changes), expected);
}

#[test]
fn additions_to_exhaustive_types_and_traits_are_breaking() {
    let compatible_changes = [
        ("Line(u8);", "Line { length: u8, pub width: u8 }"),
        ("fn draw(&self);", "fn draw(&self); fn clear(&self) {}"),
        ("pub fn origin", "pub const fn origin"),
        ("side: Side", "which: Side"),
        ("mod steps {", "pub type Byte = u8; pub mod steps {"),
        ("x: u8", "x: Byte"),
        ("Fn(Point)", "Fn(self::Point)"),
    ];
    assert_eq!(facts_broken_by("additions", &compatible_changes), [""; 0]);
    let breaking_changes = [
        ("x: u8", "x: u8, y: u8"),
        ("Left,", "Left, Top,"),
        ("fn draw(&self);", "fn draw(&self); fn clear(&self);"),
    ];
    let expected = [
        "top::shape::Draw consists of {draw}",
        "top::shape::Point consists of plain {x}",
        "top::shape::Side consists of {Left, Right}",
    ];
    assert_eq!(facts_broken_by("additions", &breaking_changes), expected);
}

#[test]
fn removing_a_feature_is_breaking() {
    let new = rustdoc_json("features", "", "");
    let mut old = new.clone();
    old.iter_mut()
        .for_each(|json| json["features"] = ["tls"].into());
    let (old, new) = comparable_facts(&old, &new, false);
    assert!(
        missing_facts(&old, &new).contains(&r#"top feature "tls""#),
        "{old:?}"
    );
}

#[test]
fn hidden_items_are_checked_only_against_the_first_release() {
    let documented_source = "#[non_exhaustive] pub struct Line {}";
    let top = "
        #[non_exhaustive] pub struct Line { #[doc(hidden)] pub width: u8 }
        impl Line { #[doc(hidden)] pub fn end() {} }
        impl From<inner::Point> for Line { fn from(_: inner::Point) -> Line { loop {} } }
        #[doc(hidden)] pub mod inner { pub struct Point; impl Point { pub fn new() {} } }
        #[doc(hidden)] pub use low::origin;
        #[doc(hidden)] pub use Line as Moved;";
    let old = rustdoc_json("hidden", "#![doc(hidden)] pub fn origin() {}", top);
    let new = rustdoc_json("hidden", "", documented_source);
    let (old_facts, new_facts) = comparable_facts(&old, &new, false);
    assert_eq!(
        missing_facts(&old_facts, &new_facts),
        ["top::Moved = top::Line"]
    );

    let (old_facts, new_facts) = comparable_facts(&old, &new, true);
    let broken_paths: Vec<_> = missing_facts(&old_facts, &new_facts)
        .into_iter()
        .map(subject)
        .collect();
    for path in "Line Line.width Line::end inner inner::Point inner::Point::new origin".split(' ') {
        assert!(
            broken_paths.contains(&&*format!("top::{path}")),
            "{path}: {broken_paths:?}"
        );
    }
}

#[test]
fn only_re_exported_items_of_an_internal_crate_are_public_api() {
    let rustdoc_with_internal_low = |low: &str, top: &str| {
        let mut crates = rustdoc_json("internal", low, top);
        for json in &mut crates {
            json["internal"] = (json["index"][json["root"].to_string()]["name"] == "low").into();
        }
        crates
    };
    let broken_between = |old: &[Value], new: &[Value]| {
        let (old, new) = comparable_facts(old, new, false);
        missing_facts(&old, &new).join("\n")
    };
    let top = "pub use low as api;";
    let released = rustdoc_with_internal_low("", &format!("pub mod api {{ {OLD_SOURCE} }}"));
    assert_eq!(
        broken_between(&released, &rustdoc_with_internal_low(OLD_SOURCE, top)),
        ""
    );

    let low = "pub struct Spare; pub struct Point { pub x: u8 }";
    let old = rustdoc_with_internal_low(low, "pub use low::Point;");
    let new = rustdoc_with_internal_low(
        "pub struct Dot { pub x: u16 }",
        "pub use low::Dot as Point;",
    );
    assert_eq!(broken_between(&old, &new), "top::Point.x struct_field u8");
}

#[test]
fn a_new_error_enum_must_be_non_exhaustive() {
    let error = |attribute: &str, name: &str| {
        format!(
            "{attribute} #[derive(Debug)] pub enum {name}<T> {{ One(T) }}
            impl<T: std::fmt::Debug> std::error::Error for {name}<T> {{}}
            impl<T> std::fmt::Display for {name}<T> {{
                fn fmt(&self, _: &mut std::fmt::Formatter) -> std::fmt::Result {{ Ok(()) }}
            }}"
        )
    };
    let old = error("", "Released");
    let added = [
        error("", "Closed"),
        error("#[non_exhaustive]", "Open"),
        error("#[doc(hidden)]", "Hidden"),
    ];
    let new = format!("{old} {} pub enum Side {{ Left }}", added.concat());
    let [old, new] = [old, new].map(|top| rustdoc_json("errors", "", &top));
    assert_eq!(new_exhaustive_errors(&old, &new), ["top::Closed"]);
}

//! Marks `syn` as used. `Cargo.toml` lists it only for its features.

use syn as _;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}

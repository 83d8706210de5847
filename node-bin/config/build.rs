//! Passes the compiler's version to the crate as `NODE_BIN_COMPILER`.

fn main() -> rustc_version::Result<()> {
    // Cargo also reruns the script if the compiler changes.
    println!("cargo::rerun-if-changed=build.rs");
    let version = rustc_version::version()?;
    println!("cargo::rustc-env=NODE_BIN_COMPILER={version}");
    Ok(())
}

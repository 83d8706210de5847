//! `cargo xtask macos`: type-checks the workspace for Apple silicon. It links nothing, so it needs no SDK.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use xtask::workspace;

const TARGET: &str = "aarch64-apple-darwin";
/// The packages whose build scripts compile C, which would need Apple's headers.
const PACKAGES_WITH_C_CODE: [&str; 3] = ["aws-lc-sys", "libmimalloc-sys", "zstd-sys"];

/// Checks all targets of all packages.
pub fn macos() -> Result<()> {
    let Some(rustc) = workspace::or_skip(find_or_install_rustc())? else {
        return Ok(());
    };
    let mut check = workspace::cargo("check --workspace --all-targets --all-features --keep-going");
    check.args(["--target", TARGET]).env("RUSTC", rustc);
    // This build script must run, because it writes the bindings. With this variable it compiles no C.
    check.env("LIBSQLITE3_SYS_USE_PKG_CONFIG", "1");
    for library in c_libraries()? {
        // Any setting for a `links` name replaces the package's build script.
        let table = format!("--config=target.{TARGET}.{library}");
        check.arg(format!("{table}.include=''"));
        if library.starts_with("aws_lc") {
            // Its build script selects the bindings, and aws-lc-rs requires the setting above.
            check.arg(format!(
                "{table}.rustc-cfg=['universal', 'aws_lc_has_native_private_seed']"
            ));
        }
    }
    workspace::run(&mut check)
}

/// Returns the toolchain's rustc if it has the target installed, and otherwise rustc from conda-forge.
fn find_or_install_rustc() -> Result<PathBuf> {
    let prefix = workspace::target().join("macos");
    let conda_rustc = prefix.join("bin/rustc");
    let mut candidates = ["rustc".into(), conda_rustc.clone()].into_iter();
    if let Some(rustc) = candidates.find(|rustc| has_target(rustc)) {
        return Ok(rustc);
    }
    eprintln!("installing Rust for {TARGET} in {}, once", prefix.display());
    let mut create = workspace::command(
        "micromamba create --yes --override-channels --channel conda-forge --prefix",
    );
    // A standard library works with only one compiler version, and the channel may not have it for the toolchain's
    // version.
    let library = format!("rust-std-{TARGET}>={}", env!("CARGO_PKG_RUST_VERSION"));
    workspace::output_of(create.arg(prefix).args(["rust", &library])).with_context(|| {
        format!("this needs `rustup target add {TARGET}`, or micromamba and conda-forge")
    })?;
    Ok(conda_rustc)
}

fn has_target(rustc: &Path) -> bool {
    let mut command = workspace::new_command(rustc);
    command.args(["--print", "target-libdir", "--target", TARGET]);
    workspace::output_of(&mut command).is_ok_and(|dir| Path::new(dir.trim()).is_dir())
}

/// Returns the `links` names of [`PACKAGES_WITH_C_CODE`]. The name of AWS-LC changes with its version.
fn c_libraries() -> Result<Vec<String>> {
    let mut command =
        workspace::cargo("metadata --format-version 1 --all-features --filter-platform");
    let metadata = workspace::parse_json(&workspace::output_of(command.arg(TARGET))?)?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    Ok(packages
        .filter(|package| {
            PACKAGES_WITH_C_CODE
                .iter()
                .any(|name| package["name"] == *name)
        })
        .filter_map(|package| Some(package["links"].as_str()?.into()))
        .collect())
}

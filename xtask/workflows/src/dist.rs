//! `cargo xtask dist [--only-make | --only-try] [--profile FILE]`: builds the release packages, and tests each one the
//! way its users would use it.
//!
//! For both x86-64 and arm64, `target/dist/packages/` gets a tarball, a Debian package and a container image. The
//! binary in them is statically linked, so it runs on any Linux. The Helm chart is packaged alongside them.

mod archive;
mod build;
pub mod chart;
mod image;
mod packages;
mod smoke_tests;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use rustix::{fs::Mode, process};
use xtask::cli;

pub use self::archive::Archiver;
use self::{
    build::{ARCHITECTURES, Architecture},
    packages::Packager,
};
use crate::{pgo::content_addressed_copy, workspace};

/// A tool and the command that installs it.
type Tool = (&'static str, &'static str);

/// The version of the packages.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The tools needed to build the packages.
const BUILD_TOOLS: [Tool; 2] = [
    ("cargo-zigbuild", "pip install cargo-zigbuild"),
    ("dpkg-deb", "apt install dpkg"),
];

/// Runs the workflow.
pub fn dist(options: cli::Dist) -> Result<()> {
    let profile = options
        .profile
        .as_deref()
        .map(content_addressed_copy)
        .transpose()?;
    let mut required_tools = Vec::new();
    if !options.only_try {
        build::check_targets()?;
        required_tools.extend(BUILD_TOOLS);
    }
    if !options.only_make {
        required_tools.extend(smoke_tests::REQUIRED_TOOLS);
    }
    require_tools(&required_tools)?;
    if !options.only_make && !process::geteuid().is_root() {
        bail!("only root can try the packages; --only-make makes them");
    }
    let dir = workspace::target_subdir("dist")?;
    let packages = dir.join("packages");
    if options.only_try {
        return smoke_tests::run(&packages);
    }
    // The modes of the packaged files must not depend on the user's umask.
    process::umask(Mode::from_raw_mode(0o022));
    let archiver = Archiver::new()?;
    let commit = build::commit()?;
    let build_packages = |sources: &Path, dir: &Path| {
        let build =
            |architecture: &Architecture| architecture.build(sources, &commit, profile.as_deref());
        let binaries = ARCHITECTURES.iter().map(build);
        create_packages(&archiver, &binaries.collect::<Result<Vec<_>>>()?, dir)
    };
    let checksums = build_packages(&workspace::root(), &dir)?;
    println!("{checksums}\nThe packages are in {}.", packages.display());
    if options.only_make {
        return Ok(());
    }
    smoke_tests::run(&packages)?;
    ensure!(
        build::commit()? == commit,
        "the sources have changed meanwhile, so a second build cannot give the same bytes"
    );
    // Rebuild with both the sources and the build output in a different location than in the first build.
    let rebuild_dir = workspace::target_subdir("dist/again")?;
    workspace::copy_sources(&workspace::root(), &rebuild_dir)?;
    if build_packages(&rebuild_dir, &rebuild_dir)? != checksums {
        let rebuilt_packages = rebuild_dir.join("packages");
        bail!(
            "a second build gives other bytes, in {}",
            rebuilt_packages.display()
        );
    }
    println!("A second build gives the same bytes.");
    Ok(())
}

/// Builds the packages in `dir` from each architecture's binary. Returns their checksums.
fn create_packages(archiver: &Archiver, binaries: &[PathBuf], dir: &Path) -> Result<String> {
    let host_index = ARCHITECTURES.iter().position(Architecture::is_host);
    let host_binary =
        &binaries[host_index.context("packages can be made on x86-64 and arm64 only")?];
    let staging_dir = dir.join("parts");
    let packages = dir.join("packages");
    for stale_dir in [&staging_dir, &packages] {
        // Remove leftovers from an earlier run.
        let _ = fs::remove_dir_all(stale_dir);
    }
    workspace::create_dir(&packages)?;
    for (architecture, target_binary) in ARCHITECTURES.iter().zip(binaries) {
        let name = architecture.release_name();
        let staging_dir = staging_dir.join(&name);
        let packager = Packager {
            target_binary,
            host_binary,
            architecture,
        };
        packager.build_tarball(archiver, &name, &staging_dir.join("tarball"), &packages)?;
        let package = packages.join(architecture.debian_package_name());
        packager.build_deb(archiver, &staging_dir.join("debian"), &package)?;
        let image = packages.join(architecture.image_name());
        image::build_image(
            archiver,
            target_binary,
            architecture,
            &staging_dir.join("image"),
            &image,
        )?;
    }
    chart::package(archiver, &staging_dir.join("chart"), &packages)?;
    let checksums = archive::checksums(&packages)?;
    workspace::write(&packages.join("SHA256SUMS"), &checksums)?;
    Ok(checksums)
}

/// Fails with a list of all missing tools and the commands that install them.
fn require_tools(tools: &[Tool]) -> Result<()> {
    let missing_tools: Vec<String> = tools
        .iter()
        .filter(|(tool, _)| !workspace::is_installed(tool))
        .map(|(tool, install_command)| {
            format!("{tool} is missing: `{install_command}` installs it")
        })
        .collect();
    ensure!(missing_tools.is_empty(), missing_tools.join("\n"));
    Ok(())
}

//! `cargo xtask dist [--only-make | --only-try] [--profile FILE]`: makes the packages of a release, and tries each as its
//! users do.
//!
//! For x86-64 and arm64 there are a tarball, a Debian package and a container image, in `target/dist/packages/`. The
//! program in them contains all libraries, so it runs on every Linux. The Helm chart is packaged alongside them.

mod archive;
mod build;
pub mod chart;
mod image;
mod packages;
mod trials;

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
    packages::Programs,
};
use crate::{pgo::named_by_content, workspace};

/// A program and the command that installs it.
type Program = (&'static str, &'static str);

/// The version of the packages.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The programs that make the packages.
const MAKERS: [Program; 2] = [
    ("cargo-zigbuild", "pip install cargo-zigbuild"),
    ("dpkg-deb", "apt install dpkg"),
];

/// Runs the workflow.
pub fn dist(options: cli::Dist) -> Result<()> {
    let profile = options
        .profile
        .as_deref()
        .map(named_by_content)
        .transpose()?;
    let mut needed = Vec::new();
    if !options.only_try {
        build::check_targets()?;
        needed.extend(MAKERS);
    }
    if !options.only_make {
        needed.extend(trials::PROGRAMS);
    }
    require(&needed)?;
    if !options.only_make && !process::geteuid().is_root() {
        bail!("only root can try the packages; --only-make makes them");
    }
    let dir = workspace::folder("dist")?;
    let packages = dir.join("packages");
    if options.only_try {
        return trials::run(&packages);
    }
    // The modes of the packed files must not depend on the user.
    process::umask(Mode::from_raw_mode(0o022));
    let archiver = Archiver::new()?;
    let commit = build::commit()?;
    let make = |sources: &Path, dir: &Path| {
        let build = |one: &Architecture| one.build(sources, &commit, profile.as_deref());
        let built = ARCHITECTURES.iter().map(build);
        pack(&archiver, &built.collect::<Result<Vec<_>>>()?, dir)
    };
    let sums = make(&workspace::root(), &dir)?;
    println!("{sums}\nThe packages are in {}.", packages.display());
    if options.only_make {
        return Ok(());
    }
    trials::run(&packages)?;
    ensure!(
        build::commit()? == commit,
        "the sources have changed meanwhile, so a second build cannot give the same bytes"
    );
    // Neither the sources nor the other files of this build are where those of the first build are.
    let again = workspace::folder("dist/again")?;
    workspace::copy_sources(&workspace::root(), &again)?;
    if make(&again, &again)? != sums {
        let other = again.join("packages");
        bail!("a second build gives other bytes, in {}", other.display());
    }
    println!("A second build gives the same bytes.");
    Ok(())
}

/// Makes the packages in `dir`, from the program of each architecture. Returns their checksums.
fn pack(archiver: &Archiver, built: &[PathBuf], dir: &Path) -> Result<String> {
    let own = ARCHITECTURES.iter().position(Architecture::is_own);
    let runnable = &built[own.context("packages can be made on x86-64 and arm64 only")?];
    let parts = dir.join("parts");
    let packages = dir.join("packages");
    for folder in [&parts, &packages] {
        // What an earlier run has left.
        let _ = fs::remove_dir_all(folder);
    }
    workspace::create_dir(&packages)?;
    for (architecture, packed) in ARCHITECTURES.iter().zip(built) {
        let name = architecture.release();
        let parts = parts.join(&name);
        let programs = Programs {
            packed,
            runnable,
            architecture,
        };
        programs.tarball(archiver, &name, &parts.join("tarball"), &packages)?;
        let package = packages.join(architecture.debian_package());
        programs.debian(archiver, &parts.join("debian"), &package)?;
        let image = packages.join(architecture.image());
        image::image(archiver, packed, architecture, &parts.join("image"), &image)?;
    }
    chart::package(archiver, &parts.join("chart"), &packages)?;
    let sums = archive::checksums(&packages)?;
    workspace::write(&packages.join("SHA256SUMS"), &sums)?;
    Ok(sums)
}

/// Names all programs that are missing, and the commands that install them.
fn require(programs: &[Program]) -> Result<()> {
    let missing: Vec<String> = programs
        .iter()
        .filter(|(program, _)| !workspace::is_installed(program))
        .map(|(program, install)| format!("{program} is missing: `{install}` installs it"))
        .collect();
    ensure!(missing.is_empty(), missing.join("\n"));
    Ok(())
}

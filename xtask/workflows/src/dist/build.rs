//! The programs in the packages: static, without debug information, and the same bytes wherever they are built.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};

use super::VERSION;
use crate::workspace;

/// A kind of processor.
pub struct Architecture {
    /// Its name in Rust and in the kernel.
    pub name: &'static str,
    /// Its name in Debian, in Go and in container images.
    pub package: &'static str,
}

/// The processors that there are packages for.
pub const ARCHITECTURES: [Architecture; 2] = [
    Architecture {
        name: "x86_64",
        package: "amd64",
    },
    Architecture {
        name: "aarch64",
        package: "arm64",
    },
];

impl Architecture {
    /// Whether this machine has it.
    pub fn is_own(&self) -> bool {
        self.name == env::consts::ARCH
    }

    /// The name of the folder in its tarball.
    pub fn release(&self) -> String {
        format!("node-bin-{VERSION}-linux-{}", self.package)
    }

    /// The file name of its tarball.
    pub fn tarball(&self) -> String {
        format!("{}.tar.gz", self.release())
    }

    /// The file name of its container image.
    pub fn image(&self) -> String {
        format!("{}.oci.tar", self.release())
    }

    /// The file name of its Debian package.
    pub fn debian_package(&self) -> String {
        format!("etcd-server_{VERSION}_{}.deb", self.package)
    }

    /// The target of rustc. With musl the program needs no library of the system.
    fn target(&self) -> String {
        format!("{}-unknown-linux-musl", self.name)
    }

    /// Compiles a file that replaces slow functions of the C libraries, and returns the object file.
    fn compile(&self, name: &str) -> Result<PathBuf> {
        let object = workspace::folder("dist")?.join(format!("{name}-{}.o", self.name));
        let target = format!("-target {}-linux-musl", self.name);
        let options = format!("-O3 -ffreestanding -c node-bin/dist/{name}.c -o");
        let compile = format!("cargo-zigbuild zig cc -- {target} {options}");
        workspace::run(workspace::command(&compile).arg(&object))?;
        Ok(object)
    }

    /// Builds the server of the workspace in `sources`. With `SERVER_PROFILE=dev` it is not optimised.
    pub fn build(&self, sources: &Path, profile: Option<&Path>) -> Result<PathBuf> {
        let home = env::var_os("HOME").unwrap_or_default();
        let crates =
            env::var_os("CARGO_HOME").map_or(Path::new(&home).join(".cargo"), PathBuf::from);
        // Messages of panics contain paths of sources.
        let mut flags = vec![
            format!("--remap-path-prefix={}=", crates.display()),
            format!("--remap-path-prefix={}=", sources.display()),
            format!("-Clink-arg={}", self.compile("compare")?.display()),
            format!("-Clink-arg={}", self.compile("unwind")?.display()),
            "-Clink-arg=-Wl,--wrap=_Unwind_FindEnclosingFunction".into(),
            // The system then loads the program at a random address.
            "-Clink-arg=-pie".into(),
            // This linker would remove the names of functions, too, which profiles and backtraces show.
            "-Cstrip=none".into(),
        ];
        if let Some(profile) = profile {
            flags.push(format!("-Cprofile-use={}", profile.display()));
        }
        let mut cargo = workspace::cargo("zigbuild --locked --package node-bin --target");
        cargo
            .arg(self.target())
            .current_dir(sources)
            .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
        if !workspace::uses_test_builds() {
            cargo.args(["--profile", "dist"]);
        }
        if sources != workspace::root() {
            cargo.env("CARGO_TARGET_DIR", sources.join("target"));
        }
        let program = workspace::executable(&mut cargo, "node-bin")?;
        let libraries =
            workspace::output_of(&mut workspace::command("rustc --print target-libdir"))?;
        let objcopy = Path::new(libraries.trim()).with_file_name("bin/rust-objcopy");
        let stripped = program.with_extension("stripped");
        let mut strip = workspace::program(objcopy);
        workspace::run(strip.arg("--strip-debug").args([&program, &stripped]))?;
        Ok(stripped)
    }
}

/// Checks that the compiler has the libraries of all targets.
pub fn check_targets() -> Result<()> {
    let mut missing = String::new();
    for target in ARCHITECTURES.iter().map(Architecture::target) {
        let libraries = format!("rustc --print target-libdir --target {target}");
        let libraries = workspace::output_of(&mut workspace::command(&libraries))?;
        if !Path::new(libraries.trim()).is_dir() {
            missing += &format!(" {target}");
        }
    }
    ensure!(
        missing.is_empty(),
        "the compiler lacks targets: `rustup target add{missing}` installs them"
    );
    Ok(())
}

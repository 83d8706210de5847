//! The programs in the packages: static, without debug information, and the same bytes wherever they are built.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use xtask::contents::{self, Part};

use super::VERSION;
use crate::workspace;

/// Options of the C compiler. Without them, mimalloc contains the time of its build.
const CFLAGS_WITHOUT_TIMESTAMPS: &str =
    r#"-Wno-builtin-macro-redefined -D__DATE__="" -D__TIME__="""#;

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
    pub fn build(&self, sources: &Path, commit: &str, profile: Option<&Path>) -> Result<PathBuf> {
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
            .env("NODE_BIN_COMMIT", commit)
            .env("TARGET_CFLAGS", CFLAGS_WITHOUT_TIMESTAMPS)
            .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
        if !workspace::uses_test_builds() {
            cargo.args(["--profile", "dist"]);
        }
        if sources != workspace::root() {
            cargo.env("CARGO_TARGET_DIR", sources.join("target"));
            // Otherwise zig would take the C parts of the first build from its cache.
            cargo.env("ZIG_GLOBAL_CACHE_DIR", sources.join("target/zig"));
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

    /// Writes the licences and the list of all that its program contains, and of `more`, into a folder.
    pub fn describe(&self, dir: &Path, more: Option<Part>) -> Result<()> {
        let zig = self.zig_libraries()?;
        let libraries = [
            ("musl", "MIT", "libc/musl/COPYRIGHT"),
            (
                "libunwind",
                "Apache-2.0 WITH LLVM-exception",
                "libunwind/LICENSE.TXT",
            ),
            ("zig-compiler-rt", "MIT", "../LICENSE"),
        ];
        let part = |(name, licence, file)| Part::library(name, licence, zig.join::<&str>(file));
        let parts = libraries.map(part).into_iter().chain(more);
        contents::write(dir, Some(&self.target()), parts.collect())
    }

    /// The folder with the sources of the libraries that zig links. The wrapper shows it only in the path for headers.
    fn zig_libraries(&self) -> Result<PathBuf> {
        let ask = format!(
            "cargo-zigbuild zig cc -- -target {}-linux-musl -E -v -x c /dev/null",
            self.name
        );
        let printed = workspace::command(&ask).output()?.stderr;
        let printed = String::from_utf8_lossy(&printed);
        let mut folders = printed
            .lines()
            .filter_map(|line| line.strip_suffix("/libc/include/generic-musl"));
        let folder = folders
            .next_back()
            .with_context(|| format!("`{ask}` names no headers of musl"))?;
        Ok(workspace::root().join(folder.trim()))
    }
}

/// The commit of the workspace, with `-dirty` if it has changes. The copy for the second build has no repository.
pub fn commit() -> Result<String> {
    let describe = "git describe --always --dirty --abbrev=10 --exclude=*";
    Ok(workspace::output_of(&mut workspace::command(describe))?
        .trim()
        .into())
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

//! Builds the packaged binaries: statically linked, without debug information, and reproducible on any machine.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use xtask::sbom::{self, Component};

use super::VERSION;
use crate::workspace;

/// C compiler flags. Without them, mimalloc embeds its build time.
const CFLAGS_WITHOUT_TIMESTAMPS: &str =
    r#"-Wno-builtin-macro-redefined -D__DATE__="" -D__TIME__="""#;

/// A CPU architecture.
pub struct Architecture {
    /// Its name in Rust and in the kernel.
    pub name: &'static str,
    /// Its name in Debian, in Go and in container images.
    pub debian_name: &'static str,
}

/// The architectures that packages are built for.
pub const ARCHITECTURES: [Architecture; 2] = [
    Architecture {
        name: "x86_64",
        debian_name: "amd64",
    },
    Architecture {
        name: "aarch64",
        debian_name: "arm64",
    },
];

impl Architecture {
    /// Whether this is the host's architecture.
    pub fn is_host(&self) -> bool {
        self.name == env::consts::ARCH
    }

    /// The name of the top-level directory in its tarball.
    pub fn release_name(&self) -> String {
        format!("node-bin-{VERSION}-linux-{}", self.debian_name)
    }

    /// The file name of its tarball.
    pub fn tarball_name(&self) -> String {
        format!("{}.tar.gz", self.release_name())
    }

    /// The file name of its container image.
    pub fn image_name(&self) -> String {
        format!("{}.oci.tar", self.release_name())
    }

    /// The file name of its Debian package.
    pub fn debian_package_name(&self) -> String {
        format!("etcd-server_{VERSION}_{}.deb", self.debian_name)
    }

    /// The rustc target. With musl, the binary needs no system libraries.
    fn target(&self) -> String {
        format!("{}-unknown-linux-musl", self.name)
    }

    /// Compiles a C file that replaces slow functions of the C libraries, and returns the object file.
    fn compile(&self, name: &str) -> Result<PathBuf> {
        let object = workspace::target_subdir("dist")?.join(format!("{name}-{}.o", self.name));
        let target = format!("-target {}-linux-musl", self.name);
        let options = format!("-std=c23 -O3 -ffreestanding -c node-bin/dist/{name}.c -o");
        let compile = format!("cargo-zigbuild zig cc -- {target} {options}");
        workspace::run(workspace::command(&compile).arg(&object))?;
        Ok(object)
    }

    /// Builds the server of the workspace in `sources`. With `SERVER_PROFILE=dev` it is not optimised.
    pub fn build(&self, sources: &Path, commit: &str, profile: Option<&Path>) -> Result<PathBuf> {
        let home = env::var_os("HOME").unwrap_or_default();
        let cargo_home =
            env::var_os("CARGO_HOME").map_or(Path::new(&home).join(".cargo"), PathBuf::from);
        // Panic messages contain source paths.
        let mut flags = vec![
            format!("--remap-path-prefix={}=", cargo_home.display()),
            format!("--remap-path-prefix={}=", sources.display()),
            format!("-Clink-arg={}", self.compile("compare")?.display()),
            format!("-Clink-arg={}", self.compile("unwind")?.display()),
            "-Clink-arg=-Wl,--wrap=_Unwind_FindEnclosingFunction".into(),
            // Lets the system load the binary at a random address (ASLR).
            "-Clink-arg=-pie".into(),
            // With this linker, stripping would also remove the function names that profiles and backtraces show.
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
        let binary = workspace::executable(&mut cargo, "node-bin")?;
        let lib_dir = workspace::output_of(&mut workspace::command("rustc --print target-libdir"))?;
        let objcopy = Path::new(lib_dir.trim()).with_file_name("bin/rust-objcopy");
        let stripped = binary.with_extension("stripped");
        let mut strip = workspace::new_command(objcopy);
        workspace::run(strip.arg("--strip-debug").args([&binary, &stripped]))?;
        Ok(stripped)
    }

    /// Writes the licences and the list of everything that the binary contains, plus `extra`, to `dir`.
    pub fn write_licences(&self, dir: &Path, extra: Option<Component>) -> Result<()> {
        let zig = self.zig_lib_dir()?;
        let libraries = [
            ("musl", "MIT", "libc/musl/COPYRIGHT"),
            (
                "libunwind",
                "Apache-2.0 WITH LLVM-exception",
                "libunwind/LICENSE.TXT",
            ),
            ("zig-compiler-rt", "MIT", "../LICENSE"),
        ];
        let to_component =
            |(name, licence, file)| Component::library(name, licence, zig.join::<&str>(file));
        let components = libraries.map(to_component).into_iter().chain(extra);
        sbom::write(dir, Some(&self.target()), components.collect())
    }

    /// The directory with the sources of the libraries that zig links. The wrapper reveals it only in the header search
    /// path.
    fn zig_lib_dir(&self) -> Result<PathBuf> {
        let cc_command = format!(
            "cargo-zigbuild zig cc -- -target {}-linux-musl -E -v -x c /dev/null",
            self.name
        );
        let stderr = workspace::command(&cc_command).output()?.stderr;
        let stderr = String::from_utf8_lossy(&stderr);
        let mut lib_dirs = stderr
            .lines()
            .filter_map(|line| line.strip_suffix("/libc/include/generic-musl"));
        let lib_dir = lib_dirs
            .next_back()
            .with_context(|| format!("`{cc_command}` names no headers of musl"))?;
        Ok(workspace::root().join(lib_dir.trim()))
    }
}

/// The commit of the workspace, with `-dirty` if it has changes. The copy for the second build has no repository.
pub fn commit() -> Result<String> {
    let describe = "git describe --always --dirty --abbrev=10 --exclude=*";
    Ok(workspace::output_of(&mut workspace::command(describe))?
        .trim()
        .into())
}

/// Checks that the standard library is installed for all targets.
pub fn check_targets() -> Result<()> {
    let mut missing = String::new();
    for target in ARCHITECTURES.iter().map(Architecture::target) {
        let lib_dir_command = format!("rustc --print target-libdir --target {target}");
        let lib_dir = workspace::output_of(&mut workspace::command(&lib_dir_command))?;
        if !Path::new(lib_dir.trim()).is_dir() {
            missing += &format!(" {target}");
        }
    }
    ensure!(
        missing.is_empty(),
        "the compiler lacks targets: `rustup target add{missing}` installs them"
    );
    Ok(())
}

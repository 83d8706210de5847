//! Tests the packages the way users run them: unpacked, in a container, and installed on Debian.

mod container;
mod debian;
mod unpacked;

use std::path::Path;

use anyhow::Result;

use super::{Tool, build::ARCHITECTURES};

/// The tools that these tests need.
pub const REQUIRED_TOOLS: [Tool; 4] = [
    ("qemu-aarch64", "apt install qemu-user"),
    ("runc", "apt install runc"),
    ("debootstrap", "apt install debootstrap"),
    ("systemd-nspawn", "apt install systemd-container"),
];

/// Tests all packages in a directory. For the other architecture, an emulator can run the binary, but not a full
/// system.
pub fn run(packages: &Path) -> Result<()> {
    for architecture in &ARCHITECTURES {
        println!("trying {}", architecture.tarball_name());
        unpacked::run(&packages.join(architecture.tarball_name()), architecture)?;
        if architecture.is_host() {
            println!("trying {}", architecture.image_name());
            container::run(&packages.join(architecture.image_name()))?;
            println!("trying {}", architecture.debian_package_name());
            debian::run(&packages.join(architecture.debian_package_name()))?;
        }
    }
    Ok(())
}

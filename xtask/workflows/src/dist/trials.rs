//! Tries the packages as their users do: unpacked, in a container, and installed on Debian.

mod container;
mod debian;
mod unpacked;

use std::path::Path;

use anyhow::Result;

use super::{Program, build::ARCHITECTURES};

/// The programs that the trials need.
pub const PROGRAMS: [Program; 4] = [
    ("qemu-aarch64", "apt install qemu-user"),
    ("runc", "apt install runc"),
    ("debootstrap", "apt install debootstrap"),
    ("systemd-nspawn", "apt install systemd-container"),
];

/// Tries all packages in a folder. An emulator can run the program for the other processor, but no system with it.
pub fn run(packages: &Path) -> Result<()> {
    for architecture in &ARCHITECTURES {
        println!("trying {}", architecture.tarball());
        unpacked::run(&packages.join(architecture.tarball()), architecture)?;
        if architecture.is_own() {
            println!("trying {}", architecture.image());
            container::run(&packages.join(architecture.image()))?;
            println!("trying {}", architecture.debian_package());
            debian::run(&packages.join(architecture.debian_package()))?;
        }
    }
    Ok(())
}

//! Files and archives whose bytes depend only on their content: no clock, user or order of a disk is in them.

use std::{env, fs, os::unix::fs::PermissionsExt, path::Path};

use anyhow::{Context, Result};

use crate::workspace;

/// Writes archives whose files all have the same time.
pub struct Archiver {
    /// Seconds since 1970.
    time: String,
}

impl Archiver {
    /// Uses the time in `SOURCE_DATE_EPOCH`, or that of the commit.
    pub fn new() -> Result<Archiver> {
        let time = match env::var("SOURCE_DATE_EPOCH") {
            Ok(time) => time,
            Err(_) => workspace::output_of(&mut workspace::command("git log -1 --format=%ct"))?,
        };
        let time = time.trim().into();
        Ok(Archiver { time })
    }

    /// The time as text, such as `2026-01-31T12:00:00Z`.
    pub fn date(&self) -> Result<String> {
        let date = format!("date --utc --date=@{} +%FT%TZ", self.time);
        Ok(workspace::output_of(&mut workspace::command(&date))?
            .trim()
            .into())
    }

    /// Packs files and folders of `dir`. Everything in the archive belongs to root.
    pub fn tar(&self, dir: &Path, names: &[&str], archive: &Path) -> Result<()> {
        let options = "--create --sort=name --format=gnu --owner=0 --group=0 --numeric-owner";
        let mut tar = workspace::command(&format!("tar {options} --mtime=@{}", self.time));
        tar.arg("--file").arg(archive).arg("--directory").arg(dir);
        workspace::run(tar.args(names))
    }

    /// Packs a folder that has the control files in `DEBIAN`.
    pub fn deb(&self, dir: &Path, package: &Path) -> Result<()> {
        let mut deb = workspace::command("dpkg-deb --root-owner-group -Zxz --build");
        deb.env("SOURCE_DATE_EPOCH", &self.time);
        workspace::output_of(deb.args([dir, package])).map(drop)
    }
}

/// Compresses a file, which gets the ending `.gz`.
pub fn gzip(file: &Path) -> Result<()> {
    workspace::run(workspace::command("gzip -9 --no-name --force").arg(file))
}

/// The SHA-256 of a file in hexadecimal digits.
pub fn checksum(file: &Path) -> Result<String> {
    let printed = workspace::output_of(workspace::program("sha256sum").arg(file))?;
    Ok(printed.split(' ').next().unwrap_or_default().into())
}

/// The checksums of all files in a folder, as `sha256sum --check` reads them.
pub fn checksums(dir: &Path) -> Result<String> {
    let mut find = workspace::command("find -type f -exec sha256sum {} +");
    let sums = workspace::output_of(find.current_dir(dir))?;
    let mut lines: Vec<String> = sums.lines().map(|line| line.replace(" ./", " ")).collect();
    lines.sort_by(|a, b| a.split(' ').next_back().cmp(&b.split(' ').next_back()));
    Ok(lines.iter().map(|line| format!("{line}\n")).collect())
}

/// Writes a file of a package with this mode, and the folders above it.
pub fn place(path: &Path, bytes: impl AsRef<[u8]>, mode: u32) -> Result<()> {
    let cannot = || format!("cannot write {}", path.display());
    fs::create_dir_all(path.parent().unwrap_or(path)).with_context(cannot)?;
    fs::write(path, bytes).with_context(cannot)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).with_context(cannot)
}

// They need the options of GNU tar and date.
#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs GNU tar"]
    fn archives_differ_only_if_their_files_do() {
        let archiver = Archiver {
            time: "86400".into(),
        };
        let pack = |names: [&str; 2], mode| {
            let dir = tempfile::tempdir().unwrap();
            for name in names {
                place(&dir.path().join("package").join(name), name, mode).unwrap();
            }
            let archive = dir.path().join("package.tar");
            archiver.tar(dir.path(), &["package"], &archive).unwrap();
            gzip(&archive).unwrap();
            fs::read(dir.path().join("package.tar.gz")).unwrap()
        };
        let packed = pack(["a", "b"], 0o644);
        assert!(packed == pack(["b", "a"], 0o644));
        assert!(packed != pack(["a", "b"], 0o755));
        assert_eq!(archiver.date().unwrap(), "1970-01-02T00:00:00Z");
    }
}

//! Reproducible files and archives: their bytes depend only on their content, not on the clock, the user or the
//! directory order.

use std::{env, fs, os::unix::fs::PermissionsExt, path::Path};

use anyhow::{Context, Result};

use crate::workspace;

/// Writes archives whose files all have the same modification time.
pub struct Archiver {
    /// Seconds since the Unix epoch.
    timestamp: String,
}

impl Archiver {
    /// Uses the time in `SOURCE_DATE_EPOCH`, or that of the commit.
    pub fn new() -> Result<Archiver> {
        let timestamp = match env::var("SOURCE_DATE_EPOCH") {
            Ok(timestamp) => timestamp,
            Err(_) => workspace::output_of(&mut workspace::command("git log -1 --format=%ct"))?,
        };
        let timestamp = timestamp.trim().into();
        Ok(Archiver { timestamp })
    }

    /// The timestamp in RFC 3339 format, such as `2026-01-31T12:00:00Z`.
    pub fn date(&self) -> Result<String> {
        let date = format!("date --utc --date=@{} +%FT%TZ", self.timestamp);
        Ok(workspace::output_of(&mut workspace::command(&date))?
            .trim()
            .into())
    }

    /// Archives the named files and directories in `dir`. Everything in the archive is owned by root.
    pub fn tar(&self, dir: &Path, names: &[&str], archive: &Path) -> Result<()> {
        let options = "--create --sort=name --format=gnu --owner=0 --group=0 --numeric-owner";
        let mut tar = workspace::command(&format!("tar {options} --mtime=@{}", self.timestamp));
        tar.arg("--file").arg(archive).arg("--directory").arg(dir);
        workspace::run(tar.args(names))
    }

    /// Builds a Debian package from a directory that has the control files in `DEBIAN`.
    pub fn deb(&self, dir: &Path, package: &Path) -> Result<()> {
        let mut deb = workspace::command("dpkg-deb --root-owner-group -Zxz --build");
        deb.env("SOURCE_DATE_EPOCH", &self.timestamp);
        workspace::output_of(deb.args([dir, package])).map(drop)
    }
}

/// Compresses a file in place, adding the extension `.gz`.
pub fn gzip(file: &Path) -> Result<()> {
    workspace::run(workspace::command("gzip -9 --no-name --force").arg(file))
}

/// The hex-encoded SHA-256 of a file.
pub fn checksum(file: &Path) -> Result<String> {
    let output = workspace::output_of(workspace::new_command("sha256sum").arg(file))?;
    Ok(output.split(' ').next().unwrap_or_default().into())
}

/// The checksums of all files in a directory, in the format that `sha256sum --check` reads.
pub fn checksums(dir: &Path) -> Result<String> {
    let mut find = workspace::command("find -type f -exec sha256sum {} +");
    let sums = workspace::output_of(find.current_dir(dir))?;
    let mut lines: Vec<String> = sums.lines().map(|line| line.replace(" ./", " ")).collect();
    lines.sort_by(|a, b| a.split(' ').next_back().cmp(&b.split(' ').next_back()));
    Ok(lines.iter().map(|line| format!("{line}\n")).collect())
}

/// Writes a package file with the given mode, and creates its parent directories.
pub fn write_file(path: &Path, bytes: impl AsRef<[u8]>, mode: u32) -> Result<()> {
    let error_context = || format!("cannot write {}", path.display());
    fs::create_dir_all(path.parent().unwrap_or(path)).with_context(error_context)?;
    fs::write(path, bytes).with_context(error_context)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).with_context(error_context)
}

// These tests need the options of GNU tar and GNU date.
#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs GNU tar"]
    fn archives_differ_only_if_their_files_do() {
        let archiver = Archiver {
            timestamp: "86400".into(),
        };
        let pack = |names: [&str; 2], mode| {
            let dir = tempfile::tempdir().unwrap();
            for name in names {
                write_file(&dir.path().join("package").join(name), name, mode).unwrap();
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

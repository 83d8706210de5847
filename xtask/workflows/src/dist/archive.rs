//! Reproducible files and archives: their bytes depend only on their content, not on the clock, the user or the
//! directory order.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt,
    path::Path,
};

use anyhow::{Context, Result};
use flate2::{Compression, write::GzEncoder};
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tar::{Builder, Header, HeaderMode};

use crate::workspace;

/// Writes archives whose files all have the same modification time.
pub struct Archiver {
    timestamp: Timestamp,
}

impl Archiver {
    /// Uses the time in `SOURCE_DATE_EPOCH`, or that of the commit.
    pub fn new() -> Result<Archiver> {
        let timestamp = match env::var("SOURCE_DATE_EPOCH") {
            Ok(timestamp) => timestamp,
            Err(_) => workspace::output_of(&mut workspace::command("git log -1 --format=%ct"))?,
        };
        let timestamp = Timestamp::from_second(timestamp.trim().parse()?)?;
        Ok(Archiver { timestamp })
    }

    /// The timestamp in RFC 3339 format, such as `2026-01-31T12:00:00Z`.
    pub fn date(&self) -> String {
        self.timestamp.to_string()
    }

    /// Archives the named files and directories in `dir`. Everything in the archive is owned by root.
    pub fn tar(&self, dir: &Path, names: &[&str], archive: &Path) -> Result<()> {
        let mut tar = Builder::new(File::create(archive)?);
        for name in names {
            self.append(&mut tar, dir, name.as_ref())?;
        }
        Ok(tar.finish()?)
    }

    fn append(&self, tar: &mut Builder<File>, dir: &Path, name: &Path) -> Result<()> {
        let path = dir.join(name);
        let metadata =
            (path.symlink_metadata()).with_context(|| format!("cannot read {}", path.display()))?;
        let mut header = Header::new_gnu();
        header.set_metadata_in_mode(&metadata, HeaderMode::Deterministic);
        header.set_mode(metadata.permissions().mode() & 0o7777);
        header.set_mtime(self.timestamp.as_second().try_into()?);
        if metadata.is_symlink() {
            tar.append_link(&mut header, name, path.read_link()?)?;
        } else if metadata.is_file() {
            tar.append_data(&mut header, name, File::open(&path)?)?;
        } else {
            tar.append_data(&mut header, name.join(""), io::empty())?;
            for child in sorted_names(&path)? {
                self.append(tar, dir, &name.join(child))?;
            }
        }
        Ok(())
    }

    /// Builds a Debian package from a directory that has the control files in `DEBIAN`.
    pub fn deb(&self, dir: &Path, package: &Path) -> Result<()> {
        let mut deb = workspace::command("dpkg-deb --root-owner-group -Zxz --build");
        deb.env("SOURCE_DATE_EPOCH", self.timestamp.as_second().to_string());
        workspace::output_of(deb.args([dir, package])).map(drop)
    }
}

/// Compresses a file in place, adding the extension `.gz`.
pub fn gzip(file: &Path) -> Result<()> {
    let output = File::create(file.with_added_extension("gz"))?;
    output.set_permissions(file.metadata()?.permissions())?;
    let mut encoder = GzEncoder::new(output, Compression::best());
    io::copy(&mut File::open(file)?, &mut encoder)?;
    encoder.finish()?;
    Ok(fs::remove_file(file)?)
}

/// The hex-encoded SHA-256 of a file.
pub fn checksum(file: &Path) -> Result<String> {
    Ok(hex::encode(Sha256::digest(fs::read(file)?)))
}

/// The checksums of all files in a directory, in the format that `sha256sum --check` reads.
pub fn checksums(dir: &Path) -> Result<String> {
    let mut sums = BTreeMap::new();
    let mut pending = sorted_names(dir)?;
    while let Some(name) = pending.pop() {
        let path = dir.join(&name);
        let metadata = path.symlink_metadata()?;
        if metadata.is_dir() {
            pending.extend(
                sorted_names(&path)?
                    .iter()
                    .map(|child| format!("{name}/{child}")),
            );
        } else if metadata.is_file() {
            sums.insert(name, checksum(&path)?);
        }
    }
    Ok(sums
        .iter()
        .map(|(name, sum)| format!("{sum}  {name}\n"))
        .collect())
}

fn sorted_names(dir: &Path) -> Result<Vec<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().display().to_string());
    let mut names: Vec<_> = fs::read_dir(dir)?.map(name).collect::<Result<_>>()?;
    names.sort();
    Ok(names)
}

/// Writes a package file with the given mode, and creates its parent directories.
pub fn write_file(path: &Path, bytes: impl AsRef<[u8]>, mode: u32) -> Result<()> {
    let error_context = || format!("cannot write {}", path.display());
    fs::create_dir_all(path.parent().unwrap_or(path)).with_context(error_context)?;
    fs::write(path, bytes).with_context(error_context)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).with_context(error_context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archives_differ_only_if_their_files_do() {
        let archiver = Archiver {
            timestamp: Timestamp::from_second(86400).unwrap(),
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
        assert_eq!(archiver.date(), "1970-01-02T00:00:00Z");
    }
}

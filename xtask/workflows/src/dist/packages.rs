//! The tarball and the Debian package. Both contain the same files: the tarball for `/usr/local`, and the package for
//! `/usr`.

use std::{ffi::OsStr, fs, os::unix::fs::symlink, path::Path};

use anyhow::{Context, Result};

use super::{
    VERSION,
    archive::{self, Archiver, write_file},
    build::Architecture,
};
use crate::workspace;

/// The other names under which the binary can be invoked.
pub const ALIASES: [&str; 3] = ["etcd", "etcdctl", "etcdutl"];
/// The shells that have completions, with the path prefix and the extension of their completion files.
const SHELLS: [(&str, &str, &str); 3] = [
    ("bash", "share/bash-completion/completions/", ""),
    ("zsh", "share/zsh/site-functions/_", ""),
    ("fish", "share/fish/vendor_completions.d/", ".fish"),
];
/// The directory of the packaging files in the workspace.
const DIST_DIR: &str = "node-bin/dist";
/// The directory of the manual, both in the workspace and under `share/doc`. The runbook paths that `doctor`, alerts and
/// errors print are therefore valid in both places.
const MANUAL_DIR: &str = "node-bin/docs";

/// The binary for the target architecture, and the same binary built for the host, which generates the man pages.
pub struct Packager<'a> {
    pub target_binary: &'a Path,
    pub host_binary: &'a Path,
    pub architecture: &'a Architecture,
}

impl Packager<'_> {
    /// Builds a tarball with a directory `name`, whose content belongs in `/usr/local`. `dir` is an empty staging
    /// directory.
    pub fn build_tarball(
        &self,
        archiver: &Archiver,
        name: &str,
        dir: &Path,
        out: &Path,
    ) -> Result<()> {
        let root = dir.join(name);
        self.stage_files(&root)?;
        let checksums = archive::checksums(&root)?;
        write_file(
            &root.join("share/doc/node-bin/SHA256SUMS"),
            checksums,
            0o644,
        )?;
        let archive = out.join(format!("{name}.tar"));
        archiver.tar(dir, &[name], &archive)?;
        archive::gzip(&archive)
    }

    /// Builds a Debian package. `dir` is an empty staging directory.
    pub fn build_deb(&self, archiver: &Archiver, dir: &Path, out: &Path) -> Result<()> {
        let share_dir = dir.join("usr/share");
        self.stage_files(&dir.join("usr"))?;
        // Debian's zsh looks for completions in `vendor-completions`.
        let zsh = share_dir.join("zsh");
        fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))
            .with_context(|| format!("cannot rename a folder of {}", zsh.display()))?;
        copy(
            "LICENSE",
            &share_dir.join("doc/etcd-server/copyright"),
            0o644,
        )?;
        let drop_in = "usr/lib/systemd/system/etcd.service.d/debian.conf";
        copy(
            &format!("{DIST_DIR}/debian/debian.conf"),
            &dir.join(drop_in),
            0o644,
        )?;
        for script in ["preinst", "postinst", "prerm", "postrm"] {
            let to = dir.join("DEBIAN").join(script);
            copy(&format!("{DIST_DIR}/debian/{script}"), &to, 0o755)?;
        }
        write_file(
            &dir.join("DEBIAN/control"),
            control_file(self.architecture.debian_name),
            0o644,
        )?;
        archiver.deb(dir, out)
    }

    /// Populates a directory with everything to install: binaries, man pages, completions, alerts, the systemd unit,
    /// the manual and licenses.
    fn stage_files(&self, dir: &Path) -> Result<()> {
        install(self.target_binary, &dir.join("bin"))?;
        for name in ALIASES {
            let generate = |args: &str| {
                let mut command = workspace::new_command(self.host_binary);
                let text = workspace::output_of(command.arg(name).args(args.split(' ')))?;
                anyhow::Ok(rename_to_etcd(name, text))
            };
            let page = dir.join(format!("share/man/man1/{name}.1"));
            write_file(&page, generate("man")?, 0o644)?;
            for (shell, prefix, extension) in SHELLS {
                let file = dir.join(format!("{prefix}{name}{extension}"));
                write_file(&file, generate(&format!("completion {shell}"))?, 0o644)?;
            }
        }
        for name in [
            "alerts.yaml",
            "alerts-test.yaml",
            "prometheus-rule.yaml",
            "dashboard.json",
        ] {
            let to = dir.join("share/node-bin/monitoring").join(name);
            copy(&format!("{DIST_DIR}/monitoring/{name}"), &to, 0o644)?;
        }
        let unit = dir.join("lib/systemd/system/etcd.service");
        copy(&format!("{DIST_DIR}/node-bin.service"), &unit, 0o644)?;
        copy_manual(Path::new(MANUAL_DIR), &dir.join("share/doc"))?;
        self.architecture
            .write_licences(&dir.join("share/doc/node-bin"), None)
    }
}

/// Renames the server to `etcd` in its manual page or completions. The tools already print their installed names, and
/// mention `node-bin` only to tell it apart from etcd.
fn rename_to_etcd(tool: &str, text: String) -> String {
    if tool != "etcd" {
        return text;
    }
    let version = format!("node-bin-{VERSION}");
    let placeholder = "\0";
    let text = text
        .replace(&version, placeholder)
        .replace("node-bin", "etcd");
    text.replace("node\\-bin", "etcd")
        .replace(placeholder, &version)
}

/// The Debian package's control file. The package has the same name as Debian's, so dpkg treats it as an upgrade:
/// settings and data are retained, and purging a replaced package cannot delete them later.
fn control_file(architecture: &str) -> String {
    // Debian's version numbers are higher, but the epoch before the colon takes precedence.
    let version = format!("1:{VERSION}");
    format!(
        "Package: etcd-server\n\
         Version: {version}\n\
         Architecture: {architecture}\n\
         Maintainer: node-bin\n\
         Section: net\n\
         Priority: optional\n\
         Depends: passwd\n\
         Conflicts: etcd-client\n\
         Replaces: etcd-client\n\
         Provides: etcd-client (= {version})\n\
         Description: etcd v3 server in Rust, with etcdctl and etcdutl\n \
         It works with the settings and the data of Go's etcd.\n"
    )
}

/// Installs the binary and the symlinks for its aliases in a directory.
pub fn install(binary: &Path, dir: &Path) -> Result<()> {
    let error_context = || format!("cannot copy {}", binary.display());
    write_file(
        &dir.join("node-bin"),
        fs::read(binary).with_context(error_context)?,
        0o755,
    )?;
    ALIASES
        .iter()
        .try_for_each(|name| symlink("node-bin", dir.join(name)).with_context(error_context))
}

/// Copies the pages and images in a directory of the workspace to the same relative path under `to`. The runbooks link
/// to many other pages, so they are packaged with the rest of the manual.
fn copy_manual(dir: &Path, to: &Path) -> Result<()> {
    let source_dir = workspace::root().join(dir);
    let error_context = || format!("cannot read {}", source_dir.display());
    for entry in fs::read_dir(&source_dir).with_context(error_context)? {
        let entry = entry.with_context(error_context)?;
        let path = dir.join(entry.file_name());
        let extension = path.extension().and_then(OsStr::to_str);
        if entry.path().is_dir() {
            copy_manual(&path, to)?;
        } else if extension == Some("md") {
            let page = replace_outside_links(&workspace::read(&entry.path())?, dir);
            write_file(&to.join(path), page, 0o644)?;
        } else if matches!(extension, Some("png" | "svg")) {
            let bytes = fs::read(entry.path()).with_context(error_context)?;
            write_file(&to.join(path), bytes, 0o644)?;
        }
    }
    Ok(())
}

/// Replaces each link that leads out of the manual with its text and the path of its target, which is not packaged. `dir`
/// is the directory of the page.
fn replace_outside_links(page: &str, dir: &Path) -> String {
    let mut pieces = page.split("](../");
    let mut result = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (target, rest) = piece.split_once(')').unwrap_or((piece, ""));
        let file = target.split('#').next().unwrap_or_default();
        let parent = dir.ancestors().nth(1 + file.matches("../").count());
        let path = parent.unwrap_or(dir).join(file.trim_start_matches("../"));
        match result.rfind('[') {
            Some(start) if !path.starts_with(MANUAL_DIR) => {
                result.remove(start);
                result += &format!(" (`{}` in the repository){rest}", path.display());
            }
            _ => result += &format!("](../{piece}"),
        }
    }
    result
}

/// Copies a file of the workspace.
fn copy(name: &str, to: &Path, mode: u32) -> Result<()> {
    write_file(to, workspace::read(&workspace::root().join(name))?, mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_that_leave_the_manual_are_replaced() {
        let page = "[a](b.md), [c](../d.md#e) and [the\n`f`](../../../g/README.md#h).";
        assert_eq!(
            replace_outside_links(page, &Path::new(MANUAL_DIR).join("runbooks")),
            "[a](b.md), [c](../d.md#e) and the\n`f` (`g/README.md` in the repository)."
        );
    }

    #[test]
    fn every_link_in_the_packaged_manual_has_a_target() {
        let package = tempfile::tempdir().unwrap();
        copy_manual(Path::new(MANUAL_DIR), package.path()).unwrap();
        let manual = package.path().join(MANUAL_DIR);
        let mut links = 0;
        for dir in [manual.join("runbooks"), manual] {
            for path in fs::read_dir(&dir)
                .unwrap()
                .map(|entry| entry.unwrap().path())
            {
                let page = fs::read_to_string(&path).unwrap_or_default();
                let targets = page
                    .split("](")
                    .skip(1)
                    .flat_map(|rest| rest.split([')', '#']).next());
                for target in targets.filter(|target| !target.contains(':')) {
                    assert!(dir.join(target).exists(), "{}: {target}", path.display());
                    links += 1;
                }
            }
        }
        assert!(links > 100);
    }

    #[test]
    fn systemd_unit_does_not_start_empty_if_another_packages_data_dir_exists() {
        let unit = workspace::root().join(DIST_DIR).join("node-bin.service");
        // Join continuation lines, as systemd does.
        let unit = workspace::read(&unit).unwrap().replace("\\\n", " ");
        let strip_check_prefix = |line| str::strip_prefix(line, "ExecStartPre=/bin/sh -c '");
        let check = unit.lines().find_map(strip_check_prefix).unwrap();
        let check = check.trim_end_matches('\'').replace("$$", "$");
        for (existing_dirs, configured_dir, arguments, should_start) in [
            (&[][..], "", "", true),
            (&[""], "", "", true),
            (&["/default"], "/default", "", true),
            (&["", "/default"], "", "", true),
            (&["/default"], "", "", false),
            (&[""], "/default", "", false),
            (&["/default"], "/elsewhere", "", true),
            (&[""], "/default", "--config-file=a.yml", true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path().to_str().unwrap();
            for data in existing_dirs {
                fs::create_dir_all(format!("{dir}{data}/member")).unwrap();
            }
            let mut shell = workspace::command("sh -c");
            shell.arg(check.replace("/var/lib/etcd", dir));
            shell.env("ETCD_DATA_DIR", format!("{dir}{configured_dir}"));
            let output = shell.env("DAEMON_ARGS", arguments).output().unwrap();
            let prints_hint =
                String::from_utf8_lossy(&output.stderr).contains("set ETCD_DATA_DIR=");
            let actual = (output.status.success(), prints_hint);
            assert_eq!(
                actual,
                (should_start, !should_start),
                "{existing_dirs:?} {configured_dir}"
            );
        }
    }

    #[test]
    fn packaged_manual_has_every_alerts_runbook() {
        let doc_dir = tempfile::tempdir().unwrap();
        copy_manual(Path::new(MANUAL_DIR), doc_dir.path()).unwrap();
        let alerts = workspace::root().join("node-bin/dist/monitoring/alerts.yaml");
        let alerts = workspace::read(&alerts).unwrap();
        let runbooks: Vec<&str> = alerts
            .lines()
            .filter_map(|line| line.trim().strip_prefix("runbook_url: "))
            .collect();
        assert!(!runbooks.is_empty());
        for runbook in runbooks {
            assert!(doc_dir.path().join(runbook).is_file(), "{runbook}");
        }
    }

    #[test]
    fn server_man_pages_use_the_name_etcd() {
        let page = format!(".TH node-bin 1 node-bin-{VERSION}\n\\fBnode\\-bin\\fR man");
        let expected = format!(".TH etcd 1 node-bin-{VERSION}\n\\fBetcd\\fR man");
        assert_eq!(rename_to_etcd("etcd", page), expected);
    }

    #[test]
    fn tool_man_pages_still_mention_node_bin() {
        let help = "requires node\\-bin or etcd 3.7";
        assert_eq!(rename_to_etcd("etcdctl", help.into()), help);
    }
}

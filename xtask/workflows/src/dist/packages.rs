//! The tarball and the Debian package. Both hold the same files: one for `/usr/local`, the other for `/usr`.

use std::{fs, os::unix::fs::symlink, path::Path};

use anyhow::{Context, Result};

use super::{
    VERSION,
    archive::{self, Archiver, place},
    build::Architecture,
};
use crate::workspace;

/// The names that the program answers to, besides its own.
pub const NAMES: [&str; 3] = ["etcd", "etcdctl", "etcdutl"];
/// The shells with completions, and where they look for those of a program.
const SHELLS: [(&str, &str, &str); 3] = [
    ("bash", "share/bash-completion/completions/", ""),
    ("zsh", "share/zsh/site-functions/_", ""),
    ("fish", "share/fish/vendor_completions.d/", ".fish"),
];
/// The package files in the workspace.
const FILES: &str = "node-bin/dist";

/// A program for one kind of processor, and the same program for this machine, which prints the manual pages.
pub struct Programs<'a> {
    pub packed: &'a Path,
    pub runnable: &'a Path,
    pub architecture: &'a Architecture,
}

impl Programs<'_> {
    /// Packs a folder `name`, whose content belongs in `/usr/local`. `dir` is an empty folder for its files.
    pub fn tarball(&self, archiver: &Archiver, name: &str, dir: &Path, out: &Path) -> Result<()> {
        let files = dir.join(name);
        self.fill(&files)?;
        let sums = archive::checksums(&files)?;
        place(&files.join("share/doc/node-bin/SHA256SUMS"), sums, 0o644)?;
        let archive = out.join(format!("{name}.tar"));
        archiver.tar(dir, &[name], &archive)?;
        archive::gzip(&archive)
    }

    /// Makes a Debian package. `dir` is an empty folder for its files.
    pub fn debian(&self, archiver: &Archiver, dir: &Path, out: &Path) -> Result<()> {
        let shared = dir.join("usr/share");
        self.fill(&dir.join("usr"))?;
        // Debian's zsh looks there.
        let zsh = shared.join("zsh");
        fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))
            .with_context(|| format!("cannot rename a folder of {}", zsh.display()))?;
        copy("LICENSE", &shared.join("doc/etcd-server/copyright"), 0o644)?;
        let drop_in = "usr/lib/systemd/system/etcd.service.d/debian.conf";
        copy(
            &format!("{FILES}/debian/debian.conf"),
            &dir.join(drop_in),
            0o644,
        )?;
        for script in ["preinst", "postinst", "prerm", "postrm"] {
            let to = dir.join("DEBIAN").join(script);
            copy(&format!("{FILES}/debian/{script}"), &to, 0o755)?;
        }
        place(
            &dir.join("DEBIAN/control"),
            control(self.architecture.package),
            0o644,
        )?;
        archiver.deb(dir, out)
    }

    /// Fills a folder with what a machine needs: programs, manual pages, completions, alerts, unit and licences.
    fn fill(&self, dir: &Path) -> Result<()> {
        install(self.packed, &dir.join("bin"))?;
        for name in NAMES {
            let print = |words: &str| {
                let mut program = workspace::program(self.runnable);
                let text = workspace::output_of(program.arg(name).args(words.split(' ')))?;
                anyhow::Ok(renamed(name, text))
            };
            let page = dir.join(format!("share/man/man1/{name}.1"));
            place(&page, print("man")?, 0o644)?;
            for (shell, folder, ending) in SHELLS {
                let file = dir.join(format!("{folder}{name}{ending}"));
                place(&file, print(&format!("completion {shell}"))?, 0o644)?;
            }
        }
        for name in [
            "alerts.yaml",
            "alerts-test.yaml",
            "prometheus-rule.yaml",
            "dashboard.json",
        ] {
            let to = dir.join("share/node-bin/monitoring").join(name);
            copy(&format!("{FILES}/monitoring/{name}"), &to, 0o644)?;
        }
        let unit = dir.join("lib/systemd/system/etcd.service");
        copy(&format!("{FILES}/node-bin.service"), &unit, 0o644)?;
        self.architecture
            .describe(&dir.join("share/doc/node-bin"), None)
    }
}

/// Renames the server to `etcd` in its manual page or completions. The tools already print their installed names, and
/// mention `node-bin` only to tell it apart from etcd.
fn renamed(program: &str, text: String) -> String {
    if program != "etcd" {
        return text;
    }
    let version = format!("node-bin-{VERSION}");
    let kept = "\0";
    let text = text.replace(&version, kept).replace("node-bin", "etcd");
    text.replace("node\\-bin", "etcd").replace(kept, &version)
}

/// The description of the Debian package. It has the name of Debian's, so dpkg sees an upgrade: settings and data stay,
/// and no purge of a replaced package can delete them later.
fn control(architecture: &str) -> String {
    // Debian's versions are higher; the number before the colon counts more.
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

/// Puts the program and its other names into a folder.
pub fn install(program: &Path, dir: &Path) -> Result<()> {
    let cannot = || format!("cannot copy {}", program.display());
    place(
        &dir.join("node-bin"),
        fs::read(program).with_context(cannot)?,
        0o755,
    )?;
    NAMES
        .iter()
        .try_for_each(|name| symlink("node-bin", dir.join(name)).with_context(cannot))
}

/// Copies a file of the workspace.
fn copy(name: &str, to: &Path, mode: u32) -> Result<()> {
    place(to, workspace::read(&workspace::root().join(name))?, mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_does_not_start_empty_beside_the_data_of_the_other_package() {
        let unit = workspace::root().join(FILES).join("node-bin.service");
        // As systemd reads it.
        let unit = workspace::read(&unit).unwrap().replace("\\\n", " ");
        let is_check = |line| str::strip_prefix(line, "ExecStartPre=/bin/sh -c '");
        let check = unit.lines().find_map(is_check).unwrap();
        let check = check.trim_end_matches('\'').replace("$$", "$");
        for (present, wanted, arguments, starts) in [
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
            for data in present {
                fs::create_dir_all(format!("{dir}{data}/member")).unwrap();
            }
            let mut shell = workspace::command("sh -c");
            shell.arg(check.replace("/var/lib/etcd", dir));
            shell.env("ETCD_DATA_DIR", format!("{dir}{wanted}"));
            let ended = shell.env("DAEMON_ARGS", arguments).output().unwrap();
            let advises = String::from_utf8_lossy(&ended.stderr).contains("set ETCD_DATA_DIR=");
            let found = (ended.status.success(), advises);
            assert_eq!(found, (starts, !starts), "{present:?} {wanted}");
        }
    }

    #[test]
    fn pages_of_the_server_have_the_name_etcd() {
        let page = format!(".TH node-bin 1 node-bin-{VERSION}\n\\fBnode\\-bin\\fR man");
        let expected = format!(".TH etcd 1 node-bin-{VERSION}\n\\fBetcd\\fR man");
        assert_eq!(renamed("etcd", page), expected);
    }

    #[test]
    fn pages_of_the_tools_still_mention_node_bin() {
        let help = "requires node\\-bin or etcd 3.7";
        assert_eq!(renamed("etcdctl", help.into()), help);
    }
}

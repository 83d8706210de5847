//! The Debian package: installed over Debian's etcd 3.4, upgraded, removed, installed again and replaced by Debian's, on
//! a Debian with systemd.
//!
//! `systemd-nspawn` boots it from a folder, with its own network and processes. All its changes are in memory and are
//! lost at the end, so the folder is made only once.

mod way_back;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use node_config::version::ANNOUNCED;

use crate::{
    process::{Process, eventually},
    workspace,
};

/// The release of Debian. Its etcd is 3.4.
const RELEASE: &str = "bookworm";
/// Longest time until the services run, and until the machine ends.
const DEADLINE: Duration = Duration::from_secs(120);

/// Commands in the machine, and what they print. `PACKAGE` is the file, and `ANNOUNCED` is its etcd version.
type Steps = &'static [(&'static str, &'static str)];

/// The life cycle of the package.
const STEPS: Steps = &[
    // Debian's server, with settings of its own.
    ("systemctl stop etcd && rm -r /var/lib/etcd/default", ""),
    ("echo ETCD_NAME=n1 >/etc/default/etcd", ""),
    (
        "echo 'DAEMON_ARGS=\"--max-txn-ops 7\"' >>/etc/default/etcd",
        "",
    ),
    ("systemctl start etcd && etcdctl put greeting hello", "OK"),
    ("etcdctl version | head -n 1", "etcdctl version: 3.4.23"),
    // Ours replaces it, and its client.
    (
        "dpkg --install PACKAGE >/dev/null && systemctl is-active etcd",
        "active",
    ),
    ("etcdctl get greeting", "greeting\nhello"),
    ("etcdctl member list | cut -d, -f3", " n1"),
    (
        "tr '\\0' ' ' </proc/$(systemctl show -P MainPID etcd)/cmdline",
        "/usr/bin/etcd --max-txn-ops 7",
    ),
    ("etcdctl version | head -n 1", "etcdctl version: ANNOUNCED"),
    ("dpkg --list etcd-client | tail -n 1 | cut -c 1-2", "un"),
    ("stat --format '%U %a' /var/lib/etcd", "etcd 700"),
    (
        "systemd-analyze security --threshold=30 etcd >/dev/null && echo safe",
        "safe",
    ),
    // An upgrade restarts the server.
    (
        "dpkg-deb --raw-extract PACKAGE /tmp/next && sed -i 's/^Version.*/&+next/' /tmp/next/DEBIAN/control",
        "",
    ),
    ("dpkg-deb --build /tmp/next /tmp/next.deb >/dev/null", ""),
    (
        "systemctl show -P MainPID etcd >/tmp/before && dpkg --install /tmp/next.deb >/dev/null",
        "",
    ),
    (
        "systemctl show -P MainPID etcd | cmp --quiet /tmp/before || echo restarted",
        "restarted",
    ),
    ("versions", "3.4.23 3.4.0"),
    ("etcdctl get greeting", "greeting\nhello"),
    // Without the package, the data is still there, and the next installation uses it.
    (
        "dpkg --remove etcd-server >/dev/null; systemctl is-active etcd || ls /var/lib/etcd/default",
        "inactive\nmember",
    ),
    (
        "dpkg --install PACKAGE >/dev/null && etcdctl get greeting",
        "greeting\nhello",
    ),
    ("versions", "3.4.23 3.4.0"),
    (
        "dpkg --purge etcd-server >/dev/null; \
         ls -d /var/lib/etcd /etc/default/etcd /etc/systemd/system/etcd.service.d 2>&1 | grep -c 'No such'",
        "3",
    ),
    // A machine with the group but not the user, which `useradd --user-group` rejects.
    (
        "groupadd --force --system etcd && dpkg --install PACKAGE >/dev/null && id --group --name etcd",
        "etcd",
    ),
    // The data can be wherever Debian's unit allows it. A private /tmp would lose it at the restart.
    (
        "for dir in /home/etcd /var/tmp/etcd /usr/local/etcd; do install -d -o etcd $dir && \
         echo ETCD_DATA_DIR=$dir >/etc/default/etcd && systemctl restart etcd && ls $dir; done",
        "member\nmember\nmember",
    ),
    // If an operator's own restriction hides the directory, the log says what to change.
    (
        "mkdir /etc/systemd/system/etcd.service.d && echo ETCD_DATA_DIR=/home/etcd >/etc/default/etcd && \
         printf '[Service]\\nProtectHome=yes\\n' >/etc/systemd/system/etcd.service.d/override.conf && \
         systemctl daemon-reload; systemctl restart etcd 2>/dev/null; journalctl --sync; \
         journalctl -u etcd | grep -o -m 1 ProtectHome=no",
        "ProtectHome=no",
    ),
    (
        "rm -r /etc/systemd/system/etcd.service.d && dpkg --purge etcd-server >/dev/null && systemctl reset-failed",
        "",
    ),
    // A new machine.
    (
        "dpkg --install PACKAGE >/dev/null && etcdctl put greeting hello",
        "OK",
    ),
    (
        "cat /etc/default/etcd | head -n 1 | cut -c 1-30",
        "# Settings of the etcd server,",
    ),
    // The data has a volume of its own.
    (
        "systemctl stop etcd && mount -t tmpfs data /var/lib/etcd && touch /var/lib/etcd/file",
        "",
    ),
    (
        "dpkg --purge etcd-server >/dev/null 2>&1 && ls /var/lib/etcd && echo purged",
        "purged",
    ),
];

/// Tries a package. Each list of steps starts on a freshly booted machine.
pub fn run(package: &Path) -> Result<()> {
    let root = debian()?;
    let functions = way_back::functions()?;
    for steps in [STEPS].iter().chain(way_back::SCENARIOS) {
        let mut machine = Machine::boot(&root, package)?;
        machine.functions.clone_from(&functions);
        for (command, printed) in *steps {
            let found = machine.run(command)?;
            let printed = printed.replace("ANNOUNCED", &ANNOUNCED.to_string());
            if found != printed {
                bail!("`{command}` prints {found:?}, not {printed:?}");
            }
        }
        machine.nspawn.signal("TERM")?;
        machine.nspawn.wait(DEADLINE)?;
    }
    Ok(())
}

/// A folder with Debian, systemd and Debian's etcd.
fn debian() -> Result<PathBuf> {
    let root = workspace::folder("dist")?.join(RELEASE);
    if !root.is_dir() {
        println!("installing Debian in {}", root.display());
        let part = root.with_extension("part");
        // What an earlier run has left.
        let _ = fs::remove_dir_all(&part);
        let install =
            "debootstrap --variant=minbase --include=systemd,dbus,etcd-server,etcd-client";
        workspace::output_of(workspace::command(install).arg(RELEASE).arg(&part))?;
        workspace::write(&part.join("etc/hosts"), "127.0.0.1 localhost\n")?;
        fs::rename(&part, &root).with_context(|| format!("cannot rename {}", part.display()))?;
    }
    Ok(root)
}

/// A running system.
struct Machine {
    /// Its first process.
    init: String,
    package: String,
    /// Shell functions that every command can call.
    functions: String,
    nspawn: Process,
}

impl Machine {
    /// Boots a folder and waits until Debian's server runs. The machine sees the folder of the package.
    fn boot(root: &Path, package: &Path) -> Result<Machine> {
        let dir = package.parent().unwrap_or(package);
        let name = package.file_name();
        let options =
            "--boot --quiet --register=no --keep-unit --private-network --volatile=overlay";
        let mut nspawn = workspace::command(&format!("systemd-nspawn {options} --resolv-conf=off"));
        nspawn
            .arg(format!("--bind-ro={}:/packages", dir.display()))
            .arg("--directory")
            .arg(root);
        let log = root.with_extension("log");
        workspace::log_to(nspawn.stdin(Stdio::null()), &log)?;
        let nspawn = Process::start(&mut nspawn)?;
        let mut machine = Machine {
            init: String::new(),
            package: format!("/packages/{}", name.unwrap_or_default().display()),
            functions: String::new(),
            nspawn,
        };
        eventually(DEADLINE, || {
            let parent = machine.nspawn.child.id();
            let children = format!("pgrep --parent {parent}");
            machine.init = workspace::output_of(&mut workspace::command(&children))?
                .trim()
                .into();
            machine.run("systemctl is-active etcd")
        })?;
        Ok(machine)
    }

    /// Runs a line of shell in the machine and returns what it prints.
    fn run(&self, line: &str) -> Result<String> {
        let mut enter = workspace::command(&format!("nsenter --all --target {}", self.init));
        let line = format!("{}\n{line}", self.functions).replace("PACKAGE", &self.package);
        let printed = workspace::output_of(enter.args(["sh", "-c", &line]))?;
        Ok(printed.trim_end().into())
    }
}

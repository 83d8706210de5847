//! Tests the Debian package on a Debian system with systemd: installs it over Debian's etcd 3.4, upgrades, removes and
//! reinstalls it, and replaces it with Debian's package again.
//!
//! `systemd-nspawn` boots the system from a directory, with its own network and processes. All changes are held in
//! memory and discarded at the end, so the directory is created only once.

mod rollback;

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

/// The Debian release, which ships etcd 3.4.
const RELEASE: &str = "bookworm";
/// How long to wait for the services to start, and for the machine to shut down.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Commands to run in the machine, and their expected output. `PACKAGE` stands for the package file, and `ANNOUNCED`
/// for the etcd version that it reports.
type Steps = &'static [(&'static str, &'static str)];

/// The life cycle of the package.
const STEPS: Steps = &[
    // Debian's etcd, with custom settings.
    ("systemctl stop etcd && rm -r /var/lib/etcd/default", ""),
    ("echo ETCD_NAME=n1 >/etc/default/etcd", ""),
    (
        "echo 'DAEMON_ARGS=\"--max-txn-ops 7\"' >>/etc/default/etcd",
        "",
    ),
    ("systemctl start etcd && etcdctl put greeting hello", "OK"),
    ("etcdctl version | head -n 1", "etcdctl version: 3.4.23"),
    // node-bin replaces Debian's server and client packages.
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
    // A fresh installation.
    (
        "dpkg --install PACKAGE >/dev/null && etcdctl put greeting hello",
        "OK",
    ),
    (
        "cat /etc/default/etcd | head -n 1 | cut -c 1-30",
        "# Settings of the etcd server,",
    ),
    // The runbook that `doctor` names is installed. Adding a learner that never starts makes it report a finding.
    (
        "etcdctl member add extra --learner --peer-urls=http://127.0.0.1:1 >/dev/null && cd /usr/share/doc && \
         etcdctl doctor | grep -o -m 1 'node-bin/docs/.*[.]md' | xargs --no-run-if-empty stat --format %F",
        "regular file",
    ),
    // The data directory is a separate volume.
    (
        "systemctl stop etcd && mount -t tmpfs data /var/lib/etcd && touch /var/lib/etcd/file",
        "",
    ),
    (
        "dpkg --purge etcd-server >/dev/null 2>&1 && ls /var/lib/etcd && echo purged",
        "purged",
    ),
];

/// Tests a package. Each list of steps starts on a freshly booted machine.
pub fn run(package: &Path) -> Result<()> {
    let root = debian_rootfs()?;
    let functions = rollback::shell_functions()?;
    for steps in [STEPS].iter().chain(rollback::SCENARIOS) {
        let mut machine = Machine::boot(&root, package)?;
        machine.functions.clone_from(&functions);
        let result = machine.check(steps);
        // Killing `systemd-nspawn` would leave the system running, so shut it down after a failure too.
        result.and(machine.shut_down())?;
    }
    Ok(())
}

/// A root filesystem with Debian, systemd and Debian's etcd.
fn debian_rootfs() -> Result<PathBuf> {
    let root = workspace::target_subdir("dist")?.join(RELEASE);
    if !root.is_dir() {
        println!("installing Debian in {}", root.display());
        let partial_dir = root.with_extension("part");
        // Remove leftovers from an earlier run.
        let _ = fs::remove_dir_all(&partial_dir);
        let install =
            "debootstrap --variant=minbase --include=systemd,dbus,etcd-server,etcd-client";
        workspace::output_of(workspace::command(install).arg(RELEASE).arg(&partial_dir))?;
        workspace::write(&partial_dir.join("etc/hosts"), "127.0.0.1 localhost\n")?;
        fs::rename(&partial_dir, &root)
            .with_context(|| format!("cannot rename {}", partial_dir.display()))?;
    }
    Ok(root)
}

/// A running system.
struct Machine {
    /// The pid of its init process.
    init_pid: String,
    package: String,
    /// Shell functions that every command can call.
    functions: String,
    nspawn: Process,
}

impl Machine {
    /// Boots a root filesystem and waits until Debian's etcd is running. The package's directory is mounted in the
    /// machine.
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
            init_pid: String::new(),
            package: format!("/packages/{}", name.unwrap_or_default().display()),
            functions: String::new(),
            nspawn,
        };
        eventually(TIMEOUT, || {
            let parent = machine.nspawn.child.id();
            let pgrep = format!("pgrep --parent {parent}");
            machine.init_pid = workspace::output_of(&mut workspace::command(&pgrep))?
                .trim()
                .into();
            machine.run("systemctl is-active etcd")
        })?;
        Ok(machine)
    }

    /// Runs the steps, and stops at the first one whose output is wrong.
    fn check(&self, steps: Steps) -> Result<()> {
        for (command, expected) in steps {
            let actual = self.run(command)?;
            let expected = expected.replace("ANNOUNCED", &ANNOUNCED.to_string());
            if actual != expected {
                bail!("`{command}` prints {actual:?}, not {expected:?}");
            }
        }
        Ok(())
    }

    /// Shuts the system down and waits until it has stopped.
    fn shut_down(mut self) -> Result<()> {
        self.nspawn.signal("TERM")?;
        self.nspawn.wait(TIMEOUT).map(drop)
    }

    /// Runs a shell command line in the machine and returns its output.
    fn run(&self, line: &str) -> Result<String> {
        let mut nsenter = workspace::command(&format!("nsenter --all --target {}", self.init_pid));
        let line = format!("{}\n{line}", self.functions).replace("PACKAGE", &self.package);
        let output = workspace::output_of(nsenter.args(["sh", "-c", &line]))?;
        Ok(output.trim_end().into())
    }
}

//! Tests that the package preserves the ability to roll back to Debian's etcd, and does not hold back a member that
//! cannot roll back anyway.
//!
//! The commands for rolling back and for raising the cluster version come from the manual. The machine has no network,
//! so apt installs Debian's packages from debootstrap's cache.

use anyhow::{Context, Result};

use super::Steps;
use crate::workspace;

const MANUAL_PAGE: &str = "node-bin/docs/installation.md";

/// Each scenario starts with Debian's server running on its default settings.
pub const SCENARIOS: &[Steps] = &[
    ROLL_BACK_THEN_RAISE_VERSION,
    REMOVED_WITH_CUSTOM_DIRECTORY,
    NO_DATA,
    USER_SET_VERSION,
    CONFIGURATION_FILE,
    INTERRUPTED_INSTALL,
];

const ROLL_BACK_THEN_RAISE_VERSION: Steps = &[
    // An edited conffile must not cause a prompt. With this setting, Debian's server also has to load node-bin's Raft
    // snapshots.
    ("echo ETCD_SNAPSHOT_COUNT=10 >>/etc/default/etcd", ""),
    ("etcdctl put before 1", "OK"),
    (
        "apt-get install --yes PACKAGE | grep -o 'keeps announcing etcd [0-9.]*'",
        "keeps announcing etcd 3.4.23",
    ),
    (
        "for n in $(seq 25); do etcdctl put after $n; done | uniq",
        "OK",
    ),
    ("versions", "3.4.23 3.4.0"),
    ("go_back && etcd --version | grep -c node-bin || true", "0"),
    ("etcdctl get --prefix ''", "after\n25\nbefore\n1"),
    ("etcdctl put back 1", "OK"),
    ("install_package && versions", "3.4.23 3.4.0"),
    ("raise && versions", "ANNOUNCED 3.6.0"),
    // A reinstallation does not bring the older version back.
    ("install_package && versions", "ANNOUNCED 3.6.0"),
    // It is too late to roll back now. Announcing 3.4 again after such an attempt would prevent the member from
    // starting.
    ("go_back && install_package && versions", "ANNOUNCED 3.6.0"),
    ("etcdctl get back", "back\n1"),
];

const REMOVED_WITH_CUSTOM_DIRECTORY: Steps = &[
    ("etcdctl put before 1", "OK"),
    (
        "systemctl stop etcd && mv /var/lib/etcd/default /srv/etcd",
        "",
    ),
    ("echo 'ETCD_DATA_DIR=\"/srv/etcd\"' >>/etc/default/etcd", ""),
    ("dpkg --remove etcd-server >/dev/null", ""),
    ("install_package && versions", "3.4.23 3.4.0"),
    // Debian's server tolerates a leftover variable that it does not know.
    (
        "echo ETCD_ANNOUNCED_SERVER_VERSION=3.4.23 >>/etc/default/etcd",
        "",
    ),
    ("go_back && etcdctl put greeting hello", "OK"),
];

const NO_DATA: Steps = &[
    ("systemctl stop etcd && rm -r /var/lib/etcd/default", ""),
    ("install_package && versions", "ANNOUNCED 3.6.0"),
];

/// The server would reject the package's variable in addition to this flag.
const USER_SET_VERSION: Steps = &[
    // No client has written to this server, so its database has no applied index.
    (
        "echo DAEMON_ARGS=--announced-server-version=3.5.35 >>/etc/default/etcd",
        "",
    ),
    ("install_package && versions", "3.5.35 3.5.0"),
];

const CONFIGURATION_FILE: Steps = &[
    ("echo 'data-dir: /var/lib/etcd/default' >/etc/etcd.yml", ""),
    (
        "echo 'DAEMON_ARGS=\"--config-file /etc/etcd.yml\"' >>/etc/default/etcd && systemctl restart etcd",
        "",
    ),
    ("etcdctl put greeting hello", "OK"),
    ("install_package && versions", "3.4.23 3.4.0"),
    ("go_back && etcdctl get greeting", "greeting\nhello"),
];

const INTERRUPTED_INSTALL: Steps = &[
    ("etcdctl put before 1", "OK"),
    // A directory in place of a temporary file makes dpkg roll back after preinst has run.
    (
        "mkdir /usr/bin/node-bin.dpkg-tmp && mount -t tmpfs busy /usr/bin/node-bin.dpkg-tmp",
        "",
    ),
    (
        "install_package 2>/dev/null || ls /etc/systemd/system | grep -c etcd.service.d || true",
        "0",
    ),
    ("umount /usr/bin/node-bin.dpkg-tmp", ""),
    ("rmdir /usr/bin/node-bin.dpkg-tmp", ""),
    // The service restarts before postinst has run.
    (
        "dpkg --unpack PACKAGE >/dev/null && systemctl restart etcd && versions",
        "3.4.23 3.4.0",
    ),
];

/// `versions` prints the server version and the cluster version. After a start, the leader needs a moment to decide on
/// the cluster version, so the function waits until the two agree.
const SHELL_FUNCTIONS: &str = r#"
install_package() { dpkg --install PACKAGE >/dev/null; }
versions() {
    systemctl --quiet is-active etcd || echo "not ready"
    for _ in $(seq 100); do
        found=$(bash -c 'exec 3<>/dev/tcp/127.0.0.1/2379; printf "GET /version HTTP/1.0\r\n\r\n" >&3; cat <&3' |
            sed -nE 's/.*"etcdserver":"([^"]*)","etcdcluster":"([^"]*)".*/\1 \2/p')
        case "$found" in *" ${found%.* *}.0") break ;; esac
        sleep 0.1
    done
    echo "$found"
}
"#;

/// Returns the shell functions that the steps call. Those that roll back and raise the cluster version run the manual's
/// commands.
pub fn shell_functions() -> Result<String> {
    let page = workspace::read(&workspace::root().join(MANUAL_PAGE))?;
    let rollback_commands = commands_under_heading(&page, "Go back to the distribution's etcd")?;
    let raise_commands = commands_under_heading(&page, "Raise the cluster version")?;
    // apt gets one confirmation, so a further prompt, such as one about a conffile, is an error.
    Ok(format!(
        "{SHELL_FUNCTIONS}go_back() {{ echo y | {{ {rollback_commands}; }} >/dev/null; }}\nraise() {{ {raise_commands}; }}"
    ))
}

/// Returns the commands of the first code block under a heading, as one line of shell.
fn commands_under_heading(page: &str, heading: &str) -> Result<String> {
    let section = page.split_once(&format!("### {heading}\n"));
    let block = section.and_then(|(_, section)| section.split("```").nth(1));
    let block =
        block.with_context(|| format!("{MANUAL_PAGE} has no commands under \"{heading}\""))?;
    let commands = block.lines().filter_map(|line| line.strip_prefix("# "));
    Ok(commands.collect::<Vec<_>>().join(" && "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CI does not run `dist`, so a renamed heading would otherwise go unnoticed until a release.
    #[test]
    fn the_manual_contains_the_rollback_and_version_raise_commands() {
        let functions = shell_functions().unwrap();
        assert!(functions.contains("apt install") && functions.contains("systemctl restart"));
    }
}

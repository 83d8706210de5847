//! The package keeps the way back to Debian's etcd open, and leaves alone a member that has no way back to keep.
//!
//! The commands for going back and for raising the cluster version come from the manual. The machine has no network, so
//! apt installs Debian's packages from the cache that debootstrap has left.

use anyhow::{Context, Result};

use super::Steps;
use crate::workspace;

const PAGE: &str = "node-bin/docs/installation.md";

/// Each scenario starts with Debian's server running on its default settings.
pub const SCENARIOS: &[Steps] = &[
    GO_BACK_THEN_RAISE,
    REMOVED_WITH_CUSTOM_DIRECTORY,
    NO_DATA,
    OWN_SETTING,
    CONFIGURATION_FILE,
    INTERRUPTED,
];

const GO_BACK_THEN_RAISE: Steps = &[
    // An edited conffile must cause no prompt. With this setting, Debian's server also has to load our Raft snapshots.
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
    // It is too late to go back now. Announcing 3.4 again after such an attempt would keep the member from starting.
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
const OWN_SETTING: Steps = &[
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

const INTERRUPTED: Steps = &[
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
const FUNCTIONS: &str = r#"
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

/// Returns the shell functions that the steps call. `go_back` and `raise` run the commands of the manual.
pub fn functions() -> Result<String> {
    let page = workspace::read(&workspace::root().join(PAGE))?;
    let go_back = commands(&page, "Go back to the distribution's etcd")?;
    let raise = commands(&page, "Raise the cluster version")?;
    // apt gets one confirmation, so a further prompt, such as one about a conffile, is an error.
    Ok(format!(
        "{FUNCTIONS}go_back() {{ echo y | {{ {go_back}; }} >/dev/null; }}\nraise() {{ {raise}; }}"
    ))
}

/// Returns the commands of the first code block under a heading, as one line of shell.
fn commands(page: &str, heading: &str) -> Result<String> {
    let section = page.split_once(&format!("### {heading}\n"));
    let block = section.and_then(|(_, section)| section.split("```").nth(1));
    let block = block.with_context(|| format!("{PAGE} has no commands under \"{heading}\""))?;
    let commands = block.lines().filter_map(|line| line.strip_prefix("# "));
    Ok(commands.collect::<Vec<_>>().join(" && "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CI does not run `dist`, so a renamed heading would otherwise go unnoticed until a release.
    #[test]
    fn the_manual_has_the_commands_that_the_trial_runs() {
        let functions = functions().unwrap();
        assert!(functions.contains("apt install") && functions.contains("systemctl restart"));
    }
}

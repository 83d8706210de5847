//! The machine that a test case sees: its binaries, its network, and the files that an installer would have written.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, Permissions},
    net::IpAddr,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
    process::Command,
};

use anyhow::{Context, Result};
use rcgen::{CertificateParams, DnType};
use testkit::authority::{Authority, LEAF};

use super::invocation::Invocation;
use crate::{sandbox, workspace};

/// The path of node-bin. The links `etcd`, `etcdctl` and `etcdutl` are in the same directory.
pub const NODE_BIN_PATH: &str = "/usr/local/bin/node-bin";
/// The path of upstream etcd.
pub const ETCD_PATH: &str = "/usr/local/upstream/etcd";
/// The directory for logs and other files of the test itself.
pub const SCRATCH_DIR: &str = "/trial";
/// The address of the member, to which all host names resolve.
pub const ADDRESS: &str = "10.0.0.1";
/// The other addresses of this machine. They stand for other machines in the manual.
const EXTRA_ADDRESSES: [&str; 6] = [
    "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5", "10.0.0.9", "fd00::1",
];
const HOSTNAME: &str = "node1";

/// A client's certificate and key are `PATH.crt` and `PATH.key`. These paths are keyed by a description of the issuer.
pub type Identities = BTreeMap<String, String>;

/// Returns an error that names what is missing if this system cannot run the test cases.
pub fn check_supported() -> Result<()> {
    sandbox::check()?;
    let mut network = workspace::command("unshare --net --map-root-user sh -ec");
    workspace::output_of(network.arg(network_script()))
        .context("real invocations need veth devices and IPv6")?;
    Ok(())
}

/// Turns this sandbox into a freshly installed machine.
pub fn enter(server: &Path, etcd: &Path) -> Result<()> {
    sandbox::set_up()?;
    workspace::run(workspace::command("sh -ec").arg(network_script()))?;
    rustix::system::sethostname(HOSTNAME.as_bytes()).context("cannot set the host name")?;
    sandbox::enter_empty_root(&[(server, NODE_BIN_PATH), (etcd, ETCD_PATH)])?;
    for name in ["etcd", "etcdctl", "etcdutl"] {
        symlink("node-bin", Path::new(NODE_BIN_PATH).with_file_name(name))?;
    }
    for directory in [SCRATCH_DIR, "/root", "/run", "/tmp", "/var/lib"] {
        workspace::create_dir(Path::new(directory))?;
    }
    symlink("/run", "/var/run")?;
    write_hosts(&[])
}

/// Both ends of the link are in the sandbox. The default route is there because etcd derives its default host from it.
fn network_script() -> String {
    let mut script = "ip -batch - <<END\nlink add eth0 type veth peer name gateway\n".to_owned();
    for address in [ADDRESS].into_iter().chain(EXTRA_ADDRESSES) {
        let suffix = if address.contains(':') {
            "64 nodad"
        } else {
            "24"
        };
        script += &format!("address add {address}/{suffix} dev eth0\n");
    }
    script + "link set gateway up\nlink set eth0 up\nroute add default via 10.0.0.254\nEND"
}

/// Creates the directories, host names, configuration file and certificates that an invocation expects.
///
/// Each CA file gets a CA of its own. Returns one client for each of them, and one from a CA that nobody trusts.
pub fn install(invocation: &Invocation) -> Result<Identities> {
    for directory in invocation.directories {
        workspace::create_dir(Path::new(directory))?;
    }
    let settings = invocation.settings();
    if let Some(path) = settings.get("config-file") {
        write(path, &invocation.config_file)?;
    }
    let urls = settings.values().flat_map(|value| value.split(','));
    let names = urls.filter_map(|url| Some(url.split_once("://")?.1.rsplit_once(':')?.0));
    let is_dns_name = |host: &&str| {
        *host != "localhost" && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
    };
    let names: BTreeSet<_> = names.filter(is_dns_name).collect();
    let names: Vec<_> = names.into_iter().collect();
    write_hosts(&names)?;

    let mut authorities = BTreeMap::from([("a foreign CA", Authority::new("foreign"))]);
    for flag_prefix in ["", "peer-"] {
        let setting = |name| settings.get(&format!("{flag_prefix}{name}"));
        let (Some(certificate), Some(key)) = (setting("cert-file"), setting("key-file")) else {
            continue;
        };
        let ca_file = setting("trusted-ca-file");
        let name = ca_file.map_or("the server's CA", String::as_str);
        let authority = authorities
            .entry(name)
            .or_insert_with(|| Authority::new(name));
        if let Some(path) = ca_file {
            write(path, &authority.pem())?;
        }
        let mut params = certificate_params(&names)?;
        if let Some(allowed) = settings.get("peer-cert-allowed-cn") {
            params.distinguished_name.push(DnType::CommonName, allowed);
        }
        write_signed(authority, params, certificate, key)?;
    }
    let mut identities = Identities::new();
    for (index, (name, authority)) in authorities.iter().enumerate() {
        let path = format!("{SCRATCH_DIR}/client-{index}");
        issue_certificate(
            authority,
            &[],
            &format!("{path}.crt"),
            &format!("{path}.key"),
        )?;
        identities.insert((*name).into(), path);
    }
    Ok(identities)
}

/// Writes a certificate for servers and clients, valid for `names` and all addresses of this machine.
pub fn issue_certificate(
    authority: &Authority,
    names: &[&str],
    certificate: &str,
    key: &str,
) -> Result<()> {
    write_signed(authority, certificate_params(names)?, certificate, key)
}

fn certificate_params(names: &[&str]) -> Result<CertificateParams> {
    let local_names = ["localhost", "127.0.0.1", "::1", ADDRESS];
    let names = [names, &local_names, &EXTRA_ADDRESSES].concat();
    Ok(CertificateParams::new(
        names.into_iter().map(String::from).collect::<Vec<_>>(),
    )?)
}

fn write_signed(
    authority: &Authority,
    params: CertificateParams,
    certificate: &str,
    key: &str,
) -> Result<()> {
    let (certificate_pem, key_pem) = authority.sign(params, LEAF.key_algorithm);
    write(certificate, &certificate_pem)?;
    write(key, &key_pem)
}

/// Writes a file that only its owner can read, and creates its directory.
pub fn write(path: &str, text: &str) -> Result<()> {
    let path = Path::new(path);
    workspace::create_dir(path.parent().unwrap_or(path))?;
    workspace::write(path, text)?;
    Ok(fs::set_permissions(path, Permissions::from_mode(0o600))?)
}

/// A command that inherits no variables.
pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("HOME", "/root");
    command.env("PATH", "/usr/local/bin:/usr/bin:/bin");
    command
}

fn write_hosts(names: &[&str]) -> Result<()> {
    let names = names.join(" ");
    let hosts = format!("127.0.0.1 localhost\n::1 localhost\n{ADDRESS} {HOSTNAME} {names}\n");
    write("/etc/hosts", &hosts)?;
    write("/etc/nsswitch.conf", "hosts: files\n")
}

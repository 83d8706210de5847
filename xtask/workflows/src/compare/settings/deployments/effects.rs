//! Starts one member and observes what took effect: files, listening sockets, admitted clients and logged settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    os::unix::{fs::MetadataExt, net::UnixDatagram, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use transport_http::net::PeerUrl;

use super::{
    super::start,
    clients::{self, Listener},
    host::{self, ETCD_PATH, NODE_BIN_PATH, SCRATCH_DIR},
    invocation::{Invocation, Launcher},
};
use crate::{
    process::{Process, eventually},
    workspace,
};

/// How long to wait for a member to start.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Directories that belong to the system or to the test.
const IGNORED_DIRS: [&str; 5] = ["/dev", "/proc", "/sys", "/usr", SCRATCH_DIR];

/// Observations by their subject, such as `file /var/lib/etcd/member` or `socket 127.0.0.1:2379`.
pub type Effects = BTreeMap<String, String>;

/// Whether a difference in this subject is intended.
pub fn may_differ(subject: &str) -> bool {
    // etcd always logs false.
    subject == "setting initial-corrupt-check"
        // The next WAL segment is preallocated in the background.
        || subject.ends_with(".tmp")
        // "The data directory" in the manual explains this additional file.
        || subject.ends_with("/member/wal.inside")
}

/// Runs node-bin with the argument at index `first_arg` moved to the front. If it is `None`, runs etcd with the
/// original command line.
pub fn observe(invocation: &Invocation, first_arg: Option<usize>) -> Result<Effects> {
    let identities = host::install(invocation)?;
    let mut command = host::command(if first_arg.is_some() {
        NODE_BIN_PATH
    } else {
        ETCD_PATH
    });
    if first_arg.is_some() && invocation.launcher == Launcher::Docker {
        command.arg0("etcd").arg(invocation.program());
    } else {
        command.arg0(invocation.program());
    }
    command
        .args(invocation.reordered_args(first_arg.unwrap_or(0)))
        .envs(invocation.env_vars())
        .current_dir(invocation.working_directory.unwrap_or("/"));
    let notify_path = format!("{SCRATCH_DIR}/notify");
    let systemd = UnixDatagram::bind(&notify_path)?;
    if invocation.launcher == Launcher::Systemd {
        command.env("NOTIFY_SOCKET", notify_path);
    }
    let installed_files = file_modes()?;
    let mut other_members = start_other_members(invocation)?;
    let mut member = Member::start(&mut command, "member")?;
    let log = member.wait_until_ready()?;
    for other_member in &mut other_members {
        other_member.wait_until_ready()?;
    }

    let mut effects = Effects::new();
    if invocation.launcher == Launcher::Systemd {
        wait_for_notification(&systemd)?;
    }
    for (name, value) in start::logged_settings(&log) {
        effects.insert(format!("setting {name}"), value.to_string());
    }
    let listeners = listeners(member.process.child.id(), invocation)?;
    effects.extend(clients::probe(&listeners, &identities)?);
    for (path, mode) in file_modes()? {
        if installed_files.get(&path) != Some(&mode) {
            effects.insert(format!("file {}", path.display()), format!("mode {mode:o}"));
        }
    }
    Ok(effects)
}

/// Waits for `READY=1`. Status messages may come first.
fn wait_for_notification(systemd: &UnixDatagram) -> Result<()> {
    systemd.set_read_timeout(Some(START_TIMEOUT))?;
    let mut buffer = [0; 4096];
    loop {
        let length = systemd
            .recv(&mut buffer)
            .context("systemd gets no READY=1")?;
        let message = String::from_utf8_lossy(&buffer[..length]);
        if message.lines().any(|line| line == "READY=1") {
            return Ok(());
        }
    }
}

struct Member {
    process: Process,
    log: PathBuf,
}

impl Member {
    fn start(command: &mut Command, name: &str) -> Result<Member> {
        let log = PathBuf::from(format!("{SCRATCH_DIR}/{name}.log"));
        workspace::log_to(command.stdin(Stdio::null()), &log)?;
        let process = Process::start(command)?;
        Ok(Member { process, log })
    }

    /// Waits until the member is ready, and returns its log.
    fn wait_until_ready(&mut self) -> Result<String> {
        let (is_running, log) = eventually(START_TIMEOUT, || {
            let is_running = self.process.is_running();
            let log = workspace::read(&self.log)?;
            let is_ready = log.contains("ready to serve client requests")
                && log.contains("now serving peer/client/metrics");
            let last_line = log.lines().last().unwrap_or_default();
            ensure!(
                is_ready || !is_running,
                "the member is not ready: {last_line}"
            );
            Ok((is_running, log))
        })?;
        ensure!(is_running, "the member exits: {}", start::exit_reason(&log));
        Ok(log)
    }
}

/// Starts etcd for the rest of the initial cluster, with the same peer certificates.
fn start_other_members(invocation: &Invocation) -> Result<Vec<Member>> {
    let settings = invocation.settings();
    let cluster = settings.get("initial-cluster").map_or("", String::as_str);
    let members = cluster.split(',').filter_map(|entry| entry.split_once('='));
    let shared_flags = settings
        .iter()
        .filter(|(flag, _)| flag.starts_with("peer-") || flag.starts_with("initial-cluster"));
    let shared_flags: Vec<_> = shared_flags
        .map(|(flag, value)| format!("--{flag}={value}"))
        .collect();
    members
        .filter(|(name, _)| {
            settings
                .get("name")
                .is_some_and(|local_name| local_name != name)
        })
        .map(|(name, url)| {
            let client_url = format!("http://{}:2379", PeerUrl::parse(url)?.host());
            let mut command = host::command(ETCD_PATH);
            command
                .args(["--name", name])
                .args(["--listen-peer-urls", url])
                .args(["--initial-advertise-peer-urls", url])
                .args(["--listen-client-urls", &client_url])
                .args(["--advertise-client-urls", &client_url])
                .args(&shared_flags)
                .current_dir(SCRATCH_DIR);
            Member::start(&mut command, name)
        })
        .collect()
}

/// The type and permissions of every file on this machine.
fn file_modes() -> Result<BTreeMap<PathBuf, u32>> {
    let mut files = BTreeMap::new();
    let mut directories = vec![PathBuf::from("/")];
    while let Some(directory) = directories.pop() {
        // A running member may delete a temporary file at any time.
        for entry in fs::read_dir(&directory)?.flatten() {
            let (path, Ok(metadata)) = (entry.path(), entry.metadata()) else {
                continue;
            };
            if metadata.is_dir()
                && !IGNORED_DIRS
                    .iter()
                    .any(|ignored| path == Path::new(ignored))
            {
                directories.push(path.clone());
            }
            files.insert(path, metadata.mode());
        }
    }
    Ok(files)
}

/// The sockets on which a process listens, according to the kernel. See proc_net(5) for the tables.
fn listeners(pid: u32, invocation: &Invocation) -> Result<Vec<Listener>> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    let open_files: BTreeSet<_> = descriptors
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .collect();
    let is_process_socket =
        |inode: &str| open_files.contains(Path::new(&format!("socket:[{inode}]")));
    let mut listeners = Vec::new();
    for table in ["tcp", "tcp6", "unix"] {
        for row in workspace::read(&Path::new("/proc/net").join(table))?.lines() {
            match row.split_whitespace().collect::<Vec<_>>()[..] {
                // The state 0A is TCP_LISTEN.
                [_, local, _, "0A", _, _, _, _, _, inode, ..] if is_process_socket(inode) => {
                    let address = parse_socket_address(local).with_context(|| row.to_owned())?;
                    listeners.push(Listener::Tcp(address));
                }
                // This flag is __SO_ACCEPTCON.
                [_, _, _, "00010000", _, _, inode, path] if is_process_socket(inode) => {
                    let directory = Path::new(invocation.working_directory.unwrap_or("/"));
                    listeners.push(Listener::Unix(directory.join(path)));
                }
                _ => {}
            }
        }
    }
    Ok(listeners)
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address is printed as 32-bit words in native byte order.
fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        let word = u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => IpAddr::from(v4),
        Err(v6) => IpAddr::from(<[u8; 16]>::try_from(v6).ok()?),
    };
    Some(SocketAddr::new(
        address,
        u16::from_str_radix(port, 16).ok()?,
    ))
}

//! Clusters of real processes on loopback: node-bin, etcd, or a mix of both.
//!
//! Each member is a process with its own data directory, ports and log file. It is given only etcd's flags, so either
//! server can run as a member. Dropping a cluster kills its processes.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, anyhow, ensure};

use crate::{
    http_client, ports,
    process::{Process, eventually},
    scrape, workspace,
};

/// How long to wait for a member to become healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a leader to be elected.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a member to exit after SIGTERM.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(20);

/// A cluster member, whose process may be running or stopped.
pub struct Member {
    /// Its `--name`.
    pub name: String,
    /// Path to the server binary.
    pub binary: PathBuf,
    /// URL for clients.
    pub client_url: String,
    /// URL for clients over TLS, if it has one.
    pub secure_url: Option<String>,
    /// Plain HTTP URL for `/health` and `/metrics`, if it differs from the client URL.
    pub http_url: Option<String>,
    /// URL for peers.
    pub peer_url: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// The file that receives its stdout and stderr.
    pub log_path: PathBuf,
    /// Additional flags.
    pub extra_flags: Vec<String>,
    /// A wrapper command that sets up the process and then execs the server, such as `env NAME=VALUE`.
    pub launcher: Vec<String>,
    /// Whether it joins an existing cluster.
    joins_existing: bool,
    process: Option<Process>,
}

/// The members of one cluster, with their files in one directory.
pub struct Cluster {
    /// The members, in the order in which they were added.
    pub members: Vec<Member>,
    /// The `--initial-cluster-token` of the members. If it is empty, the flag is omitted.
    pub token: String,
    /// Discovery service flags. If set, they replace `--initial-cluster` and the token.
    pub discovery_flags: Vec<String>,
    dir: PathBuf,
    keeps_files: bool,
}

impl Cluster {
    /// Creates one member for each binary, without starting any.
    pub fn new(binaries: &[&Path], extra_flags: &[&str]) -> Result<Cluster> {
        let ports = free_ports(binaries.len() * 2)?;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let dir = workspace::target_subdir(&format!("clusters/cluster-{now}-{}", ports[0]))?;
        let mut cluster = Cluster::empty(dir);
        cluster.token = format!("cluster-{}", ports[0]);
        for (binary, ports) in binaries.iter().zip(ports.chunks(2)) {
            cluster.add(binary, ports[0], ports[1], extra_flags);
        }
        Ok(cluster)
    }

    /// Creates a cluster without members. Dropping it deletes `dir`.
    pub fn empty(dir: PathBuf) -> Cluster {
        Cluster {
            members: Vec::new(),
            token: String::new(),
            discovery_flags: Vec::new(),
            dir,
            keeps_files: false,
        }
    }

    /// Adds an initial member without starting it. Members are named `n0`, `n1` and so on.
    pub fn add(&mut self, binary: &Path, client_port: u16, peer_port: u16, extra_flags: &[&str]) {
        let name = format!("n{}", self.members.len());
        self.members.push(Member {
            binary: binary.into(),
            client_url: url(client_port),
            secure_url: None,
            http_url: None,
            peer_url: url(peer_port),
            data_dir: self.default_data_dir(self.members.len()),
            log_path: self.dir.join(format!("{name}.log")),
            extra_flags: extra_flags.iter().map(ToString::to_string).collect(),
            launcher: Vec::new(),
            joins_existing: false,
            process: None,
            name,
        });
    }

    /// Starts all members and runs a scenario. If it fails, the files are kept and the error includes their location.
    pub fn run<T>(mut self, scenario: impl FnOnce(&mut Cluster) -> Result<T>) -> Result<T> {
        let result = self.start_all().and_then(|()| scenario(&mut self));
        self.keeps_files = result.is_err();
        result.map_err(|error| anyhow!("{error:#}\ndata and logs are in {}", self.dir.display()))
    }

    /// Gives each member a second client URL, which serves TLS with these files. Call this before the first start.
    pub fn enable_client_tls(&mut self, certificate: &Path, key: &Path) -> Result<()> {
        let ports = free_ports(self.members.len())?;
        for (member, port) in self.members.iter_mut().zip(ports) {
            member.secure_url = Some(format!("https://127.0.0.1:{port}"));
            for (flag, path) in [("cert-file", certificate), ("key-file", key)] {
                member
                    .extra_flags
                    .push(format!("--{flag}={}", path.display()));
            }
        }
        Ok(())
    }

    /// Starts the members that are not running, and waits until all are healthy.
    pub fn start_all(&mut self) -> Result<()> {
        for index in 0..self.members.len() {
            if !self.members[index].is_running() {
                self.start(index)?;
            }
        }
        self.wait_healthy()
    }

    /// Returns the default data directory for the member at this index.
    pub fn default_data_dir(&self, index: usize) -> PathBuf {
        self.dir.join(format!("n{index}.etcd"))
    }

    /// Returns the value of `--initial-cluster`.
    pub fn initial_cluster(&self) -> String {
        let entry = |member: &Member| format!("{}={}", member.name, member.peer_url);
        self.members.iter().map(entry).collect::<Vec<_>>().join(",")
    }

    /// Returns the command that runs a member.
    pub fn command(&self, index: usize) -> Command {
        let member = &self.members[index];
        let launcher = member.launcher.iter().map(Path::new);
        let argv: Vec<&Path> = launcher.chain([&*member.binary]).collect();
        let mut client_urls = vec![&*member.client_url];
        client_urls.extend(member.secure_url.as_deref());
        let mut flags = member_flags(
            &member.name,
            &member.data_dir,
            &member.peer_url,
            &client_urls,
        );
        flags.extend_from_slice(&self.discovery_flags);
        if self.discovery_flags.is_empty() {
            flags.push(format!("--initial-cluster={}", self.initial_cluster()));
            if !self.token.is_empty() {
                flags.push(format!("--initial-cluster-token={}", self.token));
            }
        }
        if member.joins_existing {
            flags.push("--initial-cluster-state=existing".into());
        }
        let mut command = workspace::new_command(argv[0]);
        command
            .args(&argv[1..])
            .args(flags)
            .args(&member.extra_flags);
        command
    }

    /// Starts one member's process; does not wait for it.
    pub fn start(&mut self, index: usize) -> Result<()> {
        let mut command = self.command(index);
        let member = &mut self.members[index];
        let log = File::options()
            .create(true)
            .append(true)
            .open(&member.log_path);
        let log = log.and_then(|log| Ok((log.try_clone()?, log)));
        let (stdout, stderr) =
            log.with_context(|| format!("cannot write {}", member.log_path.display()))?;
        // Members create their Unix sockets in the working directory.
        command.current_dir(&self.dir);
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        member.process = Some(Process::start(&mut command)?);
        Ok(())
    }

    /// Waits until every running member is healthy.
    pub fn wait_healthy(&mut self) -> Result<()> {
        let mut started_members = self
            .members
            .iter_mut()
            .filter(|member| member.process.is_some());
        started_members.try_for_each(|member| member.wait_healthy(HEALTHY_TIMEOUT))
    }

    /// Client URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| member.client_url.clone())
            .collect()
    }

    /// Waits until a running member is the leader, and returns its index.
    pub fn leader(&mut self) -> Result<usize> {
        let is_leader = |member: &mut Member| {
            member.is_running() && member.metric("etcd_server_is_leader") == Some(1.0)
        };
        eventually(LEADER_TIMEOUT, || {
            self.members
                .iter_mut()
                .position(is_leader)
                .context("no member leads")
        })
    }

    /// Starts a member that the running cluster has just added; does not wait for it.
    pub fn join(&mut self, mut member: Member) -> Result<()> {
        member.joins_existing = true;
        self.members.push(member);
        self.start(self.members.len() - 1)
    }

    /// Deletes the data of a stopped member. At its next start it joins the existing cluster.
    pub fn wipe(&mut self, index: usize) -> Result<()> {
        let member = &mut self.members[index];
        member.joins_existing = true;
        workspace::remove_dir(&member.data_dir)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Dropping the members kills their processes.
        self.members.clear();
        if !self.keeps_files {
            // `cargo clean` deletes any leftovers.
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

impl Member {
    /// Whether the process is running.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(Process::is_running)
    }

    /// Returns the process, or an error if the member is not running.
    pub fn process(&self) -> Result<&Process> {
        self.process
            .as_ref()
            .with_context(|| format!("{} does not run", self.name))
    }

    /// The URL of one of its HTTP endpoints.
    pub fn endpoint_url(&self, path: &str) -> String {
        format!(
            "{}/{path}",
            self.http_url.as_ref().unwrap_or(&self.client_url)
        )
    }

    /// Waits until `/health` reports that the member is healthy.
    pub fn wait_healthy(&mut self, timeout: Duration) -> Result<()> {
        wait_healthy(&self.endpoint_url("health"), timeout, || self.is_running())
            .map_err(|error| anyhow!("{}: {error:#}\n{}", self.name, self.log_tail()))
    }

    /// Returns the sum of a metric over all its labels, or `None` if the member does not respond or has no such metric.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let text = http_client::get(&self.endpoint_url("metrics")).ok()?;
        scrape::sum(&text, name)
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM and waits for the exit.
    pub fn terminate(&mut self) -> Result<ExitStatus> {
        let process = self.process.take();
        let mut process = process.with_context(|| format!("{} does not run", self.name))?;
        process.signal("TERM")?;
        let status = process.wait(TERMINATE_TIMEOUT);
        status.map_err(|error| {
            anyhow!(
                "{}, after SIGTERM: {error:#}\n{}",
                self.name,
                self.log_tail()
            )
        })
    }

    /// The last lines of its log, for error messages.
    pub fn log_tail(&self) -> String {
        let text = workspace::read(&self.log_path).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }
}

/// Returns the HTTP URL of a loopback port.
pub fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Returns the flags for a member's name, data directory and URLs. Only the first client URL is advertised.
pub fn member_flags(
    name: &str,
    data_dir: &Path,
    peer_url: &str,
    client_urls: &[&str],
) -> Vec<String> {
    let flags = [
        ["--name", name],
        ["--data-dir", &data_dir.to_string_lossy()],
        ["--listen-peer-urls", peer_url],
        ["--initial-advertise-peer-urls", peer_url],
        ["--listen-client-urls", &client_urls.join(",")],
        ["--advertise-client-urls", client_urls[0]],
    ];
    flags.into_iter().flatten().map(Into::into).collect()
}

/// Waits until the health endpoint at `url` reports success. Fails early if `is_running` returns false.
pub fn wait_healthy(
    url: &str,
    timeout: Duration,
    mut is_running: impl FnMut() -> bool,
) -> Result<()> {
    let check = || match http_client::fetch("GET", url, "", http_client::TIMEOUT) {
        Ok((200, body)) if body.contains(r#""health":"true""#) => Ok(true),
        _ if !is_running() => Ok(false),
        response => Err(anyhow!("not healthy: {:?}", response?)),
    };
    ensure!(eventually(timeout, check)?, "the process has ended");
    Ok(())
}

/// Reserves free ports that no other workflow or test will get.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    (0..count).map(|_| Ok(ports::free_port()?)).collect()
}

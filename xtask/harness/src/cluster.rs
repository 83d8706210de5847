//! Clusters of real processes on loopback: node-bin, etcd, or a mix of both.
//!
//! A member is a process with its own data directory, ports and log file. It gets only flags of etcd, so any server can
//! run. Dropping a cluster kills its processes.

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

/// Longest time for a member to become healthy.
const HEALTHY_DEADLINE: Duration = Duration::from_secs(60);
/// Longest time until there is a leader.
const LEADER_DEADLINE: Duration = Duration::from_secs(20);
/// Longest time for a member to exit after SIGTERM.
const TERMINATE_DEADLINE: Duration = Duration::from_secs(20);

/// One member: a process, stopped or running.
pub struct Member {
    /// Its `--name`.
    pub name: String,
    /// The server program.
    pub program: PathBuf,
    /// URL for clients.
    pub client_url: String,
    /// URL for clients over TLS, if it has one.
    pub secure_url: Option<String>,
    /// Plain URL for `/health` and `/metrics`, if that is not the one for clients.
    pub http_url: Option<String>,
    /// URL for peers.
    pub peer_url: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// File for its output.
    pub log: PathBuf,
    /// Additional flags.
    pub extra: Vec<String>,
    /// A command that prepares the process and then becomes the server, such as `env NAME=VALUE`.
    pub launcher: Vec<String>,
    /// Whether it joins an existing cluster.
    joins: bool,
    process: Option<Process>,
}

/// Members of one cluster, with their files in one folder.
pub struct Cluster {
    /// The members, in the order they were given.
    pub members: Vec<Member>,
    /// The `--initial-cluster-token` of the members. If it is empty, the flag is omitted.
    pub token: String,
    /// Flags of a discovery service, instead of the list of all members and the token.
    pub discovery: Vec<String>,
    dir: PathBuf,
    keeps_files: bool,
}

impl Cluster {
    /// Creates one member for each program and starts none.
    pub fn new(programs: &[&Path], extra: &[&str]) -> Result<Cluster> {
        let ports = free_ports(programs.len() * 2)?;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let dir = workspace::folder(&format!("clusters/cluster-{now}-{}", ports[0]))?;
        let mut cluster = Cluster::empty(dir);
        cluster.token = format!("cluster-{}", ports[0]);
        for (program, ports) in programs.iter().zip(ports.chunks(2)) {
            cluster.add(program, ports[0], ports[1], extra);
        }
        Ok(cluster)
    }

    /// Creates a cluster without members. Dropping it deletes `dir`.
    pub fn empty(dir: PathBuf) -> Cluster {
        Cluster {
            members: Vec::new(),
            token: String::new(),
            discovery: Vec::new(),
            dir,
            keeps_files: false,
        }
    }

    /// Adds an initial member without starting it. Members are named `n0`, `n1` and so on.
    pub fn add(&mut self, program: &Path, client_port: u16, peer_port: u16, extra: &[&str]) {
        let name = format!("n{}", self.members.len());
        self.members.push(Member {
            program: program.into(),
            client_url: url(client_port),
            secure_url: None,
            http_url: None,
            peer_url: url(peer_port),
            data_dir: self.path(self.members.len()),
            log: self.dir.join(format!("{name}.log")),
            extra: extra.iter().map(ToString::to_string).collect(),
            launcher: Vec::new(),
            joins: false,
            process: None,
            name,
        });
    }

    /// Starts all members and runs a scenario. If it fails, the files are kept and the error says where.
    pub fn run<T>(mut self, scenario: impl FnOnce(&mut Cluster) -> Result<T>) -> Result<T> {
        let done = self.start_all().and_then(|()| scenario(&mut self));
        self.keeps_files = done.is_err();
        done.map_err(|error| anyhow!("{error:#}\ndata and logs are in {}", self.dir.display()))
    }

    /// Gives each member a second client URL, over TLS with these files. Call this before the first start.
    pub fn secure_clients(&mut self, certificate: &Path, key: &Path) -> Result<()> {
        let ports = free_ports(self.members.len())?;
        for (member, port) in self.members.iter_mut().zip(ports) {
            member.secure_url = Some(format!("https://127.0.0.1:{port}"));
            for (flag, path) in [("cert-file", certificate), ("key-file", key)] {
                member.extra.push(format!("--{flag}={}", path.display()));
            }
        }
        Ok(())
    }

    /// Starts the members that do not run, and waits until all are healthy.
    pub fn start_all(&mut self) -> Result<()> {
        for at in 0..self.members.len() {
            if !self.members[at].is_running() {
                self.start(at)?;
            }
        }
        self.wait_healthy()
    }

    /// Returns the default data directory for the member at this position.
    pub fn path(&self, at: usize) -> PathBuf {
        self.dir.join(format!("n{at}.etcd"))
    }

    /// Returns the value of `--initial-cluster`.
    pub fn list(&self) -> String {
        let entry = |member: &Member| format!("{}={}", member.name, member.peer_url);
        self.members.iter().map(entry).collect::<Vec<_>>().join(",")
    }

    /// Returns the command that runs a member.
    pub fn command(&self, at: usize) -> Command {
        let member = &self.members[at];
        let launcher = member.launcher.iter().map(Path::new);
        let words: Vec<&Path> = launcher.chain([&*member.program]).collect();
        let mut clients = vec![&*member.client_url];
        clients.extend(member.secure_url.as_deref());
        let mut flags = arguments(&member.name, &member.data_dir, &member.peer_url, &clients);
        flags.extend_from_slice(&self.discovery);
        if self.discovery.is_empty() {
            flags.push(format!("--initial-cluster={}", self.list()));
            if !self.token.is_empty() {
                flags.push(format!("--initial-cluster-token={}", self.token));
            }
        }
        if member.joins {
            flags.push("--initial-cluster-state=existing".into());
        }
        let mut command = workspace::program(words[0]);
        command.args(&words[1..]).args(flags).args(&member.extra);
        command
    }

    /// Starts one member's process; does not wait for it.
    pub fn start(&mut self, at: usize) -> Result<()> {
        let mut command = self.command(at);
        let member = &mut self.members[at];
        let log = File::options().create(true).append(true).open(&member.log);
        let log = log.and_then(|log| Ok((log.try_clone()?, log)));
        let (stdout, stderr) =
            log.with_context(|| format!("cannot write {}", member.log.display()))?;
        // The Unix sockets of members are there.
        command.current_dir(&self.dir);
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        member.process = Some(Process::start(&mut command)?);
        Ok(())
    }

    /// Waits until every running member is healthy.
    pub fn wait_healthy(&mut self) -> Result<()> {
        let mut started = self
            .members
            .iter_mut()
            .filter(|member| member.process.is_some());
        started.try_for_each(|member| member.wait_healthy(HEALTHY_DEADLINE))
    }

    /// Client URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| member.client_url.clone())
            .collect()
    }

    /// Waits until a running member leads, and returns its position.
    pub fn leader(&mut self) -> Result<usize> {
        let leads = |member: &mut Member| {
            member.is_running() && member.metric("etcd_server_is_leader") == Some(1.0)
        };
        eventually(LEADER_DEADLINE, || {
            self.members
                .iter_mut()
                .position(leads)
                .context("no member leads")
        })
    }

    /// Starts a member that the running cluster has just added; does not wait for it.
    pub fn join(&mut self, mut member: Member) -> Result<()> {
        member.joins = true;
        self.members.push(member);
        self.start(self.members.len() - 1)
    }

    /// Deletes the data of a stopped member. At its next start it joins the existing cluster.
    pub fn wipe(&mut self, at: usize) -> Result<()> {
        let member = &mut self.members[at];
        member.joins = true;
        workspace::remove_dir(&member.data_dir)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Dropping the members ends their processes.
        self.members.clear();
        if !self.keeps_files {
            // `cargo clean` deletes what is left.
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

impl Member {
    /// Whether the process runs.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(Process::is_running)
    }

    /// The process, while it runs.
    pub fn process(&self) -> Result<&Process> {
        self.process
            .as_ref()
            .with_context(|| format!("{} does not run", self.name))
    }

    /// The URL of one of its HTTP endpoints.
    pub fn page(&self, path: &str) -> String {
        format!(
            "{}/{path}",
            self.http_url.as_ref().unwrap_or(&self.client_url)
        )
    }

    /// Waits until `/health` says true.
    pub fn wait_healthy(&mut self, deadline: Duration) -> Result<()> {
        wait_healthy(&self.page("health"), deadline, || self.is_running())
            .map_err(|why| anyhow!("{}: {why:#}\n{}", self.name, self.log_tail()))
    }

    /// Sum of a metric over its labels; `None` if the member does not answer or lacks the metric.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let text = http_client::get(&self.page("metrics")).ok()?;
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
        let ended = process.wait(TERMINATE_DEADLINE);
        ended.map_err(|error| {
            anyhow!(
                "{}, after SIGTERM: {error:#}\n{}",
                self.name,
                self.log_tail()
            )
        })
    }

    /// The last lines of its log, for error messages.
    pub fn log_tail(&self) -> String {
        let text = workspace::read(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }
}

/// Returns the HTTP URL of a loopback port.
pub fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Returns the flags for a member's name, data directory and URLs. Only the first client URL is advertised.
pub fn arguments(name: &str, data: &Path, peer: &str, clients: &[&str]) -> Vec<String> {
    let flags = [
        ["--name", name],
        ["--data-dir", &data.to_string_lossy()],
        ["--listen-peer-urls", peer],
        ["--initial-advertise-peer-urls", peer],
        ["--listen-client-urls", &clients.join(",")],
        ["--advertise-client-urls", clients[0]],
    ];
    flags.into_iter().flatten().map(Into::into).collect()
}

/// Waits until the health endpoint at `url` reports success. Fails early if `runs` returns false.
pub fn wait_healthy(url: &str, deadline: Duration, mut runs: impl FnMut() -> bool) -> Result<()> {
    let check = || match http_client::fetch("GET", url, "", http_client::TIMEOUT) {
        Ok((200, body)) if body.contains(r#""health":"true""#) => Ok(true),
        _ if !runs() => Ok(false),
        response => Err(anyhow!("not healthy: {:?}", response?)),
    };
    ensure!(eventually(deadline, check)?, "the process has ended");
    Ok(())
}

/// Ports that no other workflow or test gets.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    (0..count).map(|_| Ok(ports::free_port()?)).collect()
}

//! Clusters of real processes on loopback: ours, Go's, or both.
//!
//! A member is a process with its own data directory, ports and log file. It gets only flags of etcd, so any server can
//! run. Dropping a cluster kills its processes.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, anyhow, bail};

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
    state: &'static str,
    process: Option<Process>,
}

/// Members of one cluster, with their files in one folder.
pub struct Cluster {
    /// The members, in the order they were given.
    pub members: Vec<Member>,
    /// The `--initial-cluster-token` of the members.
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
        let members = programs.iter().enumerate().map(|(at, program)| Member {
            name: format!("n{at}"),
            program: program.to_path_buf(),
            client_url: format!("http://127.0.0.1:{}", ports[2 * at]),
            secure_url: None,
            http_url: None,
            peer_url: format!("http://127.0.0.1:{}", ports[2 * at + 1]),
            data_dir: dir.join(format!("n{at}.etcd")),
            log: dir.join(format!("n{at}.log")),
            extra: extra.iter().map(ToString::to_string).collect(),
            launcher: Vec::new(),
            state: "new",
            process: None,
        });
        Ok(Cluster {
            members: members.collect(),
            token: format!("cluster-{}", ports[0]),
            discovery: Vec::new(),
            dir,
            keeps_files: false,
        })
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

    /// Starts one member's process; does not wait for it.
    pub fn start(&mut self, at: usize) -> Result<()> {
        let all = self
            .members
            .iter()
            .map(|member| format!("{}={}", member.name, member.peer_url));
        let all = all.collect::<Vec<_>>().join(",");
        let member = &mut self.members[at];
        let log = File::options().create(true).append(true).open(&member.log);
        let log = log.and_then(|log| Ok((log.try_clone()?, log)));
        let (stdout, stderr) =
            log.with_context(|| format!("cannot write {}", member.log.display()))?;
        let listen: Vec<&str> = [&member.client_url]
            .into_iter()
            .chain(&member.secure_url)
            .map(|url| &**url)
            .collect();
        let flags = [
            ("name", &member.name),
            ("data-dir", &member.data_dir.display().to_string()),
            ("listen-client-urls", &listen.join(",")),
            ("advertise-client-urls", &member.client_url),
            ("listen-peer-urls", &member.peer_url),
            ("initial-advertise-peer-urls", &member.peer_url),
            ("initial-cluster-state", &member.state.to_string()),
        ];
        let listed = [
            format!("--initial-cluster={all}"),
            format!("--initial-cluster-token={}", self.token),
        ];
        let found = if self.discovery.is_empty() {
            &listed[..]
        } else {
            &self.discovery
        };
        let launcher = member.launcher.iter().map(Path::new);
        let words: Vec<&Path> = launcher.chain([&*member.program]).collect();
        let mut command = workspace::program(words[0]);
        command
            .args(&words[1..])
            .args(flags.map(|(name, value)| format!("--{name}={value}")))
            .args(found)
            .args(&member.extra)
            // The Unix sockets of members are there.
            .current_dir(&self.dir);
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
        member.state = "existing";
        self.members.push(member);
        self.start(self.members.len() - 1)
    }

    /// Deletes the data of a stopped member. At its next start it joins the existing cluster.
    pub fn wipe(&mut self, at: usize) -> Result<()> {
        let member = &mut self.members[at];
        member.state = "existing";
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
        let url = self.page("health");
        let answered = eventually(deadline, || {
            let answer = http_client::get(&url);
            if answer
                .as_ref()
                .is_ok_and(|answer| answer.contains("\"health\":\"true\""))
            {
                return Ok(true);
            }
            if !self.is_running() {
                return Ok(false);
            }
            let answer = answer.map_err(|error| format!("{error:#}"));
            bail!("{} is not healthy: {answer:?}", self.name)
        });
        match answered {
            Ok(true) => Ok(()),
            Ok(false) => bail!("{} has ended\n{}", self.name, self.log_tail()),
            Err(why) => bail!("{why:#}\n{}", self.log_tail()),
        }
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

/// Ports that no other workflow or test gets.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    (0..count).map(|_| Ok(ports::free_port()?)).collect()
}

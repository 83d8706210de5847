//! Runs cases for a cluster of our members and one of Go's, and prints both figures of each.
//!
//! Both clusters run all the time and take turns.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::Value;
use xtask::cluster::Member;

use super::{
    clients::{Clients, Measured},
    figure::{Figure, Kind::Cost, PEAK},
    report::Report,
    usage::{cpu_seconds, forget_peaks, peak_mb},
};
use crate::{
    certificates::Certificates,
    cluster::Cluster,
    go_etcd::{GoEtcd, MEASURED},
    workspace,
};

/// Number of rounds of each case for each cluster.
const ROUNDS: usize = 5;
/// Usual number of members.
const MEMBERS: usize = 3;
/// The name of Go's server in the output.
pub const GO: &str = "Go";
/// Largest number of attempts at a round in which the leader changes.
const ROUND_TRIES_MAX: usize = 3;

/// A workload, and the figures it gives.
pub struct Case {
    pub name: &'static str,
    /// Number of members of the cluster.
    pub members: usize,
    /// Whether it runs only once, because it takes long.
    pub once: bool,
    pub run: fn(&Server) -> Result<Vec<Figure>>,
}

/// A case with several rounds.
pub const fn rounds(name: &'static str, run: fn(&Server) -> Result<Vec<Figure>>) -> Case {
    Case {
        name,
        members: MEMBERS,
        once: false,
        run,
    }
}

/// A case that takes long.
pub const fn once(name: &'static str, run: fn(&Server) -> Result<Vec<Figure>>) -> Case {
    Case {
        name,
        members: MEMBERS,
        once: true,
        run,
    }
}

/// A cluster with its leader, and the clients for it.
pub struct Server<'a> {
    /// URL of the leader.
    pub endpoint: String,
    /// URLs of all members, the leader first.
    pub endpoints: Vec<String>,
    /// The certificate of the authority, if clients use TLS.
    pub authority: Option<&'a str>,
    /// All members, the leader first.
    pub members: Vec<&'a Member>,
    pub clients: &'a Clients,
}

impl Server<'_> {
    fn new<'a>(
        cluster: &'a Cluster,
        leader: usize,
        authority: Option<&'a str>,
        clients: &'a Clients,
    ) -> Server<'a> {
        let mut members: Vec<&Member> = cluster.members.iter().collect();
        members.rotate_left(leader);
        let url = |member: &&Member| match (authority, &member.secure_url) {
            (Some(_), Some(url)) => url.clone(),
            _ => member.client_url.clone(),
        };
        let endpoints: Vec<String> = members.iter().map(url).collect();
        Server {
            endpoint: endpoints[0].clone(),
            endpoints,
            authority,
            members,
            clients,
        }
    }

    /// Runs a load with the clients of [`Clients`]. Measures the CPU time of the leader, because the followers only
    /// replicate.
    pub fn run(&self, load: &Value) -> Result<Measured> {
        self.clients.run(load, || self.cpu_seconds())
    }

    /// CPU time of all members so far.
    pub fn cpu_seconds_of_all(&self) -> Result<f64> {
        self.members.iter().map(|member| cpu_seconds(member)).sum()
    }

    /// CPU time of the leader so far, user and system.
    pub fn cpu_seconds(&self) -> Result<f64> {
        cpu_seconds(self.members[0])
    }
}

/// The server that ours is compared with.
pub struct Baseline {
    /// Its name in the output.
    pub name: &'static str,
    pub program: PathBuf,
}

/// The programs that the command line names.
pub struct Programs {
    pub server: Option<PathBuf>,
    pub against: Option<PathBuf>,
}

impl Programs {
    /// The named server, or else that of the workspace.
    pub fn server(&self) -> Result<PathBuf> {
        self.server
            .clone()
            .map_or_else(workspace::build_measured_server, Ok)
    }

    /// The named program to compare with, or else Go's server.
    pub fn baseline(&self) -> Result<Baseline> {
        Ok(match self.against.clone() {
            Some(program) => Baseline {
                name: "other",
                program,
            },
            None => Baseline {
                name: GO,
                program: GoEtcd::obtain(MEASURED)?.etcd,
            },
        })
    }
}

/// Measures those of the cases whose names contain `part`, with TLS for clients or without it.
pub fn measure(
    cases: &[Case],
    part: &str,
    secure: bool,
    programs: &Programs,
    report: &mut Report,
) -> Result<()> {
    let cases: Vec<&Case> = cases
        .iter()
        .filter(|case| case.name.contains(part))
        .collect();
    if cases.is_empty() {
        bail!("no case contains `{part}`");
    }
    let server = programs.server()?;
    let clients = Clients::build()?;
    let baseline = programs.baseline()?;
    let files = crate::tempdir()?;
    let certificates = secure
        .then(|| Certificates::new(files.path()))
        .transpose()?;
    let authority = certificates
        .as_ref()
        .map(|files| workspace::read(&files.authority))
        .transpose()?;
    let cluster = |program: &Path, members| {
        let mut cluster = Cluster::new(&vec![program; members], &[])?;
        if let Some(files) = &certificates {
            cluster.secure_clients(&files.certificate, &files.key)?;
        }
        cluster.start_all()?;
        anyhow::Ok(cluster)
    };
    for cases in cases.chunk_by(|one, next| one.members == next.members) {
        let members = cases[0].members;
        let mut ours = cluster(&server, members)?;
        let mut theirs = cluster(&baseline.program, members)?;
        for case in cases {
            let mut of_ours = Vec::new();
            let mut of_theirs = Vec::new();
            for _ in 0..if case.once { 1 } else { ROUNDS } {
                let run = |cluster: &mut Cluster, name| {
                    let figures = round(cluster, case, authority.as_deref(), &clients);
                    figures.with_context(|| format!("{}, {name}", case.name))
                };
                of_ours.push(run(&mut ours, "ours")?);
                let mut figures = run(&mut theirs, baseline.name);
                // Go's proxy ends a watch stream that is full for 50 ms, and that says nothing about ours.
                if let (Err(error), GO, false) = (&figures, baseline.name, case.once) {
                    println!("{error:#}; the round is repeated");
                    figures = run(&mut theirs, GO);
                }
                of_theirs.push(figures?);
            }
            report.add(case.name, &of_ours, &of_theirs);
        }
    }
    Ok(())
}

/// Runs one round. If the leader changes, the round is repeated, except for a long one.
pub fn round(
    cluster: &mut Cluster,
    case: &Case,
    authority: Option<&str>,
    clients: &Clients,
) -> Result<Vec<Figure>> {
    for _ in 0..ROUND_TRIES_MAX {
        let leader = cluster.leader()?;
        forget_peaks(&cluster.members)?;
        let mut figures = (case.run)(&Server::new(cluster, leader, authority, clients))?;
        figures.push(Cost.of(PEAK, peak_mb(&cluster.members)?));
        if case.once || cluster.leader()? == leader {
            return Ok(figures);
        }
    }
    bail!("the leader changed in each of {ROUND_TRIES_MAX} rounds")
}

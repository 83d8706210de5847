//! Runs cases against a node-bin cluster and an etcd cluster, and prints the measurements of both.
//!
//! Both clusters stay up for the whole run, and their rounds alternate.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use serde_json::Value;
use xtask::cluster::Member;

use super::{
    clients::{Clients, LoadResult},
    measurement::{Kind::Cost, Measurement, PEAK_MEMORY},
    report::Report,
    usage::{cpu_seconds, peak_mb, reset_peak_memory},
};
use crate::{
    certificates::Certificates,
    cluster::Cluster,
    go_etcd::{BENCHMARK_RELEASE, GoEtcd},
    workspace,
};

/// The default number of rounds of a case for each cluster.
const ROUNDS: usize = 5;
/// The default number of members.
const MEMBERS: usize = 3;
/// The name of etcd in the output.
pub const ETCD_NAME: &str = "Go";
/// The maximum number of attempts at a round, which is retried if the leader changes.
const MAX_ROUND_ATTEMPTS: usize = 3;

/// A workload that produces measurements.
pub struct Case {
    pub name: &'static str,
    /// Number of members of the cluster.
    pub members: usize,
    /// Number of rounds. Slow cases have fewer.
    pub rounds: usize,
    pub run: fn(&Server) -> Result<Vec<Measurement>>,
}

/// Creates a case with several rounds.
pub const fn multi_round(name: &'static str, run: fn(&Server) -> Result<Vec<Measurement>>) -> Case {
    Case {
        name,
        members: MEMBERS,
        rounds: ROUNDS,
        run,
    }
}

/// Creates a case with long rounds, of which three are enough for a median.
pub const fn three_rounds(
    name: &'static str,
    run: fn(&Server) -> Result<Vec<Measurement>>,
) -> Case {
    Case {
        rounds: 3,
        ..multi_round(name, run)
    }
}

/// Creates a slow case with only one round.
pub const fn single_round(
    name: &'static str,
    run: fn(&Server) -> Result<Vec<Measurement>>,
) -> Case {
    Case {
        name,
        members: MEMBERS,
        rounds: 1,
        run,
    }
}

/// A cluster with its leader, and the clients for it.
pub struct Server<'a> {
    /// URL of the leader.
    pub endpoint: String,
    /// URLs of all members, the leader first.
    pub endpoints: Vec<String>,
    /// The CA certificate, if clients use TLS.
    pub ca_cert: Option<&'a str>,
    /// All members, the leader first.
    pub members: Vec<&'a Member>,
    pub clients: &'a Clients,
}

impl Server<'_> {
    fn new<'a>(
        cluster: &'a Cluster,
        leader: usize,
        ca_cert: Option<&'a str>,
        clients: &'a Clients,
    ) -> Server<'a> {
        let mut members: Vec<&Member> = cluster.members.iter().collect();
        members.rotate_left(leader);
        let url = |member: &&Member| match (ca_cert, &member.secure_url) {
            (Some(_), Some(url)) => url.clone(),
            _ => member.client_url.clone(),
        };
        let endpoints: Vec<String> = members.iter().map(url).collect();
        Server {
            endpoint: endpoints[0].clone(),
            endpoints,
            ca_cert,
            members,
            clients,
        }
    }

    /// Runs a load with the clients of [`Clients`]. Measures the CPU time of the leader, because the followers only
    /// replicate.
    pub fn run(&self, load: &Value) -> Result<LoadResult> {
        self.clients.run(load, || self.leader_cpu_seconds())
    }

    /// CPU time of all members so far.
    pub fn cluster_cpu_seconds(&self) -> Result<f64> {
        self.members.iter().map(|member| cpu_seconds(member)).sum()
    }

    /// CPU time of the leader so far, user and system.
    pub fn leader_cpu_seconds(&self) -> Result<f64> {
        cpu_seconds(self.members[0])
    }
}

/// The server that node-bin is compared with.
pub struct Baseline {
    /// Its name in the output.
    pub name: &'static str,
    pub binary: PathBuf,
}

/// The server binaries given on the command line.
pub struct Binaries {
    pub server: Option<PathBuf>,
    pub baseline: Option<PathBuf>,
}

impl Binaries {
    /// Returns the server given on the command line or by `nightly`, or else builds the workspace's server.
    pub fn server(&self) -> Result<PathBuf> {
        self.server
            .clone()
            .or_else(|| env::var_os(workspace::SERVER_VARIABLE).map(PathBuf::from))
            .map_or_else(workspace::build_benchmark_server, Ok)
    }

    /// Returns the baseline given on the command line, or else etcd.
    pub fn baseline(&self) -> Result<Baseline> {
        Ok(match self.baseline.clone() {
            Some(binary) => Baseline {
                name: "other",
                binary,
            },
            None => Baseline {
                name: ETCD_NAME,
                binary: GoEtcd::obtain(BENCHMARK_RELEASE)?.etcd,
            },
        })
    }
}

/// Measures the cases whose names contain `case_filter`, with or without client TLS.
pub fn measure(
    cases: &[Case],
    case_filter: &str,
    use_tls: bool,
    binaries: &Binaries,
    report: &mut Report,
) -> Result<()> {
    let cases: Vec<&Case> = cases
        .iter()
        .filter(|case| case.name.contains(case_filter))
        .collect();
    if cases.is_empty() {
        bail!("no case contains `{case_filter}`");
    }
    let server = binaries.server()?;
    let clients = Clients::build()?;
    let baseline = binaries.baseline()?;
    let cert_dir = crate::tempdir()?;
    let certificates = use_tls
        .then(|| Certificates::new(cert_dir.path()))
        .transpose()?;
    let ca_cert = certificates
        .as_ref()
        .map(|certs| workspace::read(&certs.ca_cert))
        .transpose()?;
    let start_cluster = |binary: &Path, members| {
        let mut cluster = Cluster::new(&vec![binary; members], &[])?;
        if let Some(certs) = &certificates {
            cluster.enable_client_tls(&certs.certificate, &certs.key)?;
        }
        cluster.start_all()?;
        anyhow::Ok(cluster)
    };
    for cases in cases.chunk_by(|case, next| case.members == next.members) {
        let members = cases[0].members;
        let mut node_bin_cluster = start_cluster(&server, members)?;
        let mut baseline_cluster = start_cluster(&baseline.binary, members)?;
        for case in cases {
            let mut node_bin_rounds = Vec::new();
            let mut baseline_rounds = Vec::new();
            for _ in 0..case.rounds {
                let run = |cluster: &mut Cluster, name| {
                    let measurements = run_round(cluster, case, ca_cert.as_deref(), &clients);
                    measurements.with_context(|| format!("{}, {name}", case.name))
                };
                node_bin_rounds.push(run(&mut node_bin_cluster, "ours")?);
                let mut measurements = run(&mut baseline_cluster, baseline.name);
                // etcd's proxy closes a watch stream that stays full for 50 ms, which is irrelevant to node-bin, so
                // retry the round.
                if let (Err(error), ETCD_NAME, 2..) = (&measurements, baseline.name, case.rounds) {
                    println!("{error:#}; the round is repeated");
                    measurements = run(&mut baseline_cluster, ETCD_NAME);
                }
                baseline_rounds.push(measurements?);
            }
            report.add(case.name, &node_bin_rounds, &baseline_rounds);
        }
    }
    Ok(())
}

/// Runs one round, and repeats it if the leader changes, unless the case has only a single round.
pub fn run_round(
    cluster: &mut Cluster,
    case: &Case,
    ca_cert: Option<&str>,
    clients: &Clients,
) -> Result<Vec<Measurement>> {
    for _ in 0..MAX_ROUND_ATTEMPTS {
        let leader = cluster.leader()?;
        reset_peak_memory(&cluster.members)?;
        let mut measurements = (case.run)(&Server::new(cluster, leader, ca_cert, clients))?;
        measurements.push(Cost.measurement(PEAK_MEMORY, peak_mb(&cluster.members)?));
        if case.rounds == 1 || cluster.leader()? == leader {
            return Ok(measurements);
        }
    }
    bail!("the leader changed in each of {MAX_ROUND_ATTEMPTS} rounds")
}

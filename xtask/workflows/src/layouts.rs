//! Clusters as people deploy them. `monitoring layouts` and `clients faults` run in each.
//!
//! Each member also listens at a plain URL that it does not advertise. Only the workflow itself uses that one.

use std::{fmt, path::Path};

use anyhow::{Result, bail};
use kvstore::pb::etcdserverpb::AuthEnableRequest;
use testkit::request;

use crate::{
    certificates::{Authority, Certificates},
    client::{Client, block_on},
    cluster::{Cluster, free_ports},
    process::eventually,
    relay::{Cut, Relays},
    steps::CHANGE_DEADLINE,
    workspace,
};

/// The name and the password of the only user.
const ROOT: &str = "root";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    Plain,
    /// mTLS for clients and peers, and a plain metrics URL.
    Kubeadm,
    /// The same, with `--listen-client-http-urls`: the client URLs speak only gRPC.
    K3s,
    /// Authentication is on, and tools log in with a password.
    Users,
    /// Five members with names of 45 characters.
    Names,
    /// Tools reach one member through a forwarded port, and no advertised URL.
    Forwarded,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Servers {
    Ours,
    Go,
    /// Ours and Go's take turns.
    Mixed,
}

#[derive(Clone, Copy)]
pub struct Setup {
    pub layout: Layout,
    pub servers: Servers,
}

/// A running cluster, with what its operator needs.
pub struct Deployment<'a> {
    pub cluster: &'a mut Cluster,
    pub layout: Layout,
    /// The endpoints of a tool.
    pub endpoints: Vec<String>,
    /// Its other options.
    pub options: Vec<String>,
    /// It signs the members' certificates, and has those for their peers.
    pub authority: Option<(Authority, Vec<Certificates>)>,
    relays: Relays,
    /// The ports behind the relays.
    peer_ports: Vec<u16>,
}

impl Setup {
    /// The setups whose names contain `text`. With a seed, it is one of them.
    pub fn select(text: &str, seed: Option<u64>) -> Result<Vec<Setup>> {
        use Layout::*;
        let mut all = Vec::new();
        for layout in [Plain, Kubeadm, K3s, Users, Names, Forwarded] {
            let servers = [Servers::Ours, Servers::Go, Servers::Mixed];
            all.extend(servers.map(|servers| Setup { layout, servers }));
        }
        all.retain(|setup| setup.to_string().contains(text));
        match seed {
            _ if all.is_empty() => bail!("no layout contains `{text}`; one is `kubeadm mixed`"),
            Some(seed) => Ok(vec![all[(seed % all.len() as u64) as usize]]),
            None => Ok(all),
        }
    }

    /// Starts a cluster of our server and Go's with these further flags, and runs a scenario. A forwarded port leads to the
    /// member at `front`. The logs are in the folder `layouts`.
    pub fn run<T>(
        self,
        [ours, go]: [&Path; 2],
        (flags, front): (&[&str], usize),
        scenario: impl FnOnce(&mut Deployment<'_>) -> Result<T>,
    ) -> Result<T> {
        let Setup { layout, servers } = self;
        let programs = (0..if layout == Layout::Names { 5 } else { 3 }).map(|at| match servers {
            Servers::Ours => ours,
            Servers::Mixed if at % 2 == 0 => ours,
            _ => go,
        });
        let mut cluster = Cluster::new(&programs.collect::<Vec<_>>(), flags)?;
        let dir = workspace::folder(&format!("layouts/{self}").replace(' ', "-"))?;
        let has_tls = matches!(layout, Layout::Kubeadm | Layout::K3s);
        let authority = has_tls.then(|| Authority::new(&dir)).transpose()?;
        let mut relays = Relays::default();
        let mut forwards = Relays::default();
        let mut peer_ports = Vec::new();
        let mut peer_files = Vec::new();
        let mut endpoints = Vec::new();
        let url = |scheme: &str, port: u16| format!("{scheme}://127.0.0.1:{port}");
        for (at, member) in cluster.members.iter_mut().enumerate() {
            let [client, other, through, peer, metrics, http] = ports()?;
            if layout == Layout::Names {
                member.name = format!("ip-10-120-34-{at}.eu-central-1.compute.k8s.local");
            }
            member.log = dir.join(format!("n{at}.log"));
            workspace::write(&member.log, "")?;
            member.client_url = url("http", client);
            member.peer_url = url("http", through);
            relays.add(through, peer)?;
            peer_ports.push(peer);
            let scheme = if has_tls { "https" } else { "http" };
            let mut flags = vec![
                format!("--listen-peer-urls={}", url(scheme, peer)),
                "--bcrypt-cost=4".into(),
            ];
            let mut advertised = member.client_url.clone();
            if let Some(authority) = &authority {
                let own = authority.issue(&format!("n{at}"))?;
                let of_peers = authority.issue(&format!("peer{at}"))?;
                of_peers.give_to(member);
                peer_files.push(of_peers);
                advertised = member.secure_url.insert(url("https", other)).clone();
                let metrics = member.http_url.insert(url("http", metrics));
                flags.extend([
                    format!("--listen-metrics-urls={metrics}"),
                    "--client-cert-auth".into(),
                ]);
                flags.extend(own.as_flags(["cert-file", "key-file", "trusted-ca-file"]));
            }
            match layout {
                Layout::K3s => {
                    flags.push(format!("--listen-client-http-urls={}", url("https", http)))
                }
                // Nothing listens there.
                Layout::Forwarded => advertised = url("http", other),
                _ => {}
            }
            if layout != Layout::Forwarded {
                endpoints.push(advertised.clone());
            } else if at == front {
                forwards.add(http, client)?;
                endpoints.push(url("http", http));
            }
            flags.push(format!("--advertise-client-urls={advertised}"));
            member.extra.extend(flags);
        }
        let options = match &authority {
            Some(authority) => authority
                .issue("client")?
                .as_flags(["cert", "key", "cacert"])
                .into(),
            None => Vec::new(),
        };
        cluster.run(|cluster| {
            let authority = authority.map(|authority| (authority, peer_files));
            scenario(&mut Deployment {
                cluster,
                layout,
                endpoints,
                options,
                authority,
                relays,
                peer_ports,
            })
        })
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        out.write_str(&format!("{:?} {:?}", self.layout, self.servers).to_lowercase())
    }
}

fn ports<const N: usize>() -> Result<[u16; N]> {
    let free = free_ports(N)?;
    Ok(std::array::from_fn(|at| free[at]))
}

impl Deployment<'_> {
    /// Turns authentication on, if the layout has it. Until then the steps of other workflows need no user.
    pub fn add_users(&mut self) -> Result<()> {
        if self.layout != Layout::Users {
            return Ok(());
        }
        let leader = self.cluster.leader()?;
        let client = self.client(leader)?;
        block_on(client.call(request::add_user(ROOT, ROOT)))?;
        block_on(client.call(request::grant_role(ROOT, "root")))?;
        block_on(client.call(AuthEnableRequest {}))?;
        self.options.push(format!("--user={ROOT}:{ROOT}"));
        Ok(())
    }

    /// A client of one member, with all rights.
    pub fn client(&self, at: usize) -> Result<Client> {
        let client = Client::lazy(&self.cluster.members[at].client_url)?;
        if !self
            .options
            .iter()
            .any(|option| option.starts_with("--user"))
        {
            return Ok(client);
        }
        let login = request::authenticate(ROOT, ROOT);
        let answer = eventually(CHANGE_DEADLINE, || {
            Ok(block_on(client.call(login.clone()))?)
        })?;
        Ok(client.by(str::from_utf8(&answer.token).ok()))
    }

    /// The URL that an operator uses on the machine of a member.
    pub fn url_at(&self, at: usize) -> &str {
        let member = &self.cluster.members[at];
        member.secure_url.as_ref().unwrap_or(&member.client_url)
    }

    /// From now on, members reach each other only within these groups. What they send across waits in silence.
    pub fn partition(&self, groups: &[Vec<usize>]) -> Result<()> {
        let cuts = groups.iter().map(|group| {
            let processes = group
                .iter()
                .map(|at| Ok(self.cluster.members[*at].process()?.child.id()));
            Ok(Cut {
                ports: group.iter().map(|at| self.peer_ports[*at]).collect(),
                processes: processes.collect::<Result<_>>()?,
            })
        });
        self.relays.cut_into(cuts.collect::<Result<_>>()?);
        Ok(())
    }

    /// From now on, what is sent to the peer port of this member waits in silence.
    pub fn close_peer_port(&self, at: usize) -> Result<()> {
        let processes = self
            .cluster
            .members
            .iter()
            .map(|member| Ok(member.process()?.child.id()));
        let mut ports = self.peer_ports.clone();
        ports.remove(at);
        self.relays.cut(Cut {
            ports,
            processes: processes.collect::<Result<_>>()?,
        });
        Ok(())
    }

    /// Ends a partition.
    pub fn heal(&self) {
        self.relays.heal();
    }
}

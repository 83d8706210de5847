//! Cluster layouts as they are deployed in practice. `monitoring layouts` and `clients faults` run in each of them.
//!
//! Each member also listens on a plaintext URL that it does not advertise. Only the workflow itself uses that URL.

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
    steps::CHANGE_TIMEOUT,
    workspace,
};

/// The name and the password of the only user.
const ROOT: &str = "root";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    Plain,
    /// mTLS for clients and peers, and a plain metrics URL.
    Kubeadm,
    /// Like `Kubeadm`, but with `--listen-client-http-urls`, so the client URLs serve only gRPC.
    K3s,
    /// Authentication is on, and tools log in with a password.
    Users,
    /// Five members with names of 45 characters.
    Names,
    /// Tools reach one member through a forwarded port, and cannot reach any advertised URL.
    Forwarded,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Servers {
    NodeBin,
    Etcd,
    /// The members alternate between node-bin and etcd.
    Mixed,
}

#[derive(Clone, Copy)]
pub struct Setup {
    pub layout: Layout,
    pub servers: Servers,
}

/// A running cluster, with the settings that an operator needs to reach it.
pub struct Deployment<'a> {
    pub cluster: &'a mut Cluster,
    pub layout: Layout,
    /// The endpoints to pass to a tool.
    pub endpoints: Vec<String>,
    /// The other flags to pass to a tool.
    pub options: Vec<String>,
    /// The CA that signs the members' certificates, and the members' peer certificates.
    pub authority: Option<(Authority, Vec<Certificates>)>,
    relays: Relays,
    /// The ports behind the relays.
    peer_ports: Vec<u16>,
}

impl Setup {
    /// The setups whose names contain `filter`. With a seed, picks one of them.
    pub fn select(filter: &str, seed: Option<u64>) -> Result<Vec<Setup>> {
        use Layout::*;
        let mut all = Vec::new();
        for layout in [Plain, Kubeadm, K3s, Users, Names, Forwarded] {
            let servers = [Servers::NodeBin, Servers::Etcd, Servers::Mixed];
            all.extend(servers.map(|servers| Setup { layout, servers }));
        }
        all.retain(|setup| setup.to_string().contains(filter));
        match seed {
            _ if all.is_empty() => bail!("no layout contains `{filter}`; one is `kubeadm mixed`"),
            Some(seed) => Ok(vec![all[(seed % all.len() as u64) as usize]]),
            None => Ok(all),
        }
    }

    /// Starts a cluster of node-bin and etcd members with these extra flags, and runs a scenario. A forwarded port
    /// leads to the member at `forwarded_index`. Logs go to the `layouts` directory.
    pub fn run<T>(
        self,
        [node_bin, etcd]: [&Path; 2],
        flags: &[&str],
        forwarded_index: usize,
        scenario: impl FnOnce(&mut Deployment<'_>) -> Result<T>,
    ) -> Result<T> {
        let Setup { layout, servers } = self;
        let binaries =
            (0..if layout == Layout::Names { 5 } else { 3 }).map(|index| match servers {
                Servers::NodeBin => node_bin,
                Servers::Mixed if index % 2 == 0 => node_bin,
                _ => etcd,
            });
        let mut cluster = Cluster::new(&binaries.collect::<Vec<_>>(), flags)?;
        let dir = workspace::target_subdir(&format!("layouts/{self}").replace(' ', "-"))?;
        let has_tls = matches!(layout, Layout::Kubeadm | Layout::K3s);
        let authority = has_tls.then(|| Authority::new(&dir)).transpose()?;
        let mut relays = Relays::default();
        let mut forwards = Relays::default();
        let mut peer_ports = Vec::new();
        let mut peer_files = Vec::new();
        let mut endpoints = Vec::new();
        let url = |scheme: &str, port: u16| format!("{scheme}://127.0.0.1:{port}");
        for (index, member) in cluster.members.iter_mut().enumerate() {
            let [
                client_port,
                advertised_port,
                relay_port,
                peer_port,
                metrics_port,
                http_port,
            ] = ports()?;
            if layout == Layout::Names {
                member.name = format!("ip-10-120-34-{index}.eu-central-1.compute.k8s.local");
            }
            member.log_path = dir.join(format!("n{index}.log"));
            workspace::write(&member.log_path, "")?;
            member.client_url = url("http", client_port);
            member.peer_url = url("http", relay_port);
            relays.add(relay_port, peer_port)?;
            peer_ports.push(peer_port);
            let scheme = if has_tls { "https" } else { "http" };
            let mut flags = vec![
                format!("--listen-peer-urls={}", url(scheme, peer_port)),
                "--bcrypt-cost=4".into(),
            ];
            let mut advertised_url = member.client_url.clone();
            if let Some(authority) = &authority {
                let server_certificates = authority.issue(&format!("n{index}"))?;
                let peer_certificates = authority.issue(&format!("peer{index}"))?;
                peer_certificates.enable_peer_tls(member);
                peer_files.push(peer_certificates);
                advertised_url = member
                    .secure_url
                    .insert(url("https", advertised_port))
                    .clone();
                let metrics = member.http_url.insert(url("http", metrics_port));
                flags.extend([
                    format!("--listen-metrics-urls={metrics}"),
                    "--client-cert-auth".into(),
                ]);
                flags.extend(server_certificates.as_flags([
                    "cert-file",
                    "key-file",
                    "trusted-ca-file",
                ]));
            }
            match layout {
                Layout::K3s => flags.push(format!(
                    "--listen-client-http-urls={}",
                    url("https", http_port)
                )),
                // Nothing listens on the advertised port.
                Layout::Forwarded => advertised_url = url("http", advertised_port),
                _ => {}
            }
            if layout != Layout::Forwarded {
                endpoints.push(advertised_url.clone());
            } else if index == forwarded_index {
                forwards.add(http_port, client_port)?;
                endpoints.push(url("http", http_port));
            }
            flags.push(format!("--advertise-client-urls={advertised_url}"));
            member.extra_flags.extend(flags);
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
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(&format!("{:?} {:?}", self.layout, self.servers).to_lowercase())
    }
}

fn ports<const N: usize>() -> Result<[u16; N]> {
    let ports = free_ports(N)?;
    Ok(std::array::from_fn(|index| ports[index]))
}

impl Deployment<'_> {
    /// Enables authentication if the layout uses it. Until then, the steps of other workflows need no user.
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

    /// A client of one member, with root permissions.
    pub fn client(&self, index: usize) -> Result<Client> {
        let client = Client::lazy(&self.cluster.members[index].client_url)?;
        if !self
            .options
            .iter()
            .any(|option| option.starts_with("--user"))
        {
            return Ok(client);
        }
        let login = request::authenticate(ROOT, ROOT);
        let response = eventually(CHANGE_TIMEOUT, || Ok(block_on(client.call(login.clone()))?))?;
        Ok(client.with_auth_token(str::from_utf8(&response.token).ok()))
    }

    /// The URL that an operator uses on the machine of a member.
    pub fn local_url(&self, index: usize) -> &str {
        let member = &self.cluster.members[index];
        member.secure_url.as_ref().unwrap_or(&member.client_url)
    }

    /// Partitions the members into these groups. Traffic between groups stalls without an error.
    pub fn partition(&self, groups: &[Vec<usize>]) -> Result<()> {
        let cuts = groups.iter().map(|group| {
            let processes = group
                .iter()
                .map(|index| Ok(self.cluster.members[*index].process()?.child.id()));
            Ok(Cut {
                ports: group.iter().map(|index| self.peer_ports[*index]).collect(),
                processes: processes.collect::<Result<_>>()?,
            })
        });
        self.relays.partition(cuts.collect::<Result<_>>()?);
        Ok(())
    }

    /// Stalls all traffic to this member's peer port, without an error.
    pub fn close_peer_port(&self, index: usize) -> Result<()> {
        let processes = self
            .cluster
            .members
            .iter()
            .map(|member| Ok(member.process()?.child.id()));
        let mut ports = self.peer_ports.clone();
        ports.remove(index);
        self.relays.cut(Cut {
            ports,
            processes: processes.collect::<Result<_>>()?,
        });
        Ok(())
    }

    /// Heals a partition.
    pub fn heal(&self) {
        self.relays.heal();
    }
}

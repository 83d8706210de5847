//! What happens to the first of three members, which is a follower.

use std::{path::Path, time::Duration};

use crate::{
    cluster::{Cluster, free_ports},
    http_client,
    process::{Process, eventually},
    relay::{Cut, Relays},
    steps::{move_leader, readd},
    workspace::{self, Outcome},
};

/// Longest time until a trouble is in place.
const DEADLINE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq)]
pub enum Trouble {
    Hang,
    Learner,
    Cut,
    Restart,
    Nginx,
}

pub const TROUBLES: [(&str, Trouble); 5] = [
    ("hangs", Trouble::Hang),
    ("is a learner", Trouble::Learner),
    ("is cut off", Trouble::Cut),
    ("restarts", Trouble::Restart),
    ("stands behind nginx", Trouble::Nginx),
];

/// A cluster that is ready for its trouble.
pub struct Stage<'a> {
    /// The URLs for clients.
    pub endpoints: Vec<String>,
    trouble: Trouble,
    cluster: &'a mut Cluster,
    relays: Relays,
    /// The ports behind the relays.
    peer_ports: Vec<u16>,
}

impl Trouble {
    pub fn run<T>(
        self,
        server: &Path,
        scenario: impl FnOnce(&mut Stage<'_>) -> Outcome<T>,
    ) -> Outcome<T> {
        let mut cluster = Cluster::new(&[server; 3], &[])?;
        let (mut relays, ports) = (Relays::default(), free_ports(7)?);
        let (relay_ports, peer_ports) = ports[..6].split_at(3);
        for ((member, through), to) in cluster.members.iter_mut().zip(relay_ports).zip(peer_ports) {
            member.peer_url = format!("http://127.0.0.1:{through}");
            member
                .extra
                .push(format!("--listen-peer-urls=http://127.0.0.1:{to}"));
            relays.add(*through, *to)?;
        }
        cluster.run(|cluster| {
            move_leader(cluster, 1)?;
            let mut endpoints = cluster.endpoints();
            if self == Trouble::Learner {
                cluster.members[0].kill();
                readd(cluster, 0, true)?;
                eventually(DEADLINE, || {
                    http_client::get(&format!("{}/version", endpoints[0]))
                })?;
            }
            let front =
                (self == Trouble::Nginx).then(|| nginx(cluster, ports[6], &mut endpoints[0]));
            let _front = front.transpose()?;
            scenario(&mut Stage {
                endpoints,
                trouble: self,
                cluster,
                relays,
                peer_ports: peer_ports.to_vec(),
            })
        })
    }
}

impl Stage<'_> {
    /// Begins the trouble, unless it is there from the start.
    pub fn strike(&mut self) -> Outcome {
        let (first, others) = self.cluster.members.split_first_mut().ok_or("no members")?;
        match self.trouble {
            Trouble::Hang => first.process()?.signal("STOP"),
            Trouble::Restart => first.terminate().map(drop),
            Trouble::Cut => {
                let processes = others.iter().map(|other| Ok(other.process()?.child.id()));
                self.relays.cut(Cut {
                    ports: self.peer_ports[1..].to_vec(),
                    processes: processes.collect::<Outcome<_>>()?,
                });
                // Until then it takes writes, which no client may repeat.
                eventually(DEADLINE, || match first.metric("etcd_server_has_leader") {
                    Some(0.0) => Ok(()),
                    _ => Err("the member that is cut off has a leader".into()),
                })
            }
            Trouble::Learner | Trouble::Nginx => Ok(()),
        }
    }

    /// Starts a member again that has been stopped.
    pub fn go_on(&mut self) -> Outcome {
        match self.trouble {
            Trouble::Restart => self.cluster.start(0),
            _ => Ok(()),
        }
    }
}

/// Starts nginx in front of `endpoint`, and replaces that. It ends a connection after two calls, and a stream after two
/// seconds of silence.
fn nginx(cluster: &Cluster, port: u16, endpoint: &mut String) -> Outcome<Process> {
    let settings = cluster.members[0].log.with_file_name("nginx.conf");
    let dir = settings.parent().unwrap_or(Path::new("."));
    let member = endpoint.replace("http://", "grpc://");
    let folders = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let folders = folders
        .map(|name| format!("{name}_temp_path {name};"))
        .join(" ");
    let text = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
        http {{
            access_log off; {folders}
            server {{
                listen 127.0.0.1:{port} http2; keepalive_requests 2;
                location / {{ grpc_pass {member}; grpc_read_timeout 2s; }}
            }}
        }}"
    );
    workspace::write(&settings, text)?;
    let mut command = workspace::command("nginx -e nginx.log -p");
    let process = Process::start(command.arg(dir).arg("-c").arg(&settings))?;
    eventually(DEADLINE, || {
        let connected = std::net::TcpStream::connect(("127.0.0.1", port));
        connected.map_err(|error| format!("nginx does not listen: {error}"))
    })?;
    *endpoint = format!("http://127.0.0.1:{port}");
    Ok(process)
}

//! What happens to the first member, which is a follower.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, bail};

use crate::{
    cluster::{Cluster, free_ports},
    layouts::{Deployment, Layout, Setup},
    process::{Process, eventually},
    steps::{move_leader, readd},
    workspace,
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
pub struct Stage<'a, 'd> {
    pub deployment: &'a mut Deployment<'d>,
    trouble: Trouble,
}

impl Trouble {
    /// Whether it can be made in a layout. The settings of nginx are for plain gRPC.
    pub fn fits(self, layout: Layout) -> bool {
        self != Trouble::Nginx || !matches!(layout, Layout::Kubeadm | Layout::K3s)
    }

    pub fn run<T>(
        self,
        setup: Setup,
        servers: [&Path; 2],
        scenario: impl FnOnce(&mut Stage<'_, '_>) -> Result<T>,
    ) -> Result<T> {
        setup.run(servers, (&[], 0), |deployment| {
            let cluster = &mut *deployment.cluster;
            move_leader(cluster, 1)?;
            if self == Trouble::Learner {
                cluster.members[0].kill();
                readd(cluster, 0, true)?;
                cluster.members[0].wait_healthy(DEADLINE)?;
            }
            let front = (self == Trouble::Nginx)
                .then(|| nginx(cluster, free_ports(1)?[0], &mut deployment.endpoints[0]));
            let _front = front.transpose()?;
            deployment.add_users()?;
            scenario(&mut Stage {
                deployment,
                trouble: self,
            })
        })
    }
}

impl Stage<'_, '_> {
    /// Begins the trouble, unless it is there from the start.
    pub fn strike(&mut self) -> Result<()> {
        let members = &mut self.deployment.cluster.members;
        match self.trouble {
            Trouble::Hang => members[0].process()?.signal("STOP"),
            Trouble::Restart => members[0].terminate().map(drop),
            Trouble::Cut => {
                let others = (1..members.len()).collect();
                self.deployment.partition(&[others])?;
                // Until then it takes writes, which no client may repeat.
                let first = &self.deployment.cluster.members[0];
                eventually(DEADLINE, || match first.metric("etcd_server_has_leader") {
                    Some(0.0) => Ok(()),
                    _ => bail!("the member that is cut off has a leader"),
                })
            }
            Trouble::Learner | Trouble::Nginx => Ok(()),
        }
    }

    /// Starts a member again that has been stopped.
    pub fn go_on(&mut self) -> Result<()> {
        match self.trouble {
            Trouble::Restart => self.deployment.cluster.start(0),
            _ => Ok(()),
        }
    }
}

/// Starts nginx in front of `endpoint`, and replaces that. It ends a connection after two calls, and a stream after two
/// seconds of silence.
fn nginx(cluster: &Cluster, port: u16, endpoint: &mut String) -> Result<Process> {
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
        connected.context("nginx does not listen")
    })?;
    *endpoint = format!("http://127.0.0.1:{port}");
    Ok(process)
}

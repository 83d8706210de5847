//! The faults that are injected into the first member, which is a follower.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, bail};

use crate::{
    cluster::{Cluster, free_ports},
    layouts::{Deployment, Layout, Setup},
    process::{Process, eventually},
    steps::{move_leader, remove_and_add},
    workspace,
};

/// How long to wait for a fault to take effect.
const FAULT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    Hang,
    Learner,
    Partition,
    Restart,
    Nginx,
}

pub const FAULTS: [(&str, Fault); 5] = [
    ("hangs", Fault::Hang),
    ("is a learner", Fault::Learner),
    ("is cut off", Fault::Partition),
    ("restarts", Fault::Restart),
    ("stands behind nginx", Fault::Nginx),
];

/// A cluster that is ready for its fault to be injected.
pub struct FaultFixture<'a, 'd> {
    pub deployment: &'a mut Deployment<'d>,
    fault: Fault,
}

impl Fault {
    /// Whether the fault can be injected in this layout. The nginx configuration supports only plaintext gRPC.
    pub fn applies_to(self, layout: Layout) -> bool {
        self != Fault::Nginx || !matches!(layout, Layout::Kubeadm | Layout::K3s)
    }

    pub fn run<T>(
        self,
        setup: Setup,
        servers: [&Path; 2],
        scenario: impl FnOnce(&mut FaultFixture<'_, '_>) -> Result<T>,
    ) -> Result<T> {
        setup.run(servers, &[], 0, |deployment| {
            let cluster = &mut *deployment.cluster;
            move_leader(cluster, 1)?;
            if self == Fault::Learner {
                cluster.members[0].kill();
                remove_and_add(cluster, 0, true)?;
                cluster.members[0].wait_healthy(FAULT_TIMEOUT)?;
            }
            let proxy = (self == Fault::Nginx)
                .then(|| start_nginx(cluster, free_ports(1)?[0], &mut deployment.endpoints[0]));
            let _proxy = proxy.transpose()?;
            deployment.add_users()?;
            scenario(&mut FaultFixture {
                deployment,
                fault: self,
            })
        })
    }
}

impl FaultFixture<'_, '_> {
    /// Injects the fault, unless it has been present from the start.
    pub fn inject_fault(&mut self) -> Result<()> {
        let members = &mut self.deployment.cluster.members;
        match self.fault {
            Fault::Hang => members[0].process()?.signal("STOP"),
            Fault::Restart => members[0].terminate().map(drop),
            Fault::Partition => {
                let others = (1..members.len()).collect();
                self.deployment.partition(&[others])?;
                // Until the member notices that it has no leader, it accepts writes, which no client may retry.
                let first = &self.deployment.cluster.members[0];
                eventually(FAULT_TIMEOUT, || {
                    match first.metric("etcd_server_has_leader") {
                        Some(0.0) => Ok(()),
                        _ => bail!("the member that is cut off has a leader"),
                    }
                })
            }
            Fault::Learner | Fault::Nginx => Ok(()),
        }
    }

    /// Restarts the member if the fault stopped it.
    pub fn restart_if_stopped(&mut self) -> Result<()> {
        match self.fault {
            Fault::Restart => self.deployment.cluster.start(0),
            _ => Ok(()),
        }
    }
}

/// Starts nginx in front of `endpoint`, and points `endpoint` at it. nginx closes a connection after two requests, and
/// a stream after two idle seconds.
fn start_nginx(cluster: &Cluster, port: u16, endpoint: &mut String) -> Result<Process> {
    let config_path = cluster.members[0].log_path.with_file_name("nginx.conf");
    let dir = config_path.parent().unwrap_or(Path::new("."));
    let upstream = endpoint.replace("http://", "grpc://");
    let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temp_paths = temp_paths
        .map(|name| format!("{name}_temp_path {name};"))
        .join(" ");
    let text = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
        http {{
            access_log off; {temp_paths}
            server {{
                listen 127.0.0.1:{port} http2; keepalive_requests 2;
                location / {{ grpc_pass {upstream}; grpc_read_timeout 2s; }}
            }}
        }}"
    );
    workspace::write(&config_path, text)?;
    let mut command = workspace::command("nginx -e nginx.log -p");
    let process = Process::start(command.arg(dir).arg("-c").arg(&config_path))?;
    eventually(FAULT_TIMEOUT, || {
        let result = std::net::TcpStream::connect(("127.0.0.1", port));
        result.context("nginx does not listen")
    })?;
    *endpoint = format!("http://127.0.0.1:{port}");
    Ok(process)
}

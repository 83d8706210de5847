//! TCP relays in front of the peer ports, which can partition one member from the others.
//!
//! A cut is silent: connections stay open, and their bytes are held until it is healed. It covers both connections to
//! the member and those that the member opens. Not every request names its sender, so the dialer is looked up in
//! `/proc`.

use std::{fs, net::Ipv4Addr, sync::Arc};

use anyhow::{Context, Result};
use testkit::relay::{Relay, Step};
use tokio::{
    sync::{Mutex, watch},
    task::spawn_blocking,
};

/// Number of attempts to find a socket: `/proc/net/tcp` can skip a line while other sockets change.
const LOOKUP_ATTEMPTS: usize = 3;

/// The relays of a cluster. Dropping them closes their connections.
#[derive(Default)]
pub struct Relays {
    cut: watch::Sender<Option<Arc<[Cut]>>>,
    relays: Vec<Relay>,
}

/// The ports and processes that remain connected during a cut.
#[derive(Clone)]
pub struct Cut {
    /// The ports that can be reached through a relay.
    pub ports: Vec<u16>,
    /// The processes that can reach them.
    pub processes: Vec<u32>,
}

/// A relayed connection.
struct Link {
    /// The ports of the dialer, of the relay and of the member.
    dialer_port: u16,
    relay_port: u16,
    target_port: u16,
    cut: watch::Receiver<Option<Arc<[Cut]>>>,
    /// The last cut that allowed this connection.
    allowed_by: Mutex<Option<Arc<[Cut]>>>,
}

impl Relays {
    /// Forwards connections from `relay_port` to `target_port`.
    pub fn add(&mut self, relay_port: u16, target_port: u16) -> Result<()> {
        let cut = self.cut.subscribe();
        let gate = move |dialer_port| {
            let link = Link {
                dialer_port,
                relay_port,
                target_port,
                cut: cut.clone(),
                allowed_by: Mutex::default(),
            };
            async move |_: Step<'_>| {
                link.wait_until_open().await;
                true
            }
        };
        let relay = Relay::start(relay_port, target_port, gate);
        self.relays
            .push(relay.with_context(|| format!("cannot listen at {relay_port}"))?);
        Ok(())
    }

    /// Holds all bytes that `cut` does not allow.
    pub fn cut(&self, cut: Cut) {
        self.partition(vec![cut]);
    }

    /// Holds all bytes that none of these groups allows.
    pub fn partition(&self, groups: Vec<Cut>) {
        self.cut.send_replace(Some(groups.into()));
    }

    pub fn heal(&self) {
        self.cut.send_replace(None);
    }
}

impl Link {
    async fn wait_until_open(&self) {
        let Some(cut) = self.cut.borrow().clone() else {
            return;
        };
        let mut allowed_by = self.allowed_by.lock().await;
        if allowed_by
            .as_ref()
            .is_some_and(|previous| Arc::ptr_eq(previous, &cut))
        {
            return;
        }
        let dialer_port = self.dialer_port;
        let relay_port = self.relay_port;
        let target_port = self.target_port;
        let groups = cut.clone();
        let allows = move |cut: &Cut| {
            cut.ports.contains(&target_port) && has_dialed(&cut.processes, dialer_port, relay_port)
        };
        // The lookup reads all sockets. If it were repeated, or ran on a runtime thread, it would delay the other
        // connections.
        if spawn_blocking(move || groups.iter().any(allows))
            .await
            .unwrap_or(false)
        {
            *allowed_by = Some(cut);
        } else {
            // An error means that the relays have been dropped.
            let _ = self.cut.clone().wait_for(Option::is_none).await;
        }
    }
}

/// Whether one of these processes owns the socket between two ports.
fn has_dialed(processes: &[u32], local_port: u16, remote_port: u16) -> bool {
    let Some(inode) = (0..LOOKUP_ATTEMPTS).find_map(|_| socket_inode(local_port, remote_port))
    else {
        return false;
    };
    let socket = format!("socket:[{inode}]");
    let fd_dirs = processes.iter().map(|id| format!("/proc/{id}/fd"));
    let mut files = fd_dirs.flat_map(fs::read_dir).flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == &*socket))
}

fn socket_inode(local_port: u16, remote_port: u16) -> Option<String> {
    let host = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let addresses = format!("{host:08X}:{local_port:04X} {host:08X}:{remote_port:04X}");
    let sockets = fs::read_to_string("/proc/net/tcp").ok()?;
    let (_, fields) = sockets.split_once(&addresses)?;
    fields.split_whitespace().nth(6).map(String::from)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
        time::timeout,
    };

    use super::*;
    use crate::cluster::free_ports;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_partition_blocks_traffic_by_source_process_or_target_port_until_healed() {
        for (allows_port, allows_dialer) in [(true, true), (true, false), (false, true)] {
            let member = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let target_port = member.local_addr().unwrap().port();
            let relay_port = free_ports(1).unwrap()[0];
            let mut relays = Relays::default();
            relays.add(relay_port, target_port).unwrap();
            let mut dialer = TcpStream::connect(("127.0.0.1", relay_port)).await.unwrap();
            let (mut server_stream, _) = member.accept().await.unwrap();
            relays.cut(Cut {
                ports: Vec::from_iter(allows_port.then_some(target_port)),
                processes: Vec::from_iter(allows_dialer.then(std::process::id)),
            });
            dialer.write_u8(1).await.unwrap();
            server_stream.write_u8(2).await.unwrap();
            if !(allows_port && allows_dialer) {
                let either_read = async {
                    tokio::select! { _ = server_stream.read_u8() => (), _ = dialer.read_u8() => () }
                };
                assert!(
                    timeout(Duration::from_millis(200), either_read)
                        .await
                        .is_err()
                );
                relays.heal();
            }
            let both_reads = async { tokio::try_join!(server_stream.read_u8(), dialer.read_u8()) };
            let received = timeout(Duration::from_secs(10), both_reads).await;
            assert_eq!(received.unwrap().unwrap(), (1, 2));
        }
    }
}

//! TCP relays in front of the peer ports, which can cut one member off from the others.
//!
//! A cut is silent: connections stay open, and their bytes wait until it is healed. It covers the connections to the
//! member and those that the member opens. Not every request names its sender, so `/proc` tells who has dialed.

use std::{fs, net::Ipv4Addr, sync::Arc};

use anyhow::{Context, Result};
use testkit::relay::{Relay, Step};
use tokio::{
    sync::{Mutex, watch},
    task::spawn_blocking,
};

/// Tries to find a socket: `/proc/net/tcp` can skip a line while other sockets change.
const LOOKUPS: usize = 3;

/// The relays of a cluster. Dropping them closes their connections.
#[derive(Default)]
pub struct Relays {
    cut: watch::Sender<Option<Arc<[Cut]>>>,
    relays: Vec<Relay>,
}

/// Who still has a network.
#[derive(Clone)]
pub struct Cut {
    /// The ports that can be reached through a relay.
    pub ports: Vec<u16>,
    /// The processes that can reach them.
    pub processes: Vec<u32>,
}

/// A connection.
struct Link {
    /// The ports of the dialer, of the relay and of the member.
    from: u16,
    through: u16,
    to: u16,
    cut: watch::Receiver<Option<Arc<[Cut]>>>,
    /// The last cut that left it open.
    spared_by: Mutex<Option<Arc<[Cut]>>>,
}

impl Relays {
    /// Passes the connections at port `through` on to port `to`.
    pub fn add(&mut self, through: u16, to: u16) -> Result<()> {
        let cut = self.cut.subscribe();
        let gate = move |from| {
            let link = Link {
                from,
                through,
                to,
                cut: cut.clone(),
                spared_by: Mutex::default(),
            };
            async move |_: Step<'_>| {
                link.wait_until_open().await;
                true
            }
        };
        let relay = Relay::start(through, to, gate);
        self.relays
            .push(relay.with_context(|| format!("cannot listen at {through}"))?);
        Ok(())
    }

    /// Holds all bytes that `cut` does not allow.
    pub fn cut(&self, cut: Cut) {
        self.cut_into(vec![cut]);
    }

    /// Holds all bytes that none of these allows.
    pub fn cut_into(&self, groups: Vec<Cut>) {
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
        let mut spared_by = self.spared_by.lock().await;
        if spared_by
            .as_ref()
            .is_some_and(|known| Arc::ptr_eq(known, &cut))
        {
            return;
        }
        let from = self.from;
        let through = self.through;
        let to = self.to;
        let groups = cut.clone();
        let allows =
            move |cut: &Cut| cut.ports.contains(&to) && has_dialed(&cut.processes, from, through);
        // The lookup reads all sockets. Repeated, or on the runtime, it would delay the other connections.
        if spawn_blocking(move || groups.iter().any(allows))
            .await
            .unwrap_or(false)
        {
            *spared_by = Some(cut);
        } else {
            // An error means that the relays are dropped.
            let _ = self.cut.clone().wait_for(Option::is_none).await;
        }
    }
}

/// Whether one of these processes has the socket between two ports.
fn has_dialed(processes: &[u32], local: u16, remote: u16) -> bool {
    let Some(inode) = (0..LOOKUPS).find_map(|_| inode_of(local, remote)) else {
        return false;
    };
    let socket = format!("socket:[{inode}]");
    let folders = processes.iter().map(|id| format!("/proc/{id}/fd"));
    let mut files = folders.flat_map(fs::read_dir).flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|open| open.as_os_str() == &*socket))
}

fn inode_of(local: u16, remote: u16) -> Option<String> {
    let host = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let addresses = format!("{host:08X}:{local:04X} {host:08X}:{remote:04X}");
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
    async fn a_cut_holds_bytes_by_dialer_and_by_port_until_it_is_healed() {
        for (spares_port, spares_dialer) in [(true, true), (true, false), (false, true)] {
            let member = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let to = member.local_addr().unwrap().port();
            let through = free_ports(1).unwrap()[0];
            let mut relays = Relays::default();
            relays.add(through, to).unwrap();
            let mut dialer = TcpStream::connect(("127.0.0.1", through)).await.unwrap();
            let (mut accepted, _) = member.accept().await.unwrap();
            relays.cut(Cut {
                ports: Vec::from_iter(spares_port.then_some(to)),
                processes: Vec::from_iter(spares_dialer.then(std::process::id)),
            });
            dialer.write_u8(1).await.unwrap();
            accepted.write_u8(2).await.unwrap();
            if !(spares_port && spares_dialer) {
                let either = async {
                    tokio::select! { _ = accepted.read_u8() => (), _ = dialer.read_u8() => () }
                };
                assert!(timeout(Duration::from_millis(200), either).await.is_err());
                relays.heal();
            }
            let both = async { tokio::try_join!(accepted.read_u8(), dialer.read_u8()) };
            let arrived = timeout(Duration::from_secs(10), both).await;
            assert_eq!(arrived.unwrap().unwrap(), (1, 2));
        }
    }
}

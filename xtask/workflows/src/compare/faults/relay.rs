//! TCP relays in front of the peer ports, which can cut one member off from the others.
//!
//! A cut is silent: connections stay open, and their bytes wait until it is healed. It covers the connections to the
//! member and those that the member opens. Not every request names its sender, so `/proc` tells who has dialed.

use std::{fs, io, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::watch,
    task::JoinSet,
    time::timeout,
};

use crate::{client::block_on, workspace::Outcome};

/// Time after which a held connection is looked up again: `/proc/net/tcp` can skip a line while sockets change.
const LOOKUP_PAUSE: Duration = Duration::from_millis(500);

/// The relays of a cluster. Dropping them closes their connections.
#[derive(Default)]
pub struct Relays {
    cut: watch::Sender<Option<Cut>>,
    listeners: JoinSet<()>,
}

/// Who still has a network.
#[derive(Clone)]
pub struct Cut {
    /// The ports that can be reached through a relay.
    pub ports: Vec<u16>,
    /// The processes that can reach them.
    pub processes: Vec<u32>,
}

/// One direction of a connection.
#[derive(Clone)]
struct Link {
    /// The ports of the dialer, of the relay and of the member.
    from: u16,
    through: u16,
    to: u16,
    cut: watch::Receiver<Option<Cut>>,
    /// Whether this link is known to be outside of the cut.
    is_spared: bool,
}

impl Relays {
    /// Passes the connections at port `through` on to port `to`.
    pub fn add(&mut self, through: u16, to: u16) -> Outcome {
        let listener = block_on(TcpListener::bind(("127.0.0.1", through)));
        let listener = listener.map_err(|error| format!("cannot listen at {through}: {error}"))?;
        let cut = self.cut.subscribe();
        self.listeners.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((dialer, address)) = listener.accept().await {
                let link = Link {
                    from: address.port(),
                    through,
                    to,
                    cut: cut.clone(),
                    is_spared: false,
                };
                connections.spawn(link.relay(dialer));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(())
    }

    /// Holds all bytes that `cut` does not allow. Relays can be cut once.
    pub fn cut(&self, cut: Cut) {
        self.cut.send_replace(Some(cut));
    }

    pub fn heal(&self) {
        self.cut.send_replace(None);
    }
}

impl Link {
    async fn relay(mut self, mut dialer: TcpStream) -> io::Result<()> {
        self.wait_until_open().await;
        let mut member = TcpStream::connect(("127.0.0.1", self.to)).await?;
        dialer.set_nodelay(true)?;
        member.set_nodelay(true)?;
        let ((requests, to_dialer), (responses, to_member)) = (dialer.split(), member.split());
        let forth = self.clone().copy(requests, to_member);
        tokio::try_join!(forth, self.copy(responses, to_dialer)).map(drop)
    }

    async fn copy(mut self, mut source: ReadHalf<'_>, mut sink: WriteHalf<'_>) -> io::Result<()> {
        let mut bytes = vec![0; 16 << 10];
        loop {
            let read = source.read(&mut bytes).await;
            // The end of a connection does not cross a cut either.
            self.wait_until_open().await;
            match read? {
                0 => return sink.shutdown().await,
                count => sink.write_all(&bytes[..count]).await?,
            }
        }
    }

    async fn wait_until_open(&mut self) {
        while !self.is_spared {
            let Some(cut) = self.cut.borrow_and_update().clone() else {
                return;
            };
            self.is_spared = cut.ports.contains(&self.to) && self.is_dialed_by(&cut.processes);
            if !self.is_spared {
                let _ = timeout(LOOKUP_PAUSE, self.cut.changed()).await;
            }
        }
    }

    fn is_dialed_by(&self, processes: &[u32]) -> bool {
        let sockets = fs::read_to_string("/proc/net/tcp").unwrap_or_default();
        let Some(inode) = inode_of(&sockets, self.from, self.through) else {
            return false;
        };
        let socket = format!("socket:[{inode}]");
        let folders = processes.iter().map(|id| format!("/proc/{id}/fd"));
        let mut files = folders.flat_map(fs::read_dir).flatten().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|open| open.as_os_str() == &*socket))
    }
}

/// The inode of the socket between two ports, from the text of `/proc/net/tcp`.
fn inode_of(sockets: &str, local: u16, remote: u16) -> Option<&str> {
    let (local, remote) = (format!(":{local:04X}"), format!(":{remote:04X}"));
    sockets.lines().find_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let is_wanted = fields.next()?.ends_with(&local) && fields.next()?.ends_with(&remote);
        fields.nth(6).filter(|_| is_wanted)
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::cluster::free_ports;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cut_holds_bytes_by_dialer_and_by_port_until_it_is_healed() {
        for (spares_port, spares_dialer) in [(true, true), (true, false), (false, true)] {
            let member = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let to = member.local_addr().unwrap().port();
            let (through, mut relays) = (free_ports(1).unwrap()[0], Relays::default());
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

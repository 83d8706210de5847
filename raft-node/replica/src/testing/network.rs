//! An in-memory network in which each member can be disconnected.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use raft_node::MemberId;
use tokio::io::{copy_bidirectional, duplex};
use tokio_util::sync::CancellationToken;
use transport_http::net::{
    BoxFuture, BoxIo, Connector, PeerUrl,
    memory::{CONNECTION_BYTES_MAX, MemoryListener, MemoryNetwork},
};

/// An in-memory network. Clones refer to the same network.
#[derive(Clone, Default)]
pub(super) struct Network {
    memory: MemoryNetwork,
    /// One token per host and port, which is cancelled while that member is partitioned.
    plugs: Arc<Mutex<BTreeMap<String, CancellationToken>>>,
}

fn address(id: MemberId) -> SocketAddr {
    (Ipv4Addr::from_bits(10 << 24 | id.0 as u32), 2380).into()
}

pub(super) fn url(id: MemberId) -> String {
    format!("http://{}", address(id))
}

impl Network {
    /// Returns the connector and the listener for a member.
    pub(super) fn join(&self, id: MemberId) -> (Port, MemoryListener) {
        let listener = self.memory.listen(address(id));
        let port = Port {
            network: self.clone(),
            own: address(id).to_string(),
        };
        (
            port,
            listener.expect("a member that has stopped has closed its port"),
        )
    }

    /// Partitions a member, and returns whether it was already partitioned.
    pub(super) fn cut(&self, id: MemberId) -> bool {
        let plug = self.plug(&address(id).to_string());
        let was_cut = plug.is_cancelled();
        plug.cancel();
        was_cut
    }

    /// Reconnects one member.
    pub(super) fn mend(&self, id: MemberId) {
        self.plugs.lock().remove(&address(id).to_string());
    }

    pub(super) fn heal(&self) {
        self.plugs.lock().retain(|_, plug| !plug.is_cancelled());
    }

    fn plug(&self, address: &str) -> CancellationToken {
        self.plugs.lock().entry(address.into()).or_default().clone()
    }
}

/// The connector through which a member opens its connections.
pub(super) struct Port {
    network: Network,
    own: String,
}

impl Connector for Port {
    fn connect<'a>(
        &'a self,
        to: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            let here = self.network.plug(&self.own);
            let there = self.network.plug(to.authority());
            if here.is_cancelled() || there.is_cancelled() {
                return Err(io::ErrorKind::NetworkUnreachable.into());
            }
            let mut far = self.network.memory.connect(to, user_timeout).await?;
            let (near, mut cable) = duplex(CONNECTION_BYTES_MAX);
            // The task exits when the connection closes, or at the latest when the member's runtime shuts down.
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = here.cancelled() => {}
                    () = there.cancelled() => {}
                    _ = copy_bidirectional(&mut cable, &mut far) => {}
                }
            });
            Ok(Box::new(near) as BoxIo)
        })
    }

    fn uses_sockets(&self) -> bool {
        false
    }
}

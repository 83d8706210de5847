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
    /// One token per host and port, which is canceled while that member is partitioned.
    partition_tokens: Arc<Mutex<BTreeMap<String, CancellationToken>>>,
}

fn address(id: MemberId) -> SocketAddr {
    (Ipv4Addr::from_bits(10 << 24 | id.0 as u32), 2380).into()
}

pub(super) fn url(id: MemberId) -> String {
    format!("http://{}", address(id))
}

impl Network {
    /// Returns the connector and the listener for a member.
    pub(super) fn join(&self, id: MemberId) -> (MemberConnector, MemoryListener) {
        let listener = self.memory.listen(address(id));
        let connector = MemberConnector {
            network: self.clone(),
            local_address: address(id).to_string(),
        };
        (
            connector,
            listener.expect("a member that has stopped has closed its port"),
        )
    }

    /// Partitions a member, and returns whether it was already partitioned.
    pub(super) fn isolate(&self, id: MemberId) -> bool {
        let token = self.partition_token(&address(id).to_string());
        let was_isolated = token.is_cancelled();
        token.cancel();
        was_isolated
    }

    /// Reconnects one member.
    pub(super) fn reconnect(&self, id: MemberId) {
        self.partition_tokens
            .lock()
            .remove(&address(id).to_string());
    }

    pub(super) fn heal(&self) {
        self.partition_tokens
            .lock()
            .retain(|_, token| !token.is_cancelled());
    }

    fn partition_token(&self, address: &str) -> CancellationToken {
        self.partition_tokens
            .lock()
            .entry(address.into())
            .or_default()
            .clone()
    }
}

/// The connector through which a member opens its connections.
pub(super) struct MemberConnector {
    network: Network,
    local_address: String,
}

impl Connector for MemberConnector {
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            let local_partition = self.network.partition_token(&self.local_address);
            let remote_partition = self.network.partition_token(url.authority());
            if local_partition.is_cancelled() || remote_partition.is_cancelled() {
                return Err(io::ErrorKind::NetworkUnreachable.into());
            }
            let mut remote_stream = self.network.memory.connect(url, user_timeout).await?;
            let (client_stream, mut relay_stream) = duplex(CONNECTION_BYTES_MAX);
            // The task exits when the connection closes, or at the latest when the member's runtime shuts down.
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = local_partition.cancelled() => {}
                    () = remote_partition.cancelled() => {}
                    _ = copy_bidirectional(&mut relay_stream, &mut remote_stream) => {}
                }
            });
            Ok(Box::new(client_stream) as BoxIo)
        })
    }

    fn uses_sockets(&self) -> bool {
        false
    }
}

//! Members on an in-memory network, for tests with a paused clock.

use std::{net::SocketAddr, sync::Arc};

use transport_http::{
    NoSnapshots,
    net::memory::{MemoryListener, MemoryNetwork},
};

use super::Member;

/// Listens at the address of member `id`.
pub(crate) fn listen(net: &MemoryNetwork, id: u64) -> MemoryListener {
    let address = SocketAddr::from(([127, 0, 0, 1], id as u16));
    net.listen(address).unwrap()
}

pub(crate) fn start_member(net: &MemoryNetwork, id: u64) -> Member {
    let listener = listen(net, id);
    let connector = Arc::new(net.clone());
    Member::start_on(
        id,
        listener.local_addr(),
        listener,
        |config| config.connector = connector,
        Arc::new(NoSnapshots),
    )
}

/// Starts two members and waits for their streams.
pub(crate) async fn start_pair(net: &MemoryNetwork) -> (Member, Member) {
    let a = start_member(net, 1);
    let b = start_member(net, 2);
    a.add_peer(&b);
    b.add_peer(&a);
    a.wait_for_streams(1).await;
    b.wait_for_streams(1).await;
    (a, b)
}

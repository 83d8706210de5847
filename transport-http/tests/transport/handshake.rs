//! Connections that are slow or do not speak HTTP: they are closed and counted, and do not delay others.

use std::{io, time::Duration};

use crate::common::{Member, TIMEOUT, raw::RawConnection, raw::request};
use tokio::net::TcpListener;
use transport_http::{
    NoSnapshots,
    net::{Accepted, Acceptor},
};

/// The first connection never finishes its handshake.
struct StallFirstAcceptor {
    listener: TcpListener,
    accepted_count: usize,
}

impl Acceptor for StallFirstAcceptor {
    async fn accept(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        let accepted = Acceptor::accept(&mut self.listener, user_timeout).await?;
        self.accepted_count += 1;
        if self.accepted_count > 1 {
            return Ok(accepted);
        }
        let remote = accepted.remote;
        let handshake = Box::pin(async move {
            let _io = accepted.handshake.await;
            std::future::pending().await
        });
        Ok(Accepted { remote, handshake })
    }
}

async fn probe(raw: &mut RawConnection) -> u16 {
    raw.write(request("GET", "/raft/probing", &[])).await;
    raw.read_head().await.unwrap().status()
}

#[tokio::test]
async fn a_stuck_handshake_times_out_without_blocking_other_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = StallFirstAcceptor {
        listener,
        accepted_count: 0,
    };
    let short_handshake_timeout = |config: &mut transport_http::TransportConfig| {
        config.limits.handshake_timeout = Duration::from_millis(300)
    };
    let member = Member::start_on(
        1,
        address,
        acceptor,
        short_handshake_timeout,
        std::sync::Arc::new(NoSnapshots),
    );
    let mut stuck = RawConnection::connect(address).await;
    let mut other = RawConnection::connect(address).await;
    assert_eq!(probe(&mut other).await, 200);
    assert!(!stuck.fill().await, "the stuck connection must be closed");
    let timeouts = "rafthttp_handshake_failures_total{side=accept,cause=timeout}";
    member.wait_for_metric(timeouts, 1.0).await;
    member.stop().await;
}

#[tokio::test]
async fn tls_on_a_plaintext_port_is_counted_as_a_scheme_mismatch() {
    let member = Member::start(1).await;
    let mut tls_client = RawConnection::connect(member.address).await;
    // The beginning of every TLS connection: a handshake record with version and length.
    tls_client
        .write([0x16, 3, 1, 0, 200, 1, 0, 0, 196, 3, 3])
        .await;
    assert!(!tls_client.fill().await, "the connection must be closed");
    let mismatches = "rafthttp_handshake_failures_total{side=accept,cause=scheme_mismatch}";
    member.wait_for_metric(mismatches, 1.0).await;
    // Other bytes that are not HTTP do not count as TLS.
    let mut garbage = RawConnection::connect(member.address).await;
    garbage.write([0x17; 11]).await;
    while garbage.fill().await {}
    assert_eq!(
        probe(&mut RawConnection::connect(member.address).await).await,
        200
    );
    assert_eq!(member.recorder.value(mismatches), 1.0);
    member.stop().await;
}

/// The timeouts are long, so that only the limit closes a connection.
fn long_timeouts(config: &mut transport_http::TransportConfig) {
    config.read_timeout = 2 * TIMEOUT;
    config.limits.handshake_timeout = 2 * TIMEOUT;
}

#[tokio::test]
async fn the_connection_limit_evicts_silent_connections_but_not_active_ones() {
    let member = Member::start_with(1, |config| {
        long_timeouts(config);
        config.limits.connections = 4;
    })
    .await;
    let mut active = RawConnection::connect(member.address).await;
    assert_eq!(probe(&mut active).await, 200);
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(RawConnection::connect(member.address).await);
    }
    let mut late = RawConnection::connect(member.address).await;
    assert_eq!(probe(&mut late).await, 200);
    assert_eq!(probe(&mut active).await, 200);
    assert!(!silent[0].fill().await, "the oldest must be closed");
    // Two connections are active, so two of the silent ones remain.
    let evicted_metric = "rafthttp_handshake_failures_total{side=accept,cause=evicted}";
    member
        .recorder
        .wait_until(evicted_metric, |value| value >= 18.0)
        .await;
    assert_eq!(member.recorder.value(evicted_metric), 18.0);
    member.stop().await;
}

//! Links that fail silently, on real sockets: a relay that stops forwarding, and a network that drops packets.

use std::{
    future::pending,
    process::Command,
    time::{Duration, Instant},
};

use crate::common::{Member, message, raw::open_stream, with_timeout};
use testkit::{
    relay::{Relay, Step},
    workspace,
};
use tokio::sync::watch;
use transport_core::raftpb::MessageType;
use transport_http::TransportConfig;

const READ_TIMEOUT: Duration = Duration::from_millis(1000);

/// The write timeout is very long, so that only the read timeout can notice a silent link.
fn long_write_timeout(config: &mut TransportConfig) {
    config.read_timeout = READ_TIMEOUT;
    config.write_timeout = Duration::from_secs(3600);
}

/// Forwards connections to a member. Each change of `outages` silences the open ones without closing them.
fn relay(to: &Member, outages: &watch::Sender<()>) -> Relay {
    let outages = outages.clone();
    let gate = move |_| {
        let outage_rx = outages.subscribe();
        async move |_: Step<'_>| !outage_rx.has_changed().unwrap() || pending().await
    };
    Relay::start(0, to.address.port(), gate).unwrap()
}

/// Sends messages from one member to the other until one arrives.
async fn send_until_delivered(from: &Member, to: &mut Member) {
    let id = from.id.0;
    let target = to.id.0;
    while to.messages.try_recv().is_ok() {}
    let sending = async {
        let mut ticker = tokio::time::interval(Duration::from_millis(20));
        loop {
            ticker.tick().await;
            let sent = message(MessageType::TimeoutNow, id, target);
            from.transport.send(vec![sent]);
        }
    };
    tokio::select! {
        () = sending => {}
        received = with_timeout("a message", to.messages.recv()) => drop(received),
    }
}

/// `clock.rs` checks the recovery time, using a simulated clock.
#[tokio::test]
async fn a_black_holed_link_recovers_after_the_read_timeout() {
    let mut a = Member::start_with(1, long_write_timeout).await;
    let mut b = Member::start_with(2, long_write_timeout).await;
    let outages = watch::Sender::new(());
    let to_a = relay(&a, &outages);
    let to_b = relay(&b, &outages);
    let url = |relay: &Relay| vec![format!("http://127.0.0.1:{}", relay.port)];
    a.transport.add_peer(b.id, &url(&to_b)).unwrap();
    b.transport.add_peer(a.id, &url(&to_a)).unwrap();
    a.wait_for_streams(1).await;
    b.wait_for_streams(1).await;
    for _ in 0..2 {
        send_until_delivered(&a, &mut b).await;
        send_until_delivered(&b, &mut a).await;
        let started = Instant::now();
        outages.send_replace(());
        send_until_delivered(&a, &mut b).await;
        send_until_delivered(&b, &mut a).await;
        let elapsed = started.elapsed();
        assert!(elapsed > READ_TIMEOUT / 2, "the link was dead: {elapsed:?}");
    }
    let silent_reconnects_metric =
        "rafthttp_reconnects_total{Remote=2,stream=streamMsg,cause=silent}";
    assert!(a.metric(silent_reconnects_metric) >= 2.0);
    a.stop().await;
    b.stop().await;
}

/// Set in the child process that runs this test in its own network namespace.
const IN_NAMESPACE_ENV: &str = "TRANSPORT_HTTP_TEST_NETWORK";

fn run(line: &str) {
    workspace::output_of(&mut workspace::command(line)).unwrap();
}

#[test]
#[ignore = "needs ip and namespaces"]
fn tcp_user_timeout_closes_a_stream_with_unacknowledged_bytes() {
    const NAME: &str = "liveness::tcp_user_timeout_closes_a_stream_with_unacknowledged_bytes";
    if std::env::var_os(IN_NAMESPACE_ENV).is_some() {
        return run_in_network_namespace();
    }
    let test_binary = std::env::current_exe().unwrap();
    let child_output = Command::new("unshare")
        .args(["--net", "--map-root-user"])
        .arg(test_binary)
        .args(["--exact", NAME, "--ignored", "--nocapture"])
        .env(IN_NAMESPACE_ENV, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&child_output.stdout)
        + String::from_utf8_lossy(&child_output.stderr);
    // The harness also succeeds if no test has this name.
    assert!(
        child_output.status.success() && text.contains(" 1 passed"),
        "{text}"
    );
}

/// Brings the loopback device down, so that packets are lost silently. The stream writes so little that it all fits in
/// the socket buffer, so no write fails.
fn run_in_network_namespace() {
    run("ip link set lo up");
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build().unwrap();
    runtime.block_on(async {
        let a = Member::start_with(1, long_write_timeout).await;
        a.add_peer_at_port(2, 1);
        let (mut stream, _) = open_stream(a.address, "message", 2, 1).await;
        stream.read_chunk().await.unwrap();
        let attached_metric = "rafthttp_stream_attached{Remote=2,stream=streamMsg}";
        assert_eq!(a.metric(attached_metric), 1.0);
        // While the device is up, link heartbeats are acknowledged.
        tokio::time::sleep(READ_TIMEOUT * 2).await;
        assert_eq!(a.metric(attached_metric), 1.0);
        run("ip link set lo down");
        // Without `TCP_USER_TIMEOUT`, the kernel would retransmit for 15 minutes.
        a.wait_for_metric(attached_metric, 0.0).await;
        a.stop().await;
    });
}

//! Links that fail silently, on real sockets: a relay that stops forwarding, and a network that drops packets.

use std::{
    future::pending,
    process::Command,
    time::{Duration, Instant},
};

use crate::common::{Member, message, raw::open_stream, soon};
use testkit::{
    relay::{Relay, Step},
    workspace,
};
use tokio::sync::watch;
use transport_core::raftpb::MessageType;
use transport_http::TransportConfig;

const READ_TIMEOUT: Duration = Duration::from_millis(1000);

/// The write timeout is very long, so that only the read timeout can notice a silent link.
fn patient_writer(config: &mut TransportConfig) {
    config.read_timeout = READ_TIMEOUT;
    config.write_timeout = Duration::from_secs(3600);
}

/// Forwards connections to a member. Each change of `outages` silences the open ones without closing them.
fn relay(to: &Member, outages: &watch::Sender<()>) -> Relay {
    let outages = outages.clone();
    let gate = move |_| {
        let since = outages.subscribe();
        async move |_: Step<'_>| !since.has_changed().unwrap() || pending().await
    };
    Relay::start(0, to.address.port(), gate).unwrap()
}

/// Sends messages from one member to the other until one arrives.
async fn gets_through(from: &Member, to: &mut Member) {
    let id = from.id.0;
    let target = to.id.0;
    while to.messages.try_recv().is_ok() {}
    let sending = async {
        let mut pace = tokio::time::interval(Duration::from_millis(20));
        loop {
            pace.tick().await;
            let sent = message(MessageType::TimeoutNow, id, target);
            from.transport.send(vec![sent]);
        }
    };
    tokio::select! {
        () = sending => {}
        received = soon("a message", to.messages.recv()) => drop(received),
    }
}

/// `clock.rs` checks how soon, in simulated time.
#[tokio::test]
async fn a_black_holed_link_carries_again_after_the_read_timeout() {
    let mut a = Member::start_with(1, patient_writer).await;
    let mut b = Member::start_with(2, patient_writer).await;
    let outages = watch::Sender::new(());
    let to_a = relay(&a, &outages);
    let to_b = relay(&b, &outages);
    let url = |relay: &Relay| vec![format!("http://127.0.0.1:{}", relay.port)];
    a.transport.add_peer(b.id, &url(&to_b)).unwrap();
    b.transport.add_peer(a.id, &url(&to_a)).unwrap();
    a.streams_up(1).await;
    b.streams_up(1).await;
    for _ in 0..2 {
        gets_through(&a, &mut b).await;
        gets_through(&b, &mut a).await;
        let begun = Instant::now();
        outages.send_replace(());
        gets_through(&a, &mut b).await;
        gets_through(&b, &mut a).await;
        let took = begun.elapsed();
        assert!(took > READ_TIMEOUT / 2, "the link was dead: {took:?}");
    }
    let silent = "rafthttp_reconnects_total{Remote=2,stream=streamMsg,cause=silent}";
    assert!(a.metric(silent) >= 2.0);
    a.stop().await;
    b.stop().await;
}

/// Set in the child process that runs this test in a network of its own.
const INSIDE: &str = "TRANSPORT_HTTP_TEST_NETWORK";

fn run(line: &str) {
    workspace::output_of(&mut workspace::command(line)).unwrap();
}

#[test]
#[ignore = "needs ip and namespaces"]
fn a_stream_whose_bytes_nobody_acknowledges_ends_by_tcp_user_timeout() {
    const NAME: &str =
        "liveness::a_stream_whose_bytes_nobody_acknowledges_ends_by_tcp_user_timeout";
    if std::env::var_os(INSIDE).is_some() {
        return inside_a_network_of_its_own();
    }
    let test = std::env::current_exe().unwrap();
    let inside = Command::new("unshare")
        .args(["--net", "--map-root-user"])
        .arg(test)
        .args(["--exact", NAME, "--ignored", "--nocapture"])
        .env(INSIDE, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&inside.stdout) + String::from_utf8_lossy(&inside.stderr);
    // The harness also succeeds if no test has this name.
    assert!(
        inside.status.success() && text.contains(" 1 passed"),
        "{text}"
    );
}

/// Switches off the loopback device, so that packets are lost silently. The stream writes so little that the socket's
/// buffer takes it, so no write fails.
fn inside_a_network_of_its_own() {
    run("ip link set lo up");
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build().unwrap();
    runtime.block_on(async {
        let a = Member::start_with(1, patient_writer).await;
        a.add_at_port(2, 1);
        let (mut stream, _) = open_stream(a.address, "message", 2, 1).await;
        stream.chunk().await.unwrap();
        let attached = "rafthttp_stream_attached{Remote=2,stream=streamMsg}";
        assert_eq!(a.metric(attached), 1.0);
        // While the device is up, link heartbeats are acknowledged.
        tokio::time::sleep(READ_TIMEOUT * 2).await;
        assert_eq!(a.metric(attached), 1.0);
        run("ip link set lo down");
        // Without the option, the kernel would retransmit for a quarter of an hour.
        a.until_metric(attached, 0.0).await;
        a.stop().await;
    });
}

//! Tests for sending snapshots: content, timeouts and concurrency limits.

use tokio::net::TcpListener;

use super::*;
use crate::common::raw::{Head, fake_peer};

/// An existing file is kept when its snapshot is received again, which etcd does not test.
#[tokio::test]
async fn a_database_arrives_intact() {
    const BYTES: u64 = 3_000_001;
    let dir = tempfile::tempdir().unwrap();
    let (mut a, mut b) = start_pair(dir.path(), |_| {}).await;
    let (outgoing_snapshot, done) = outgoing(snapshot(1, 2, 0x1c27), Database::with_len(BYTES));
    let total = outgoing_snapshot.total_bytes() as f64;
    a.transport.send_snapshot(outgoing_snapshot);
    assert!(was_accepted(done).await);
    a.expect_snapshot_report(2, SnapshotStatus::Finish).await;
    assert_eq!(b.next_message().await, snapshot(1, 2, 0x1c27));
    assert_eq!(file_names(dir.path()), ["0000000000001c27.snap.db"]);
    assert_eq!(
        fs::read(dir.path().join("0000000000001c27.snap.db")).unwrap(),
        Database::content(BYTES)
    );
    for (member, name, value) in [
        (&a, "etcd_network_snapshot_send_success{To=2}", 1.0),
        (&a, "etcd_network_snapshot_send_inflights_total{To=2}", 0.0),
        (&a, "etcd_network_snapshot_send_failures{To=2}", 0.0),
        (
            &a,
            "etcd_network_snapshot_send_total_duration_seconds{To=2}",
            1.0,
        ),
        (&b, "etcd_network_snapshot_receive_success{From=1}", 1.0),
        (
            &b,
            "etcd_network_snapshot_receive_inflights_total{From=1}",
            0.0,
        ),
        (&b, "etcd_network_snapshot_receive_failures{From=1}", 0.0),
        (
            &b,
            "etcd_network_snapshot_receive_total_duration_seconds{From=1}",
            1.0,
        ),
    ] {
        assert_eq!(member.recorder.value(name), value, "{name}");
    }
    assert!(a.metric("etcd_network_peer_sent_bytes_total{To=2}") >= total);
    assert!(b.metric("etcd_network_peer_received_bytes_total{From=1}") >= total);
    // The same snapshot again: the existing file is kept.
    let done = a.send_snapshot(snapshot(1, 2, 0x1c27), Database::with_len(10));
    assert!(was_accepted(done).await);
    assert_eq!(
        fs::metadata(dir.path().join("0000000000001c27.snap.db"))
            .unwrap()
            .len(),
        BYTES
    );
    assert_eq!(file_names(dir.path()).len(), 1);
    // An empty database is accepted. In the other direction, the receiver accepts no snapshots.
    let done = a.send_snapshot(snapshot(1, 2, 9), Database::with_len(0));
    assert!(was_accepted(done).await);
    assert_eq!(
        fs::metadata(dir.path().join("0000000000000009.snap.db"))
            .unwrap()
            .len(),
        0
    );
    let done = b.send_snapshot(snapshot(2, 1, 9), Database::with_len(10));
    assert!(!was_accepted(done).await);
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_database_with_the_wrong_length_is_not_stored() {
    for (declared_len, actual_len, error) in [
        (1_000_000, 999_999, None),
        (1_000_000, 1_000_001, None),
        (1_000_000, 700_000, Some("disk on fire")),
        (10, 0, Some("disk on fire")),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (mut a, b) = start_pair(dir.path(), |_| {}).await;
        let done = a.send_snapshot(
            snapshot(1, 2, 7),
            Database {
                declared_len,
                actual_len,
                error,
                offset: 0,
            },
        );
        assert!(
            !was_accepted(done).await,
            "{declared_len} {actual_len} {error:?}"
        );
        assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
        a.expect_snapshot_report(2, SnapshotStatus::Failure).await;
        assert_eq!(a.metric("etcd_network_snapshot_send_failures{To=2}"), 1.0);
        // If the database has no bytes, the request may never be sent.
        if actual_len > 0 {
            b.wait_for_metric("etcd_network_snapshot_receive_failures{From=1}", 1.0)
                .await;
        }
        a.stop().await;
        b.wait_for_metric("etcd_network_snapshot_receive_inflights_total{From=1}", 0.0)
            .await;
        b.transport.stop().await;
        assert_eq!(file_names(dir.path()), Vec::<String>::new());
        assert!(b.messages.is_empty(), "raft saw nothing");
        b.stop().await;
    }
}

#[tokio::test]
async fn an_undeliverable_snapshot_is_reported_as_failed() {
    let mut a = Member::start(1).await;
    let done = a.send_snapshot(snapshot(1, 9, 7), Database::with_len(10));
    assert!(!was_accepted(done).await);
    a.expect_snapshot_report(9, SnapshotStatus::Failure).await;
    a.add_peer_at_port(9, 1);
    let done = a.send_snapshot(snapshot(1, 9, 7), Database::with_len(10));
    assert!(!was_accepted(done).await);
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(9)));
    a.expect_snapshot_report(9, SnapshotStatus::Failure).await;
    a.stop().await;
}

#[tokio::test]
async fn concurrent_snapshot_sends_are_limited_per_peer_and_in_total() {
    let (_listener, urls) = fake_peer().await;
    let mut a = Member::start_with(1, |config| config.limits.snapshot_sends = 2).await;
    for id in 2..=4 {
        a.transport.add_peer(MemberId(id), &urls).unwrap();
    }
    let mut in_flight = Vec::new();
    for (to, is_rejected) in [(2, false), (2, true), (3, false), (4, true)] {
        let done = a.send_snapshot(snapshot(1, to, 7), Database::with_len(10));
        if is_rejected {
            assert!(!was_accepted(done).await);
            a.expect_snapshot_report(to, SnapshotStatus::Failure).await;
        } else {
            in_flight.push(done);
        }
    }
    // Stopping aborts the running transfers.
    a.transport.stop().await;
    for done in in_flight {
        assert!(!was_accepted(done).await);
    }
    a.stop().await;
}

#[tokio::test]
async fn a_snapshot_with_a_newer_term_aborts_the_old_transfer() {
    // The peer accepts connections but never reads the snapshot.
    let (_silent_listener, urls) = fake_peer().await;
    let a = Member::start(1).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let snapshot_with_term = |term| {
        outgoing(
            Message {
                term,
                ..snapshot(1, 2, 7)
            },
            Database::with_len(10),
        )
    };
    let (old, mut old_done) = snapshot_with_term(5);
    a.transport.send_snapshot(old);
    let (same_term, done) = snapshot_with_term(5);
    a.transport.send_snapshot(same_term);
    assert!(!was_accepted(done).await);
    assert!(old_done.try_recv().is_err(), "the old one goes on");
    let (newer, done) = snapshot_with_term(6);
    a.transport.send_snapshot(newer);
    assert!(!was_accepted(done).await);
    assert!(!was_accepted(old_done).await);
    a.stop().await;
}

/// Accepts connections until one posts a snapshot. The others are closed.
async fn accept_snapshot(listener: &TcpListener) -> (RawConnection, Head) {
    loop {
        let mut raw = RawConnection::accept(listener).await;
        match raw.read_head().await {
            Some(head) if head.start_line == "POST /raft/snapshot HTTP/1.1" => return (raw, head),
            _ => {}
        }
    }
}

#[tokio::test]
async fn the_snapshot_request_matches_etcd() {
    let (listener, urls) = fake_peer().await;
    let mut a = Member::start(1).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let done = a.send_snapshot(snapshot(1, 2, 7), Database::with_len(600_000));
    let (mut raw, head) = accept_snapshot(&listener).await;
    let etcd_capture = String::from_utf8_lossy(
        &fs::read("tests/fixtures/snapshot-post-head-3.6.16.http").unwrap(),
    )
    .into_owned();
    for (name, value) in [
        ("Transfer-Encoding", "chunked"),
        ("Content-Type", "application/octet-stream"),
        ("X-Etcd-Cluster-Id", "5d9487856336506b"),
        ("X-Min-Cluster-Version", "3.0.0"),
        ("X-Server-From", "1"),
        ("X-Server-Version", "3.6.0"),
    ] {
        assert!(
            head.text.contains(&format!("\r\n{name}: {value}\r\n")),
            "{name} in {}",
            head.text
        );
        assert!(etcd_capture.contains(&format!("\r\n{name}: ")), "{name}");
    }
    let envelope = encode_envelope(&snapshot(1, 2, 7));
    assert_eq!(
        raw.read_chunk().await.unwrap().unwrap(),
        envelope,
        "the first chunk is the message, as Go sends it"
    );
    assert_eq!(
        raw.read_chunked_body().await.unwrap(),
        Database::content(600_000)
    );
    raw.write(encode_response(
        "500 Internal Server Error",
        "",
        "failed to save KV snapshot (disk full)\n",
    ))
    .await;
    assert!(!was_accepted(done).await);
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    a.expect_snapshot_report(2, SnapshotStatus::Failure).await;
    a.stop().await;
}

#[tokio::test]
async fn a_send_times_out_if_the_receiver_does_not_respond() {
    let (_listener, urls) = fake_peer().await;
    let short_response_timeout = |config: &mut TransportConfig| {
        config.limits.snapshot_answer_timeout = Duration::from_millis(200)
    };
    let a = Member::start_with(1, short_response_timeout).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let done = a.send_snapshot(snapshot(1, 2, 7), Database::with_len(10));
    assert!(!was_accepted(done).await);
    a.stop().await;
}

#[tokio::test]
async fn a_send_times_out_if_the_receiver_does_not_read() {
    let (_listener, urls) = fake_peer().await;
    let a = Member::start_with(1, common::short_timeouts).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let done = a.send_snapshot(snapshot(1, 2, 7), Database::with_len(64 << 20));
    assert!(!was_accepted(done).await);
    a.stop().await;
}

struct StuckSource(std::sync::mpsc::Receiver<()>);

impl SnapshotSource for StuckSource {
    fn len(&self) -> u64 {
        1
    }

    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        let _ = self.0.recv();
        Err(io::Error::other("stuck"))
    }
}

#[tokio::test]
async fn a_stuck_database_read_times_out_and_holds_its_slot_until_its_thread_exits() {
    let dir = tempfile::tempdir().unwrap();
    let mut a = Member::start_with(1, |config| {
        config.limits.snapshot_chunk_timeout = Duration::from_millis(100)
    })
    .await;
    let b = Member::start_with_sink(2, |_| {}, sink(dir.path(), &TestRecorder::default())).await;
    b.add_peer(&a);
    a.add_peer(&b);
    let (release, release_rx) = std::sync::mpsc::channel();
    let (done, done_rx) = oneshot::channel();
    a.transport.send_snapshot(OutgoingSnapshot {
        message: snapshot(1, 2, 7),
        source: Box::new(StuckSource(release_rx)),
        done: Some(done),
    });
    assert!(!was_accepted(done_rx).await);
    let failure_report = Report::Snapshot(MemberId(2), SnapshotStatus::Failure);
    while a.next_report().await != failure_report {}
    // The reading thread still hangs, so a second one must not start.
    let done = a.send_snapshot(snapshot(1, 2, 8), Database::with_len(10));
    assert!(!was_accepted(done).await);
    drop(release);
    let send_until_accepted = async {
        loop {
            let done = a.send_snapshot(snapshot(1, 2, 9), Database::with_len(10));
            if was_accepted(done).await {
                break;
            }
            tokio::task::yield_now().await;
        }
    };
    with_timeout("a snapshot after that", send_until_accepted).await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn snapshots_are_sent_at_the_configured_rate() {
    let dir = tempfile::tempdir().unwrap();
    let a = Member::start_with(1, |config| {
        config.limits.snapshot_bytes_per_second = 512 << 10
    })
    .await;
    let b = Member::start_with_sink(2, |_| {}, sink(dir.path(), &TestRecorder::default())).await;
    a.add_peer(&b);
    b.add_peer(&a);
    let started = std::time::Instant::now();
    let done = a.send_snapshot(snapshot(1, 2, 7), Database::with_len(300 << 10));
    assert!(was_accepted(done).await);
    // A quarter of a second's worth of bytes is sent immediately, and the rest at the configured rate.
    assert!(started.elapsed() >= Duration::from_millis(240));
    a.stop().await;
    b.stop().await;
}

/// Announces its first read, which then blocks until `release` is dropped.
struct SlowSource {
    reading: Option<oneshot::Sender<()>>,
    release: std::sync::mpsc::Receiver<()>,
}

impl SnapshotSource for SlowSource {
    fn len(&self) -> u64 {
        1
    }

    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        if let Some(reading) = self.reading.take() {
            reading.send(()).unwrap();
        }
        let _ = self.release.recv();
        Ok(0)
    }
}

/// Raft sends another snapshot as soon as it learns of a failure, so the slot must be free by then.
#[tokio::test]
async fn a_rejection_during_a_read_is_reported_only_once_the_slot_is_free() {
    let (listener, urls) = fake_peer().await;
    let a = Member::start_with(1, common::long_timeouts).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let (reading, reading_rx) = oneshot::channel();
    let (release, release_rx) = std::sync::mpsc::channel();
    let (done, mut done_rx) = oneshot::channel();
    a.transport.send_snapshot(OutgoingSnapshot {
        message: snapshot(1, 2, 7),
        source: Box::new(SlowSource {
            reading: Some(reading),
            release: release_rx,
        }),
        done: Some(done),
    });
    let (mut upload, _) = accept_snapshot(&listener).await;
    with_timeout("the read", reading_rx).await.unwrap();
    let rejection = encode_response("500 Internal Server Error", "", "no");
    upload.write(rejection).await;
    let early_report = tokio::time::timeout(Duration::from_millis(300), &mut done_rx).await;
    assert!(early_report.is_err(), "the read still holds the slot");
    drop(release);
    assert!(!was_accepted(done_rx).await);

    let done = a.send_snapshot(snapshot(1, 2, 8), Database::with_len(10));
    let (mut upload, _) = accept_snapshot(&listener).await;
    upload.read_chunked_body().await.unwrap();
    upload
        .write(encode_response("204 No Content", "", ""))
        .await;
    assert!(was_accepted(done).await);
    a.stop().await;
}

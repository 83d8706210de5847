//! Receiving snapshots: which ones are accepted, and what an interrupted transfer leaves behind.

use super::*;

#[tokio::test]
async fn concurrent_snapshot_receives_are_limited() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), |config| config.limits.snapshot_receives = 1).await;
    let mut first = RawConnection::connect(b.address).await;
    first
        .write(request(
            "POST",
            "/raft/snapshot",
            &[("Transfer-Encoding", "chunked")],
        ))
        .await;
    first
        .write(encode_chunk(&encode_envelope(&snapshot(1, 2, 7))))
        .await;
    let inflights_metric = "etcd_network_snapshot_receive_inflights_total{From=1}";
    b.wait_for_metric(inflights_metric, 1.0).await;
    let done = a.send_snapshot(snapshot(1, 2, 8), Database::with_len(10));
    assert!(!was_accepted(done).await);
    // The first snapshot is not disturbed.
    first.write(encode_chunk(b"database")).await;
    first.write("0\r\n\r\n").await;
    assert_eq!(first.read_head().await.unwrap().status(), 204);
    let done = a.send_snapshot(snapshot(1, 2, 8), Database::with_len(10));
    assert!(was_accepted(done).await);
    assert_eq!(
        file_names(dir.path()),
        ["0000000000000007.snap.db", "0000000000000008.snap.db"]
    );
    a.stop().await;
    b.stop().await;
}

/// Starts a snapshot request and waits until `b` is receiving its database. The test sends the rest.
async fn start_partial_upload(b: &Member) -> RawConnection {
    let mut raw = RawConnection::connect(b.address).await;
    let chunked = [("Transfer-Encoding", "chunked")];
    raw.write(request("POST", "/raft/snapshot", &chunked)).await;
    raw.write(encode_chunk(&encode_envelope(&snapshot(1, 2, 7))))
        .await;
    raw.write(encode_chunk(&[1; 100_000])).await;
    let inflights_metric = "etcd_network_snapshot_receive_inflights_total{From=1}";
    b.wait_for_metric(inflights_metric, 1.0).await;
    raw
}

#[tokio::test]
async fn stopping_does_not_wait_for_a_snapshot_that_is_being_received() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), common::long_timeouts).await;
    let mut raw = start_partial_upload(&b).await;
    with_timeout("the stop", b.transport.stop()).await;
    assert_eq!(file_names(dir.path()), Vec::<String>::new());
    assert_eq!(raw.read_head().await.unwrap().status(), 500);
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_trickling_sender_loses_its_receive_slot() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), |config| {
        config.limits.snapshot_receives = 1;
        config.limits.body_progress_window = Duration::from_millis(200);
    })
    .await;
    let mut raw = start_partial_upload(&b).await;
    let head = loop {
        // The sender is never silent for the read timeout, and never finishes.
        tokio::select! {
            head = raw.read_head() => break head.unwrap(),
            () = tokio::time::sleep(Duration::from_millis(20)) => {}
        }
        raw.write(encode_chunk(b"x")).await;
    };
    assert_eq!(head.status(), 500);
    let done = a.send_snapshot(snapshot(1, 2, 8), Database::with_len(10));
    assert!(was_accepted(done).await);
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_sender_that_disconnects_leaves_no_file_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), |_| {}).await;
    let raw = start_partial_upload(&b).await;
    drop(raw);
    b.wait_for_metric("etcd_network_snapshot_receive_failures{From=1}", 1.0)
        .await;
    b.transport.stop().await;
    assert_eq!(file_names(dir.path()), Vec::<String>::new());
    assert!(b.messages.is_empty());
    a.stop().await;
    b.stop().await;
}

/// Records the size of the largest chunk. Can be set to fail the commit.
struct RecordingSink {
    largest_chunk: Arc<Mutex<usize>>,
    commit_succeeds: bool,
}

impl SnapshotSink for RecordingSink {
    fn create(&self, _: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(RecordingSink {
            largest_chunk: Arc::clone(&self.largest_chunk),
            commit_succeeds: self.commit_succeeds,
        }))
    }
}

impl SnapshotWriter for RecordingSink {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        let mut largest_chunk = self.largest_chunk.lock().unwrap();
        *largest_chunk = chunk.len().max(*largest_chunk);
        Ok(())
    }

    fn commit(self: Box<Self>) -> io::Result<u64> {
        if self.commit_succeeds {
            Ok(0)
        } else {
            Err(io::Error::other("no space left on device"))
        }
    }
}

#[tokio::test]
async fn the_database_is_streamed_in_chunks_and_a_failed_commit_is_reported() {
    for commit_succeeds in [true, false] {
        let largest_chunk = Arc::new(Mutex::new(0));
        let recording_sink = Arc::new(RecordingSink {
            largest_chunk: Arc::clone(&largest_chunk),
            commit_succeeds,
        });
        let a = Member::start(1).await;
        let mut b = Member::start_with_sink(2, |_| {}, recording_sink).await;
        a.add_peer(&b);
        let done = a.send_snapshot(snapshot(1, 2, 7), Database::with_len(16 << 20));
        assert_eq!(was_accepted(done).await, commit_succeeds);
        let largest_chunk = *largest_chunk.lock().unwrap();
        assert!(
            largest_chunk > 0 && largest_chunk <= 1 << 20,
            "{largest_chunk}"
        );
        if commit_succeeds {
            b.next_message().await;
        }
        assert!(b.messages.is_empty());
        a.stop().await;
        b.stop().await;
    }
}

#[derive(Clone)]
struct LimitedDisk(Arc<Mutex<u64>>);

impl SnapshotSink for LimitedDisk {
    fn create(&self, _: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(self.clone()))
    }

    fn free_bytes(&self) -> io::Result<Option<u64>> {
        Ok(Some(*self.0.lock().unwrap()))
    }
}

impl SnapshotWriter for LimitedDisk {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        *self.0.lock().unwrap() -= chunk.len() as u64;
        Ok(())
    }

    fn commit(self: Box<Self>) -> io::Result<u64> {
        Ok(0)
    }
}

#[tokio::test]
async fn a_snapshot_is_rejected_when_free_space_falls_below_the_reserve() {
    const RESERVE: u64 = 100 << 20;
    let free = Arc::new(Mutex::new(RESERVE - 1));
    let disk = LimitedDisk(Arc::clone(&free));
    let a = Member::start(1).await;
    let set_reserve = |config: &mut TransportConfig| {
        config.limits.snapshot_disk_reserve_bytes = RESERVE;
    };
    let b = Member::start_with_sink(2, set_reserve, Arc::new(disk)).await;
    a.add_peer(&b);
    b.add_peer(&a);
    for (initial_free, bytes, is_accepted) in [
        (RESERVE - 1, 10, false),
        (RESERVE, 10, true),
        (RESERVE + (8 << 20), 100 << 20, false),
    ] {
        *free.lock().unwrap() = initial_free;
        let done = a.send_snapshot(snapshot(1, 2, 7), Database::with_len(bytes));
        assert_eq!(
            was_accepted(done).await,
            is_accepted,
            "{initial_free} {bytes}"
        );
        // The free space is checked every MiB, so the transfer fails long before its end.
        assert!(*free.lock().unwrap() + (1 << 20) > RESERVE - 10);
    }
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_snapshot_needs_little_more_space_than_its_size() {
    let disk = LimitedDisk(Arc::new(Mutex::new(24 << 20)));
    let a = Member::start(1).await;
    let b = Member::start_with_sink(2, |_| {}, Arc::new(disk)).await;
    a.add_peer(&b);
    b.add_peer(&a);
    let done = a.send_snapshot(snapshot(1, 2, 7), Database::with_len(20 << 20));
    assert!(was_accepted(done).await);
    a.stop().await;
    b.stop().await;
}

#[cfg(unix)]
#[test]
fn snap_dir_reports_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let free = sink(dir.path(), &TestRecorder::default()).free_bytes();
    assert!(free.unwrap().is_some_and(|free| free > 0));
}

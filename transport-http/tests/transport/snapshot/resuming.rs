//! Resumed and compressed transfers, on an in-memory network with a paused clock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::time::{Instant, sleep};
use transport_http::net::memory::MemoryNetwork;

use super::*;
use crate::common::memory::listen;

const RATE: u64 = 1 << 20;

/// A database in memory that counts the bytes that are read.
struct SeekableSource(io::Cursor<Vec<u8>>, Arc<AtomicU64>);

impl SnapshotSource for SeekableSource {
    fn len(&self) -> u64 {
        self.0.get_ref().len() as u64
    }

    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = io::Read::read(&mut self.0, buf)?;
        self.1.fetch_add(len as u64, Relaxed);
        Ok(len)
    }

    fn seek(&mut self, offset: u64) -> io::Result<()> {
        self.0.set_position(offset);
        Ok(())
    }

    fn blocks(&self) -> bool {
        false
    }
}

/// Stores the committed databases. Each unfinished writer holds a clone of the sink.
#[derive(Clone, Default)]
struct MemorySink(Arc<Mutex<Vec<Vec<u8>>>>);

impl SnapshotSink for MemorySink {
    fn create(&self, _: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(MemoryWriter(self.clone(), Vec::new())))
    }

    fn blocks(&self) -> bool {
        false
    }
}

struct MemoryWriter(MemorySink, Vec<u8>);

impl SnapshotWriter for MemoryWriter {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.1.extend_from_slice(chunk);
        Ok(())
    }

    fn commit(self: Box<Self>) -> io::Result<u64> {
        let MemoryWriter(store, bytes) = *self;
        store.0.lock().unwrap().push(bytes.clone());
        Ok(bytes.len() as u64)
    }
}

fn start_member(net: &MemoryNetwork, id: u64, store: &MemorySink, compresses: bool) -> Member {
    let listener = listen(net, id);
    let configure = |config: &mut TransportConfig| {
        config.connector = Arc::new(net.clone());
        config.limits.snapshot_bytes_per_second = RATE;
        config.compresses_snapshots = compresses;
    };
    let sink = Arc::new(store.clone());
    Member::start_on(id, listener.local_addr(), listener, configure, sink)
}

/// Member 1 sends to member 2, which writes to the returned sink.
fn start_pair(compresses: bool) -> (MemoryNetwork, Member, Member, MemorySink) {
    let net = MemoryNetwork::default();
    let store = MemorySink::default();
    let a = start_member(&net, 1, &MemorySink::default(), true);
    let b = start_member(&net, 2, &store, compresses);
    a.add_peer(&b);
    b.add_peer(&a);
    (net, a, b, store)
}

fn random_bytes(seed: u64, bytes: u64) -> Vec<u8> {
    let mut content = vec![0; bytes as usize];
    SmallRng::seed_from_u64(seed).fill(&mut content[..]);
    content
}

/// Returns the outcome, and the number of bytes that were read.
fn send(from: &Member, term: u64, content: &[u8]) -> (oneshot::Receiver<bool>, Arc<AtomicU64>) {
    let (done, outcome) = oneshot::channel();
    let bytes_read = Arc::<AtomicU64>::default();
    let message = snapshot(from.id.0, 2, 7);
    from.transport.send_snapshot(OutgoingSnapshot {
        message: Message { term, ..message },
        source: Box::new(SeekableSource(
            io::Cursor::new(content.into()),
            bytes_read.clone(),
        )),
        done: Some(done),
    });
    (outcome, bytes_read)
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_resumes_after_each_disconnect_and_arrives_once() {
    for seed in 0..12 {
        let (net, a, mut b, store) = start_pair(true);
        let mut rng = SmallRng::seed_from_u64(seed);
        let content = random_bytes(seed, rng.random_range(0..6 * RATE));
        let (mut outcome, bytes_read) = send(&a, 1, &content);
        let mut disconnects = 0;
        let is_accepted = loop {
            tokio::select! {
                is_accepted = &mut outcome => break is_accepted.unwrap(),
                () = sleep(Duration::from_millis(rng.random_range(1..2500))) => net.cut(),
            }
            disconnects += 1;
        };
        assert!(
            is_accepted && *store.0.lock().unwrap() == [content.clone()],
            "seed {seed}"
        );
        assert!(
            bytes_read.load(Relaxed) <= content.len() as u64 + disconnects * (512 << 10),
            "seed {seed}"
        );
        assert_eq!(b.next_message().await.term, 1);
        assert!(b.messages.try_recv().is_err());
        assert_eq!(a.metric("etcd_network_snapshot_send_failures{To=2}"), 0.0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_transfer_survives_two_consecutive_disconnects_and_a_late_one() {
    let (net, a, _b, _) = start_pair(true);
    let (outcome, bytes_read) = send(&a, 1, &random_bytes(0, 70 * RATE));
    sleep(Duration::from_secs(1)).await;
    for _ in 0..2 {
        net.cut();
        sleep(Duration::from_millis(1001)).await;
    }
    sleep(Duration::from_secs(63)).await;
    net.cut();
    assert!(outcome.await.unwrap() && bytes_read.load(Relaxed) < 73 * RATE);
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_is_repeated_without_delivering_the_snapshot_twice() {
    let (net, a, mut b, store) = start_pair(true);
    b.raft.gate.forget_permits(usize::MAX);
    let (outcome, _) = send(&a, 1, b"database");
    sleep(Duration::from_secs(1)).await;
    net.cut();
    b.raft.gate.add_permits(9);
    assert!(outcome.await.unwrap());
    assert_eq!(store.0.lock().unwrap().len(), 1);
    b.next_message().await;
    assert!(b.messages.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn both_ends_export_progress_metrics() {
    let (_net, a, b, _) = start_pair(true);
    let (outcome, _) = send(&a, 1, &random_bytes(0, 3 * RATE));
    let progress = |name: &str| {
        let members = [
            (&a, "Remote=2,direction=send"),
            (&b, "Remote=1,direction=receive"),
        ];
        members.map(|(member, labels)| {
            member.recorder.value(&format!("{name}{{{labels}}}")) as u64 / RATE
        })
    };
    sleep(Duration::from_secs(1)).await;
    assert_eq!(progress("rafthttp_snapshot_bytes"), [3, 3]);
    assert_eq!(progress("rafthttp_snapshot_transferred_bytes"), [1, 1]);
    assert!(outcome.await.unwrap());
    assert_eq!(progress("rafthttp_snapshot_transferred_bytes"), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn the_transfer_restarts_from_offset_zero_after_the_receiver_restarts() {
    let (net, a, b, store) = start_pair(true);
    let content = random_bytes(0, 3 * RATE);
    let (outcome, _) = send(&a, 1, &content);
    sleep(Duration::from_secs(1)).await;
    net.cut();
    b.stop().await;
    let _restarted = start_member(&net, 2, &store, true);
    assert!(outcome.await.unwrap());
    assert!(*store.0.lock().unwrap() == [content]);
}

#[tokio::test(start_paused = true)]
async fn sender_and_receiver_abort_an_interrupted_transfer_after_a_minute() {
    let (net, a, b, store) = start_pair(true);
    let baseline_refs = Arc::strong_count(&store.0);
    let (outcome, _) = send(&a, 1, &random_bytes(0, 3 * RATE));
    sleep(Duration::from_secs(1)).await;
    let dead_urls = ["http://127.0.0.1:9".to_owned()];
    a.transport.update_peer(b.id, &dead_urls).unwrap();
    net.cut();
    let started = Instant::now();
    assert_eq!(Arc::strong_count(&store.0), baseline_refs + 1);
    assert!(!outcome.await.unwrap());
    assert!((60..=62).contains(&started.elapsed().as_secs()));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(
        Arc::strong_count(&store.0),
        baseline_refs,
        "the partial file is gone"
    );
}

#[tokio::test(start_paused = true)]
async fn the_snapshot_of_the_later_term_wins() {
    for terms in [[1, 2], [2, 1]] {
        let (net, a, b, store) = start_pair(true);
        let c = start_member(&net, 3, &MemorySink::default(), true);
        c.add_peer(&b);
        let contents = terms.map(|term| random_bytes(term, 3 * RATE));
        let (first, _) = send(&a, terms[0], &contents[0]);
        sleep(Duration::from_secs(1)).await;
        let (second, _) = send(&c, terms[1], &contents[1]);
        assert_eq!(
            [first.await.unwrap(), second.await.unwrap()],
            terms.map(|term| term == 2)
        );
        assert!(*store.0.lock().unwrap() == [random_bytes(2, 3 * RATE)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_uses_compression_if_the_receiver_supports_it() {
    for (compresses, seconds) in [(true, 0..1), (false, 7..9)] {
        let (_net, a, _b, store) = start_pair(compresses);
        let content = Database::content(8 * RATE);
        let started = Instant::now();
        assert!(send(&a, 1, &content).0.await.unwrap());
        assert!(
            seconds.contains(&started.elapsed().as_secs()),
            "{:?}",
            started.elapsed()
        );
        assert!(*store.0.lock().unwrap() == [content]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_pauses_without_a_leader_and_resumes_when_its_sender_is_reelected() {
    for seed in 0..12 {
        let (_net, a, mut b, store) = start_pair(true);
        let mut rng = SmallRng::seed_from_u64(seed);
        let content = random_bytes(seed, 6 * RATE);
        let set_leader = |term, id| [&a, &b].map(|member| member.transport.set_leader(term, id));
        let (mut outcome, bytes_read) = send(&a, 1, &content);
        let mut term = 1;
        let is_accepted = loop {
            tokio::select! {
                is_accepted = &mut outcome => break is_accepted.unwrap(),
                () = sleep(Duration::from_millis(rng.random_range(1..2500))) => {}
            }
            set_leader(term, None);
            let before = bytes_read.load(Relaxed);
            sleep(Duration::from_secs(rng.random_range(0..9))).await;
            assert_eq!(bytes_read.load(Relaxed), before, "seed {seed}");
            term += 1;
            set_leader(term, Some(a.id));
        };
        assert!(is_accepted && *store.0.lock().unwrap() == [content]);
        assert!(
            bytes_read.load(Relaxed) <= 6 * RATE + term * (512 << 10),
            "seed {seed}"
        );
        let delivered = std::iter::from_fn(|| b.messages.try_recv().ok());
        assert_eq!(delivered.last().unwrap().term, term, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_is_aborted_when_another_member_becomes_leader() {
    for sender_knows in [true, false] {
        let (_net, a, b, store) = start_pair(true);
        let baseline_refs = Arc::strong_count(&store.0);
        let (outcome, bytes_read) = send(&a, 1, &random_bytes(0, 9 * RATE));
        sleep(Duration::from_secs(1)).await;
        if sender_knows {
            a.transport.set_leader(2, Some(MemberId(3)));
            sleep(Duration::from_secs(5)).await;
        }
        b.transport.set_leader(2, Some(MemberId(3)));
        sleep(Duration::from_millis(1)).await;
        assert_eq!(
            Arc::strong_count(&store.0),
            baseline_refs,
            "the partial file is gone"
        );
        assert!(!outcome.await.unwrap() && bytes_read.load(Relaxed) < 3 * RATE);
    }
}

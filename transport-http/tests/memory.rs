//! Measures the memory used by idle peers and retained messages, and the allocations per message.
//!
//! This binary has only one test, because the allocator counts for the whole process. The memory of the metrics
//! recorder is not counted. The test moves the clock itself: on a busy machine, timers would add their allocations.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use parking_lot::Mutex;
use testkit::allocator::{ALLOCATION_COUNT, CountingAllocator, LIVE_BYTES};
use testkit::raftpb;
use tokio::{
    sync::Notify,
    time::{advance, timeout},
};
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Message, MessageType},
};
use transport_http::{ProcessError, Raft, SnapshotStatus, Transport, TransportConfig};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const SPOKES: u64 = 8;
/// A test that waits this long has failed.
const TIMEOUT: Duration = Duration::from_secs(600);
/// One step of the clock. The sockets are polled between two steps.
const STEP: Duration = Duration::from_millis(20);
const MAX_IDLE_PEER_BYTES: usize = 256 << 10;
/// The limit for a message with a 256-byte payload. By comparison, a read buffer is at least 8 KiB.
const MAX_RETAINED_MESSAGE_BYTES: usize = 1 << 10;
/// One allocation for a message's entry list, plus a fraction for buffers shared by many messages.
const MAX_ALLOCATIONS: f64 = 1.1;

/// A mock Raft that counts messages.
#[derive(Default)]
struct CountingRaft {
    messages: AtomicUsize,
    on_message: Notify,
    /// If set, received messages are stored here.
    retained: Mutex<Option<Vec<Message>>>,
}

impl CountingRaft {
    async fn wait_for_messages(&self, messages: usize) {
        let all_arrived = async {
            while self.messages.load(Relaxed) < messages {
                self.on_message.notified().await;
            }
        };
        timeout(TIMEOUT, all_arrived)
            .await
            .expect("all messages in time");
    }
}

impl Raft for CountingRaft {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        if let Some(retained) = &mut *self.retained.lock() {
            retained.push(message);
        }
        self.messages.fetch_add(1, Relaxed);
        self.on_message.notify_one();
        Ok(())
    }

    fn is_id_removed(&self, _: MemberId) -> bool {
        false
    }

    fn report_unreachable(&self, _: MemberId) {}

    fn report_snapshot(&self, _: MemberId, _: SnapshotStatus) {}
}

struct Member {
    transport: Transport<CountingRaft>,
    raft: Arc<CountingRaft>,
    url: String,
}

impl Member {
    async fn start(id: u64) -> Member {
        let config = TransportConfig::new(MemberId(id), ClusterId(7));
        let raft = Arc::new(CountingRaft::default());
        let transport = Transport::start(config, Arc::clone(&raft)).unwrap();
        let url = format!("http://{}", transport.listen("127.0.0.1:0").await.unwrap());
        Member {
            transport,
            raft,
            url,
        }
    }

    fn add_peer(&self, id: u64, other: &Member) {
        let urls = [other.url.clone()];
        self.transport.add_peer(MemberId(id), &urls).unwrap();
    }

    /// Sends until the other side receives something, which means that its stream works.
    async fn wait_for_stream(&self, from: u64, to: u64, other: &Member) {
        let send_until_received = async {
            while other.raft.messages.load(Relaxed) == 0 {
                self.transport.send(appends(from, to, 1));
                for _ in 0..50 {
                    advance(STEP).await;
                }
            }
        };
        timeout(TIMEOUT, send_until_received)
            .await
            .expect("a stream in time");
    }

    /// Sends prepared messages, and waits until all of them have arrived.
    async fn exchange(&self, messages: Vec<Message>, other: &Member) {
        let before = other.raft.messages.load(Relaxed);
        let count = messages.len();
        self.transport.send(messages);
        other.raft.wait_for_messages(before + count).await;
    }
}

fn appends(from: u64, to: u64, count: u64) -> Vec<Message> {
    let entry = |index| raftpb::entry(index, 5, vec![7; 256]);
    let append = |index| raftpb::append(from, to, index - 1, 5, vec![entry(index)]);
    (1..=count).map(append).collect()
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn idle_peer_memory_and_allocations_per_message_are_bounded() {
    // While a blocking task runs, the paused clock does not jump to the next timer.
    let (_keep_alive_tx, test_done) = mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || test_done.recv_timeout(TIMEOUT));
    let hub = Member::start(1).await;
    let mut spokes = Vec::new();
    for id in 2..2 + SPOKES {
        spokes.push((id, Member::start(id).await));
    }
    let baseline_bytes = LIVE_BYTES.load(Relaxed);
    for (id, spoke) in &spokes {
        hub.add_peer(*id, spoke);
        spoke.add_peer(1, &hub);
    }
    for (id, spoke) in &spokes {
        hub.wait_for_stream(1, *id, spoke).await;
    }
    // The hub has all others as peers, and each of them has the hub.
    let peers = 2 * SPOKES as usize;
    let bytes_per_peer = LIVE_BYTES.load(Relaxed).saturating_sub(baseline_bytes) / peers;
    println!("{bytes_per_peer} bytes for a new peer");

    const MESSAGES: u64 = 4096;
    for (id, spoke) in &spokes {
        let messages = appends(1, *id, MESSAGES);
        let before = ALLOCATION_COUNT.load(Relaxed);
        hub.exchange(messages, spoke).await;
        let allocations = (ALLOCATION_COUNT.load(Relaxed) - before) as f64 / MESSAGES as f64;
        println!("{allocations:.3} allocations per message");
        assert!(allocations <= MAX_ALLOCATIONS);
    }
    // hyper retains read buffers once they have grown, so send a burst on every stream in both directions.
    for (id, spoke) in &spokes {
        spoke.wait_for_stream(*id, 1, &hub).await;
        for kind in [MessageType::Append, MessageType::Propose] {
            let burst = |from, to| {
                let mut messages = appends(from, to, MESSAGES / 2);
                (messages.iter_mut()).for_each(|message| message.msg_type = kind as i32);
                messages
            };
            hub.exchange(burst(1, *id), spoke).await;
            spoke.exchange(burst(*id, 1), &hub).await;
        }
    }
    let wait_for_shrink = async {
        loop {
            let bytes_per_peer = LIVE_BYTES.load(Relaxed).saturating_sub(baseline_bytes) / peers;
            if bytes_per_peer <= MAX_IDLE_PEER_BYTES {
                return bytes_per_peer;
            }
            // An idle stream frees some memory with each link heartbeat.
            advance(STEP).await;
        }
    };
    let bytes_per_peer = timeout(TIMEOUT, wait_for_shrink)
        .await
        .expect("an idle peer gives back what it took");
    println!("{bytes_per_peer} bytes for an idle peer");

    // Each message arrives in a separate read, and raft retains it.
    const SINGLE_MESSAGES: usize = 1000;
    let (id, spoke) = &spokes[0];
    *spoke.raft.retained.lock() = Some(Vec::with_capacity(SINGLE_MESSAGES));
    let before = LIVE_BYTES.load(Relaxed);
    for _ in 0..SINGLE_MESSAGES {
        hub.exchange(appends(1, *id, 1), spoke).await;
    }
    let bytes_per_message = LIVE_BYTES.load(Relaxed).saturating_sub(before) / SINGLE_MESSAGES;
    assert!(
        bytes_per_message <= MAX_RETAINED_MESSAGE_BYTES,
        "{bytes_per_message} bytes for a kept message"
    );
}

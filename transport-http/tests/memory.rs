//! The memory of idle peers and of kept messages, and the allocations per message.
//!
//! This binary has only one test, because the allocator counts for the whole process. The memory of the metrics
//! recorder is not counted. The test moves the clock itself: on a busy machine, timers would add their allocations.

#![allow(unsafe_code)]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use parking_lot::Mutex;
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

struct Counting;

static LIVE: AtomicUsize = AtomicUsize::new(0);
static COUNT: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call is passed unchanged to the system's allocator, and the counters do not touch the memory.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        COUNT.fetch_add(1, Relaxed);
        LIVE.fetch_add(layout.size(), Relaxed);
        // SAFETY: the caller fulfils the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE.fetch_sub(layout.size(), Relaxed);
        // SAFETY: the caller fulfils the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
    // The default `realloc` allocates a new block and copies, so it counts as an allocation.
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const SPOKES: u64 = 8;
/// A test that waits this long has failed.
const TIMEOUT: Duration = Duration::from_secs(600);
/// One step of the clock. The sockets are polled between two steps.
const STEP: Duration = Duration::from_millis(20);
const IDLE_PEER_BYTES_MAX: usize = 256 << 10;
/// For a payload of 256 bytes. A read buffer has at least 8 KiB.
const KEPT_MESSAGE_BYTES_MAX: usize = 1 << 10;
/// One for the list of a message's entries, and a part of one for buffers that many messages share.
const ALLOCATIONS_MAX: f64 = 1.1;

/// A raft that counts messages.
#[derive(Default)]
struct Counter {
    messages: AtomicUsize,
    came: Notify,
    /// Takes the messages, if it is set.
    kept: Mutex<Option<Vec<Message>>>,
}

impl Counter {
    async fn until(&self, messages: usize) {
        let came = async {
            while self.messages.load(Relaxed) < messages {
                self.came.notified().await;
            }
        };
        timeout(TIMEOUT, came).await.expect("all messages in time");
    }
}

impl Raft for Counter {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        if let Some(kept) = &mut *self.kept.lock() {
            kept.push(message);
        }
        self.messages.fetch_add(1, Relaxed);
        self.came.notify_one();
        Ok(())
    }

    fn is_id_removed(&self, _: MemberId) -> bool {
        false
    }

    fn report_unreachable(&self, _: MemberId) {}

    fn report_snapshot(&self, _: MemberId, _: SnapshotStatus) {}
}

struct Member {
    transport: Transport<Counter>,
    raft: Arc<Counter>,
    url: String,
}

impl Member {
    async fn start(id: u64) -> Member {
        let config = TransportConfig::new(MemberId(id), ClusterId(7));
        let raft = Arc::new(Counter::default());
        let transport = Transport::start(config, Arc::clone(&raft)).unwrap();
        let url = format!("http://{}", transport.listen("127.0.0.1:0").await.unwrap());
        Member {
            transport,
            raft,
            url,
        }
    }

    fn add(&self, id: u64, other: &Member) {
        let urls = [other.url.clone()];
        self.transport.add_peer(MemberId(id), &urls).unwrap();
    }

    /// Sends until the other side receives something, which means that its stream works.
    async fn reach(&self, from: u64, to: u64, other: &Member) {
        let reaching = async {
            while other.raft.messages.load(Relaxed) == 0 {
                self.transport.send(appends(from, to, 1));
                for _ in 0..50 {
                    advance(STEP).await;
                }
            }
        };
        timeout(TIMEOUT, reaching).await.expect("a stream in time");
    }

    /// Sends prepared messages, and waits until all of them have arrived.
    async fn exchange(&self, messages: Vec<Message>, other: &Member) {
        let before = other.raft.messages.load(Relaxed);
        let count = messages.len();
        self.transport.send(messages);
        other.raft.until(before + count).await;
    }
}

fn appends(from: u64, to: u64, count: u64) -> Vec<Message> {
    let entry = |index| raftpb::entry(index, 5, vec![7; 256]);
    let append = |index| raftpb::append(from, to, index - 1, 5, vec![entry(index)]);
    (1..=count).map(append).collect()
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn an_idle_peer_is_small_and_a_message_takes_one_allocation() {
    // While a blocking task runs, the paused clock does not jump to the next timer.
    let (_running, ended) = mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv_timeout(TIMEOUT));
    let hub = Member::start(1).await;
    let mut spokes = Vec::new();
    for id in 2..2 + SPOKES {
        spokes.push((id, Member::start(id).await));
    }
    let without_peers = LIVE.load(Relaxed);
    for (id, spoke) in &spokes {
        hub.add(*id, spoke);
        spoke.add(1, &hub);
    }
    for (id, spoke) in &spokes {
        hub.reach(1, *id, spoke).await;
    }
    // The hub has all others as peers, and each of them has the hub.
    let peers = 2 * SPOKES as usize;
    let idle = LIVE.load(Relaxed).saturating_sub(without_peers) / peers;
    println!("{idle} bytes for a new peer");

    const MESSAGES: u64 = 4096;
    for (id, spoke) in &spokes {
        let messages = appends(1, *id, MESSAGES);
        let before = COUNT.load(Relaxed);
        hub.exchange(messages, spoke).await;
        let allocations = (COUNT.load(Relaxed) - before) as f64 / MESSAGES as f64;
        println!("{allocations:.3} allocations per message");
        assert!(allocations <= ALLOCATIONS_MAX);
    }
    // hyper keeps the read buffers that have grown. So all streams get a burst, in both directions.
    for (id, spoke) in &spokes {
        spoke.reach(*id, 1, &hub).await;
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
    let shrunk = async {
        loop {
            let idle = LIVE.load(Relaxed).saturating_sub(without_peers) / peers;
            if idle <= IDLE_PEER_BYTES_MAX {
                return idle;
            }
            // An idle stream frees some memory with each link heartbeat.
            advance(STEP).await;
        }
    };
    let idle = timeout(TIMEOUT, shrunk)
        .await
        .expect("an idle peer gives back what it took");
    println!("{idle} bytes for an idle peer");

    // Each message arrives in a read of its own, and raft keeps it.
    const SINGLE: usize = 1000;
    let (id, spoke) = &spokes[0];
    *spoke.raft.kept.lock() = Some(Vec::with_capacity(SINGLE));
    let before = LIVE.load(Relaxed);
    for _ in 0..SINGLE {
        hub.exchange(appends(1, *id, 1), spoke).await;
    }
    let kept = LIVE.load(Relaxed).saturating_sub(before) / SINGLE;
    assert!(
        kept <= KEPT_MESSAGE_BYTES_MAX,
        "{kept} bytes for a kept message"
    );
}

//! `send` runs on the calling thread: it writes a single small message itself, never a batch, and needs no runtime.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::common::{
    Member, TestRaft, append,
    memory::{self, listen},
    message,
};
use tokio_util::io::InspectWriter;
use transport_core::raftpb::MessageType;
use transport_http::{
    NoSnapshots, Transport,
    net::{
        Accepted, Acceptor,
        memory::{CONNECTION_BYTES_MAX, MemoryListener, MemoryNetwork},
    },
};

/// Bytes of the messages written so far. Link heartbeats need the clock to advance.
const SENT_BYTES: &str = "etcd_network_peer_sent_bytes_total{To=2}";

#[tokio::test]
async fn send_outside_the_runtime_handles_a_full_socket() {
    let (a, mut b) = memory::start_pair(&MemoryNetwork::default()).await;
    let transport = a.transport.clone();
    // No task runs until the thread has exited, so no bytes are read.
    let indexes = 1..=2 * CONNECTION_BYTES_MAX as u64 / 1024;
    let indexes_to_send = indexes.clone();
    let caller = std::thread::spawn(move || {
        indexes_to_send.for_each(|index| transport.send(vec![append(1, 2, index, 1024)]));
    });
    assert!(caller.join().is_ok(), "send panicked");
    for index in indexes {
        assert_eq!(b.next_message().await, append(1, 2, index, 1024));
    }
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_single_message_is_written_inline_and_a_batch_by_the_connection_task() {
    let (a, mut b) = memory::start_pair(&MemoryNetwork::default()).await;
    let before = a.metric(SENT_BYTES);
    a.send(append(1, 2, 1, 10));
    let after_single = a.metric(SENT_BYTES);
    assert!(after_single > before, "written by its caller");
    assert_eq!(b.next_message().await, append(1, 2, 1, 10));
    // The messages alternate between the streams, so each run has one message.
    let batch = (2..=9).flat_map(|index| {
        [
            append(1, 2, index, 10),
            message(MessageType::AppendResponse, 1, 2),
        ]
    });
    a.transport.send(batch.collect());
    assert_eq!(a.metric(SENT_BYTES), after_single, "left to the tasks");
    for _ in 0..16 {
        b.next_message().await;
    }
    a.stop().await;
    b.stop().await;
}

type Hook = Arc<Mutex<Option<Box<dyn FnMut() + Send>>>>;

/// Accepts connections that call a function at each write, as if another thread sent a message at that moment.
struct HookedAcceptor {
    listener: MemoryListener,
    hook: Hook,
}

impl Acceptor for HookedAcceptor {
    async fn accept(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        let accepted = self.listener.accept(user_timeout).await?;
        let io = accepted.handshake.await.map_err(io::Error::other)?;
        let hook = Arc::clone(&self.hook);
        let io = InspectWriter::new(io, move |_| {
            // The function may itself cause a write, and is not called for that one.
            if let Ok(mut hook) = hook.try_lock()
                && let Some(hook) = &mut *hook
            {
                hook();
            }
        });
        Ok(Accepted::ready(io, accepted.remote))
    }
}

#[tokio::test(start_paused = true)]
async fn send_writes_only_its_own_messages_inline_not_those_of_concurrent_senders() {
    const CONCURRENT_SENDS: u64 = 20;
    let net = MemoryNetwork::default();
    let hook = Hook::default();
    let listener = HookedAcceptor {
        listener: listen(&net, 1),
        hook: Arc::clone(&hook),
    };
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let connector = Arc::new(net.clone());
    let a = Member::start_on(
        1,
        address,
        listener,
        |config| config.connector = connector,
        Arc::new(NoSnapshots),
    );
    let mut b = memory::start_member(&net, 2);
    a.add_peer(&b);
    b.add_peer(&a);
    b.wait_for_streams(1).await;
    let transport: Transport<TestRaft> = a.transport.clone();
    let mut sent = 1;
    *hook.lock().unwrap() = Some(Box::new(move || {
        if sent <= CONCURRENT_SENDS {
            sent += 1;
            transport.send(vec![append(1, 2, sent, 10)]);
        }
    }));
    let before = a.metric(SENT_BYTES);
    a.send(append(1, 2, 1, 10));
    let bytes_written = a.metric(SENT_BYTES) - before;
    assert!(
        bytes_written > 0.0 && bytes_written < 100.0,
        "{bytes_written} bytes are more than one message"
    );
    for index in 1..=1 + CONCURRENT_SENDS {
        assert_eq!(b.next_message().await.index, index - 1);
    }
    *hook.lock().unwrap() = None;
    a.stop().await;
    b.stop().await;
}

//! Two `transport-http` transports that are peers of each other.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use testkit::raftpb;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Message, MessageType},
};
use transport_http::{
    ProcessError, Raft, SharedRecorder, SnapshotStatus, Transport, TransportConfig, TryProcess,
};

use crate::load::{BenchTransport, Load};

const SENDER: u64 = 1;
const RECEIVER: u64 = 2;
/// Enough for the largest window of the largest messages. The default is slightly too small.
const BULK_BYTES: usize = 128 << 20;

/// The state that both members share.
#[derive(Default)]
struct Shared {
    load: Load,
    data: Mutex<Bytes>,
    index: AtomicU64,
}

impl Shared {
    /// The next appends of the log.
    fn next_appends(&self, count: u64) -> Vec<Message> {
        let first = self.index.fetch_add(count, Relaxed);
        let data = self.data.lock();
        let append = |index| {
            let entry = raftpb::entry(index + 1, 1, data.clone());
            raftpb::append(SENDER, RECEIVER, index, 1, vec![entry])
        };
        (first..first + count).map(append).collect()
    }
}

/// A stand-in for one member's Raft node.
struct Member {
    shared: Arc<Shared>,
    transport: OnceLock<Transport<Member>>,
}

impl Member {
    fn step(&self, message: &Message) {
        let Some(transport) = self.transport.get() else {
            return;
        };
        let load = &self.shared.load;
        if message.msg_type == MessageType::Append as i32 {
            load.record_received(1);
            if load.is_round_trip.load(Relaxed) {
                transport.send(vec![Message {
                    msg_type: MessageType::AppendResponse as i32,
                    from: RECEIVER,
                    to: SENDER,
                    term: 1,
                    index: message.index + 1,
                    ..Message::default()
                }]);
            }
        } else if load.record_response() {
            transport.send(self.shared.next_appends(1));
        }
    }
}

impl Raft for Member {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        self.step(&message);
        Ok(())
    }

    fn try_process(&self, message: Message) -> TryProcess {
        self.step(&message);
        TryProcess::Done(Ok(()))
    }

    fn is_id_removed(&self, _: MemberId) -> bool {
        false
    }

    fn report_unreachable(&self, _: MemberId) {}

    fn report_snapshot(&self, _: MemberId, _: SnapshotStatus) {}
}

/// The two connected members.
pub(crate) struct TransportPair {
    shared: Arc<Shared>,
    sender: Transport<Member>,
}

impl TransportPair {
    pub(crate) async fn start() -> Result<TransportPair, String> {
        let shared = Arc::<Shared>::default();
        let mut members = Vec::new();
        for id in [SENDER, RECEIVER] {
            let raft = Arc::new(Member {
                shared: Arc::clone(&shared),
                transport: OnceLock::new(),
            });
            let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
            let mut config = TransportConfig::new(MemberId(id), ClusterId(7));
            config.recorder = SharedRecorder::new(recorder);
            config.limits.stream.bulk_bytes = BULK_BYTES;
            config.limits.receive.bulk_bytes = BULK_BYTES;
            let transport =
                Transport::start(config, Arc::clone(&raft)).map_err(|error| error.to_string())?;
            let address = transport
                .listen("127.0.0.1:0")
                .await
                .map_err(|error| error.to_string())?;
            if raft.transport.set(transport.clone()).is_err() {
                return Err("a member got two transports".into());
            }
            members.push((transport, format!("http://{address}")));
        }
        for (i, id) in [(0, RECEIVER), (1, SENDER)] {
            let url = members[1 - i].1.clone();
            members[i]
                .0
                .add_peer(MemberId(id), &[url])
                .map_err(|error| error.to_string())?;
        }
        while members
            .iter()
            .any(|(transport, _)| transport.active_peers() == 0)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The first stream makes the peer active. Wait for the other streams for as long as the Go benchmark does.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let sender = members.swap_remove(0).0;
        Ok(TransportPair { shared, sender })
    }
}

impl BenchTransport for TransportPair {
    fn load(&self) -> &Load {
        &self.shared.load
    }

    fn prepare(&self, size: usize) {
        *self.shared.data.lock() = vec![0; size].into();
    }

    async fn send(&self, messages: u64) {
        self.sender.send(self.shared.next_appends(messages));
    }

    fn harness_allocations(&self, messages: u64, batches: u64) -> u64 {
        // One for the entries of each message, and one for the list of each batch.
        messages + batches
    }
}

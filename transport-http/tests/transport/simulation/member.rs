//! A simulated member: the transport with its peer port, a raft that checks its messages, and traffic.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use http::{Response, StatusCode};
use metrics::{
    Counter, CounterFn, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, JoinSet},
};
use tokio_util::sync::CancellationToken;
use transport_core::{ClusterId, MemberId, raftpb::Message};
use transport_http::{
    OutgoingSnapshot, PeerBody, ProcessError, Raft, SharedRecorder, SnapshotStatus, Transport,
    TransportConfig,
    net::Acceptor,
    serve_peers,
    tls::{Tls, TlsAcceptor, TlsConnector, TlsSettings},
};

use super::{
    MEMBERS,
    database::{CheckingSink, Source},
    ledger::Ledger,
    message::{Channel, Class, Id, SMALL_CLASSES},
    network::{Network, PORT, SimAcceptor, SimConnector, url},
};

/// Interval between ticks, each of which may send messages.
const SEND_INTERVAL: Duration = Duration::from_millis(50);
/// One tick in this many sends a burst of messages to a given member.
const BURST_ONE_IN: u32 = 20;
/// One tick in this many sends a snapshot.
const SNAPSHOT_ONE_IN: u32 = 4000;
/// One snapshot in this many is sent twice concurrently, and one of the two must be rejected.
const DUPLICATE_SNAPSHOT_ONE_IN: u32 = 10;

/// The state that a member shares with the simulation.
pub(crate) struct MemberContext {
    pub id: Id,
    pub seed: u64,
    pub network: Arc<Network>,
    pub ledger: Arc<Mutex<Ledger>>,
    /// The TLS settings, if TLS is used.
    pub tls: Option<TlsSettings>,
    /// Number of times the member has been started.
    pub incarnation: AtomicU64,
    /// Cleared before the member is killed. Its later events are not recorded.
    pub alive: AtomicBool,
    /// Stops the running member normally.
    pub stop: Mutex<CancellationToken>,
}

/// Virtual time since the start of the simulation, in milliseconds.
pub(crate) fn now() -> u64 {
    turmoil::sim_elapsed().unwrap().as_millis() as u64
}

/// Runs until `stop`, or until the simulation kills it.
pub(crate) async fn run_member(context: Arc<MemberContext>) -> turmoil::Result {
    let incarnation = context.incarnation.fetch_add(1, Ordering::Relaxed) + 1;
    let stop = context.stop.lock().clone();
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    let observer = Observer::new(&context);
    let mut config = TransportConfig::new(MemberId(context.id), ClusterId(7));
    config.recorder = SharedRecorder::new(observer.clone());
    config.snapshot_sink = Arc::new(CheckingSink(Arc::clone(&context)));
    // Use short timeouts, so that the outcome of a snapshot is known quickly rather than after ten minutes.
    config.limits.snapshot_chunk_timeout = Duration::from_secs(5);
    config.limits.snapshot_answer_timeout = Duration::from_secs(10);
    let connector = SimConnector {
        local: context.id,
        network: Arc::clone(&context.network),
    };
    let acceptor = SimAcceptor {
        local: context.id,
        listener,
        network: Arc::clone(&context.network),
    };
    let tls = context.tls.clone();
    let tls = tls.map(|settings| Tls::load_with(settings, &config.recorder, None));
    let tls = tls.transpose()?;
    config.connector = match &tls {
        Some(tls) => Arc::new(TlsConnector::over(Arc::new(connector), tls.clone())),
        None => Arc::new(connector),
    };
    let checker = Arc::new(CheckingRaft {
        context: Arc::clone(&context),
        incarnation,
    });
    let transport = Transport::start(config, checker)?;
    for other in other_members(context.id) {
        transport.add_peer(MemberId(other), &[url(other, context.tls.is_some())])?;
    }
    let shutdown = CancellationToken::new();
    let server_task = match tls {
        Some(tls) => serve(TlsAcceptor::new(acceptor, tls), &transport, &shutdown),
        None => serve(acceptor, &transport, &shutdown),
    };
    let mut snapshots = JoinSet::new();
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = generate_traffic(&context, incarnation, &transport, &observer, &mut snapshots) => {}
    }
    transport.stop().await;
    while let Some(result) = snapshots.join_next().await {
        result?;
    }
    shutdown.cancel();
    server_task.await?;
    context
        .ledger
        .lock()
        .record_stop(now(), context.id, incarnation);
    Ok(())
}

fn serve(
    acceptor: impl Acceptor,
    transport: &Transport<CheckingRaft>,
    shutdown: &CancellationToken,
) -> JoinHandle<()> {
    let not_found = |_| async {
        let mut response = Response::new(PeerBody::empty());
        *response.status_mut() = StatusCode::NOT_FOUND;
        response
    };
    let server = serve_peers(acceptor, transport.clone(), not_found, shutdown.clone());
    tokio::spawn(server)
}

pub(crate) fn other_members(id: Id) -> impl Iterator<Item = Id> {
    (1..=MEMBERS).filter(move |other| *other != id)
}

/// Sends messages from time to time, and continuously over a link that has just been repaired.
async fn generate_traffic(
    context: &Arc<MemberContext>,
    incarnation: u64,
    transport: &Transport<CheckingRaft>,
    observer: &Observer,
    snapshots: &mut JoinSet<()>,
) {
    let mut rng = SmallRng::seed_from_u64(context.seed ^ (context.id << 32) ^ (incarnation << 40));
    let mut ticker = tokio::time::interval(SEND_INTERVAL);
    loop {
        ticker.tick().await;
        for to in other_members(context.id) {
            if rng.random_ratio(1, SNAPSHOT_ONE_IN) {
                send_snapshot(context, incarnation, transport, to, snapshots);
                if rng.random_ratio(1, DUPLICATE_SNAPSHOT_ONE_IN) {
                    send_snapshot(context, incarnation, transport, to, snapshots);
                }
            }
            let classes: Vec<Class> = if rng.random_ratio(1, BURST_ONE_IN) {
                let length = if rng.random_ratio(1, 50) { 40 } else { 4 };
                (0..rng.random_range(1..=length))
                    .map(|_| SMALL_CLASSES[rng.random_range(0..SMALL_CLASSES.len())])
                    .collect()
            } else if context.ledger.lock().is_delivery_expected(context.id, to) {
                vec![Class::Control]
            } else {
                continue;
            };
            let messages = classes
                .into_iter()
                .map(|class| {
                    // The transport will pick the same channel, because no other task runs between this line and
                    // `send`.
                    let channel = observer.channel(to, class);
                    let mut ledger = context.ledger.lock();
                    ledger
                        .send(now(), context.id, to, incarnation, channel, class)
                        .message()
                })
                .collect();
            transport.send(messages);
        }
    }
}

/// Sends a snapshot, and waits for its result in a task of its own.
fn send_snapshot(
    context: &Arc<MemberContext>,
    incarnation: u64,
    transport: &Transport<CheckingRaft>,
    to: Id,
    snapshots: &mut JoinSet<()>,
) {
    let stamp = context.ledger.lock().send(
        now(),
        context.id,
        to,
        incarnation,
        Channel::Snapshot,
        Class::Snapshot,
    );
    let (done, outcome) = oneshot::channel();
    let context = Arc::clone(context);
    snapshots.spawn(async move {
        // If there is no result, the ledger reports it as overdue.
        if let Ok(accepted) = outcome.await {
            context.ledger.lock().record_outcome(now(), stamp, accepted);
        }
    });
    transport.send_snapshot(OutgoingSnapshot {
        message: stamp.message(),
        source: Box::new(Source::new(&stamp)),
        done: Some(done),
    });
}

/// A mock Raft that only checks the messages it receives.
struct CheckingRaft {
    context: Arc<MemberContext>,
    incarnation: u64,
}

impl Raft for CheckingRaft {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        let context = &self.context;
        context
            .ledger
            .lock()
            .record_arrival(now(), context.id, &message);
        Ok(())
    }

    fn is_id_removed(&self, _: MemberId) -> bool {
        false
    }

    fn report_unreachable(&self, id: MemberId) {
        if self.context.alive.load(Ordering::Relaxed) {
            let event = (now(), self.context.id, id.0, "unreachable");
            self.context.ledger.lock().record_event(event);
        }
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        if self.context.alive.load(Ordering::Relaxed) {
            let finished = status == SnapshotStatus::Finish;
            let mut ledger = self.context.ledger.lock();
            ledger.record_report(now(), self.context.id, id.0, self.incarnation, finished);
        }
    }
}

/// Reads from the transport's metrics which streams are attached, and whether a handshake failed for a reason that is
/// not a network fault.
#[derive(Clone)]
struct Observer {
    gauges: Arc<Mutex<BTreeMap<String, Arc<AtomicU64>>>>,
    ledger: Arc<Mutex<Ledger>>,
}

impl Observer {
    fn new(context: &MemberContext) -> Observer {
        Observer {
            gauges: Arc::default(),
            ledger: Arc::clone(&context.ledger),
        }
    }

    fn has_stream(&self, to: Id, stream: &str) -> bool {
        let gauges = self.gauges.lock();
        let gauge = gauges.get(&format!("{} {stream}", MemberId(to)));
        gauge.is_some_and(|bits| f64::from_bits(bits.load(Ordering::Relaxed)) == 1.0)
    }

    fn channel(&self, to: Id, class: Class) -> Channel {
        if class == Class::Append && self.has_stream(to, "streamMsgAppV2") {
            Channel::MsgApp
        } else if self.has_stream(to, "streamMsg") {
            Channel::Message
        } else {
            Channel::Pipeline
        }
    }
}

impl Recorder for Observer {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let labels: Vec<&str> = key.labels().map(|label| label.value()).collect();
        let is_network_fault = matches!(labels[..], [_, "closed" | "timeout"]);
        if key.name() != "rafthttp_handshake_failures_total" || is_network_fault {
            return Counter::noop();
        }
        Counter::from_arc(Arc::new(ViolationCounter {
            description: format!("a handshake failed: {}", labels.join(" ")),
            ledger: Arc::clone(&self.ledger),
        }))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        if key.name() != "rafthttp_stream_attached" {
            return Gauge::noop();
        }
        let labels: Vec<&str> = key.labels().map(|label| label.value()).collect();
        let gauge = Arc::<AtomicU64>::default();
        let name = labels.join(" ");
        self.gauges.lock().insert(name, Arc::clone(&gauge));
        Gauge::from_arc(gauge)
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// A counter that must stay at 0.
struct ViolationCounter {
    description: String,
    ledger: Arc<Mutex<Ledger>>,
}

impl CounterFn for ViolationCounter {
    fn increment(&self, count: u64) {
        // Some series are initialized to 0.
        if count == 0 {
            return;
        }
        let violation = format!("{} ms: {}", now(), self.description);
        self.ledger.lock().violations.push(violation);
    }

    fn absolute(&self, _: u64) {}
}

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
use rand::{Rng, SeedableRng, rngs::SmallRng};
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
    database::{Shelf, Source},
    ledger::Ledger,
    message::{Class, Id, SMALL_CLASSES, Way},
    network::{Network, PORT, SimAcceptor, SimConnector, url},
};

/// Time between two chances to send a message.
const PACE: Duration = Duration::from_millis(50);
/// Of this many chances, one sends a message to each other member.
const BURST_ONE_IN: u32 = 20;
/// Of this many chances, one sends a snapshot.
const SNAPSHOT_ONE_IN: u32 = 4000;
/// Of this many snapshots, one is sent twice at the same time, and one of the two must be refused.
const SECOND_ONE_IN: u32 = 10;

/// The state that a member shares with the simulation.
pub(crate) struct Place {
    pub id: Id,
    pub seed: u64,
    pub network: Arc<Network>,
    pub ledger: Arc<Mutex<Ledger>>,
    /// The TLS settings, if TLS is used.
    pub tls: Option<TlsSettings>,
    /// Number of starts.
    pub life: AtomicU64,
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
pub(crate) async fn live(place: Arc<Place>) -> turmoil::Result {
    let life = place.life.fetch_add(1, Ordering::Relaxed) + 1;
    let stop = place.stop.lock().clone();
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    let observer = Observer::new(&place);
    let mut config = TransportConfig::new(MemberId(place.id), ClusterId(7));
    config.recorder = SharedRecorder::new(observer.clone());
    config.snapshot_sink = Arc::new(Shelf(Arc::clone(&place)));
    // Short deadlines, so that the end of a snapshot is known soon and not after ten minutes.
    config.limits.snapshot_chunk_timeout = Duration::from_secs(5);
    config.limits.snapshot_answer_timeout = Duration::from_secs(10);
    let connector = SimConnector {
        local: place.id,
        network: Arc::clone(&place.network),
    };
    let acceptor = SimAcceptor {
        local: place.id,
        listener,
        network: Arc::clone(&place.network),
    };
    let tls = place.tls.clone();
    let tls = tls.map(|settings| Tls::load_with(settings, &config.recorder, None));
    let tls = tls.transpose()?;
    config.connector = match &tls {
        Some(tls) => Arc::new(TlsConnector::over(Arc::new(connector), tls.clone())),
        None => Arc::new(connector),
    };
    let checker = Arc::new(Checker {
        place: Arc::clone(&place),
        life,
    });
    let transport = Transport::start(config, checker)?;
    for other in others(place.id) {
        transport.add_peer(MemberId(other), &[url(other, place.tls.is_some())])?;
    }
    let closing = CancellationToken::new();
    let port = match tls {
        Some(tls) => serve(TlsAcceptor::new(acceptor, tls), &transport, &closing),
        None => serve(acceptor, &transport, &closing),
    };
    let mut snapshots = JoinSet::new();
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = talk(&place, life, &transport, &observer, &mut snapshots) => {}
    }
    transport.stop().await;
    while let Some(waited) = snapshots.join_next().await {
        waited?;
    }
    closing.cancel();
    port.await?;
    place.ledger.lock().stopped(now(), place.id, life);
    Ok(())
}

fn serve(
    acceptor: impl Acceptor,
    transport: &Transport<Checker>,
    closing: &CancellationToken,
) -> JoinHandle<()> {
    let not_found = |_| async {
        let mut response = Response::new(PeerBody::empty());
        *response.status_mut() = StatusCode::NOT_FOUND;
        response
    };
    let served = serve_peers(acceptor, transport.clone(), not_found, closing.clone());
    tokio::spawn(served)
}

pub(crate) fn others(id: Id) -> impl Iterator<Item = Id> {
    (1..=MEMBERS).filter(move |other| *other != id)
}

/// Sends messages from time to time, and continuously over a link that has just been repaired.
async fn talk(
    place: &Arc<Place>,
    life: u64,
    transport: &Transport<Checker>,
    observer: &Observer,
    snapshots: &mut JoinSet<()>,
) {
    let mut random = SmallRng::seed_from_u64(place.seed ^ (place.id << 32) ^ (life << 40));
    let mut pace = tokio::time::interval(PACE);
    loop {
        pace.tick().await;
        for to in others(place.id) {
            if random.random_ratio(1, SNAPSHOT_ONE_IN) {
                send_snapshot(place, life, transport, to, snapshots);
                if random.random_ratio(1, SECOND_ONE_IN) {
                    send_snapshot(place, life, transport, to, snapshots);
                }
            }
            let classes: Vec<Class> = if random.random_ratio(1, BURST_ONE_IN) {
                let length = if random.random_ratio(1, 50) { 40 } else { 4 };
                (0..random.random_range(1..=length))
                    .map(|_| SMALL_CLASSES[random.random_range(0..SMALL_CLASSES.len())])
                    .collect()
            } else if place.ledger.lock().is_owed(place.id, to) {
                vec![Class::Control]
            } else {
                continue;
            };
            let messages = classes
                .into_iter()
                .map(|class| {
                    // The transport will pick the same channel, because no other task runs between this line and
                    // `send`.
                    let way = observer.way(to, class);
                    let mut ledger = place.ledger.lock();
                    ledger.send(now(), place.id, to, life, way, class).message()
                })
                .collect();
            transport.send(messages);
        }
    }
}

/// Sends a snapshot, and waits for its result in a task of its own.
fn send_snapshot(
    place: &Arc<Place>,
    life: u64,
    transport: &Transport<Checker>,
    to: Id,
    snapshots: &mut JoinSet<()>,
) {
    let stamp = place
        .ledger
        .lock()
        .send(now(), place.id, to, life, Way::Snapshot, Class::Snapshot);
    let (done, ended) = oneshot::channel();
    let place = Arc::clone(place);
    snapshots.spawn(async move {
        // If there is no result, the ledger reports it as overdue.
        if let Ok(accepted) = ended.await {
            place.ledger.lock().ended(now(), stamp, accepted);
        }
    });
    transport.send_snapshot(OutgoingSnapshot {
        message: stamp.message(),
        source: Box::new(Source::new(&stamp)),
        done: Some(done),
    });
}

/// A raft that only checks its messages.
struct Checker {
    place: Arc<Place>,
    life: u64,
}

impl Raft for Checker {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        let place = &self.place;
        place.ledger.lock().arrive(now(), place.id, &message);
        Ok(())
    }

    fn is_id_removed(&self, _: MemberId) -> bool {
        false
    }

    fn report_unreachable(&self, id: MemberId) {
        if self.place.alive.load(Ordering::Relaxed) {
            let event = (now(), self.place.id, id.0, "unreachable");
            self.place.ledger.lock().note(event);
        }
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        if self.place.alive.load(Ordering::Relaxed) {
            let finished = status == SnapshotStatus::Finish;
            let mut ledger = self.place.ledger.lock();
            ledger.reported(now(), self.place.id, id.0, self.life, finished);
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
    fn new(place: &Place) -> Observer {
        Observer {
            gauges: Arc::default(),
            ledger: Arc::clone(&place.ledger),
        }
    }

    fn has(&self, to: Id, stream: &str) -> bool {
        let gauges = self.gauges.lock();
        let gauge = gauges.get(&format!("{} {stream}", MemberId(to)));
        gauge.is_some_and(|bits| f64::from_bits(bits.load(Ordering::Relaxed)) == 1.0)
    }

    fn way(&self, to: Id, class: Class) -> Way {
        if class == Class::Append && self.has(to, "streamMsgAppV2") {
            Way::MsgApp
        } else if self.has(to, "streamMsg") {
            Way::Message
        } else {
            Way::Pipeline
        }
    }
}

impl Recorder for Observer {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let labels: Vec<&str> = key.labels().map(|label| label.value()).collect();
        let is_of_network = matches!(labels[..], [_, "closed" | "timeout"]);
        if key.name() != "rafthttp_handshake_failures_total" || is_of_network {
            return Counter::noop();
        }
        Counter::from_arc(Arc::new(Breaches {
            what: format!("a handshake failed: {}", labels.join(" ")),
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
struct Breaches {
    what: String,
    ledger: Arc<Mutex<Ledger>>,
}

impl CounterFn for Breaches {
    fn increment(&self, count: u64) {
        // Some series begin at 0.
        if count == 0 {
            return;
        }
        let violation = format!("{} ms: {}", now(), self.what);
        self.ledger.lock().violations.push(violation);
    }

    fn absolute(&self, _: u64) {}
}

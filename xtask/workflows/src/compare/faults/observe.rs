//! The clients that run during a fault: writers, a reader, a watcher, a lease holder and a health prober.
//!
//! They are unaware of the fault. Like real clients, they start on the faulty member, time out, and fail over after an
//! error. They periodically retry that member.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, RangeResponse},
};
use testkit::request::{self, put};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    fault::{FAULTY, HEALTHY},
    probes,
    verdict::{ABANDONED_TTL, ClientRecord, TIMEOUT},
};
use crate::{
    client::{Client, block_on, clients},
    process::eventually,
    watch_stream::WatchStream,
};

/// Delay before trying the next member.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long until a client tries the faulty member again, as a load balancer would.
const FAILBACK_INTERVAL: Duration = Duration::from_secs(5);
/// Time before the fault, during which the load starts or an idle member commits the leases to its database.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// Number of writers in a busy cluster.
const WRITERS: usize = 4;
/// Interval between one writer's puts.
const PUT_INTERVAL: Duration = Duration::from_millis(100);
/// The puts in a quiet cluster, as (delay after the fault, member). The first goes to a healthy member, where it needs
/// no retry: a second entry could make a leader notice its fault. The second is sent after the leases' TTLs have
/// elapsed.
const QUIET_PUTS: [(Duration, usize); 2] = [
    (Duration::from_secs(1), HEALTHY),
    (Duration::from_secs(11), FAULTY),
];
/// Interval between reads, and between rounds of probes.
const READ_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between lease renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// TTL of the renewed lease. It is longer than two request timeouts.
const RENEWED_TTL: Duration = Duration::from_secs(5);
/// How long to wait for the watcher to start, and to catch up at the end.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The key range that the writers use.
const PUT_RANGE: (&str, &str) = ("put/", "put0");
/// The leases that the observers grant.
const RENEWED_LEASE: TestLease = TestLease {
    id: 1,
    key: "renewed",
};
const ABANDONED_LEASE: TestLease = TestLease {
    id: 2,
    key: "abandoned",
};

/// A lease, and the key that is attached to it.
struct TestLease {
    id: i64,
    key: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Two puts during the fault. A member must notice its fault without the help of traffic.
    Quiet,
    /// Up to 40 puts a second.
    Busy,
}

/// The running clients. Dropping them stops them.
pub struct Observers {
    shared: Arc<Shared>,
    load: Load,
    writers: JoinSet<()>,
    probes: JoinSet<()>,
    other_tasks: JoinSet<()>,
}

struct Shared {
    clients: Vec<Client>,
    observations: Mutex<Observations>,
}

#[derive(Default)]
struct Observations {
    record: ClientRecord,
    /// When the put of each key was acknowledged, and when the watcher first reported it.
    acked_puts: BTreeMap<Vec<u8>, Instant>,
    watch_events: BTreeMap<Vec<u8>, Instant>,
    /// The highest acknowledged revision. A read that starts later must not return an older one.
    revision: i64,
    stale_reads: usize,
    is_watching: bool,
}

/// A client that fails over from one member to the next.
struct FailoverClient {
    shared: Arc<Shared>,
    member_index: usize,
    last_failback: Instant,
    /// Selects the field in which this client's longest wait is recorded.
    max_wait_field: fn(&mut ClientRecord) -> &mut Duration,
}

impl Observers {
    /// Grants the leases and starts the clients. Inject the fault right after this.
    pub fn start(endpoints: &[String], load: Load) -> Result<Observers> {
        let shared = Arc::new(Shared {
            clients: clients(endpoints)?,
            observations: Mutex::default(),
        });
        let mut writers = JoinSet::new();
        let mut probes = JoinSet::new();
        let mut other_tasks = JoinSet::new();
        other_tasks.spawn(run_watcher(shared.clone()));
        eventually(WATCH_TIMEOUT, || {
            let is_watching = shared.observations().is_watching;
            ensure!(is_watching, "the watch does not begin");
            Ok(())
        })?;
        block_on(shared.grant(RENEWED_LEASE, RENEWED_TTL))?;
        block_on(shared.grant(ABANDONED_LEASE, ABANDONED_TTL))?;
        other_tasks.spawn(run_lease_renewer(shared.clone()));
        other_tasks.spawn(await_expiry(shared.clone()));
        other_tasks.spawn(run_reader(shared.clone()));
        probes.spawn(run_prober(shared.clone()));
        if load == Load::Busy {
            for writer in 0..WRITERS {
                writers.spawn(put_continuously(shared.clone(), writer));
            }
        }
        block_on(sleep(SETTLE_TIME));
        Ok(Observers {
            shared,
            load,
            writers,
            probes,
            other_tasks,
        })
    }

    pub fn on_fault_injected(&mut self) {
        if self.load == Load::Quiet {
            for (delay, member_index) in QUIET_PUTS {
                self.writers
                    .spawn(put_once(self.shared.clone(), delay, member_index));
            }
        }
    }

    /// Call this before the fault is healed.
    pub fn stop_probes(&mut self) {
        block_on(self.probes.shutdown());
    }

    /// Stops the clients and checks that every acknowledged put is stored: on all members if they have recovered,
    /// otherwise on one.
    pub fn finish(mut self, has_recovered: bool) -> Result<ClientRecord> {
        block_on(self.writers.shutdown());
        let shared = &self.shared;
        let catch_up_result = eventually(WATCH_TIMEOUT, || {
            let observations = shared.observations();
            let keys = observations.acked_puts.keys();
            match keys
                .filter(|key| !observations.watch_events.contains_key(*key))
                .count()
            {
                0 => Ok(()),
                count => bail!("the watcher missed {count} acknowledged puts"),
            }
        });
        let mut lost_keys = BTreeSet::new();
        for (member_index, client) in shared.clients.iter().enumerate() {
            if has_recovered || member_index == HEALTHY {
                lost_keys.extend(shared.missing_keys(client)?);
            }
        }
        let lease_key_exists = block_on(shared.clients[HEALTHY].get(RENEWED_LEASE.key))?.is_some();
        block_on(self.other_tasks.shutdown());

        let observations = shared.observations();
        let mut record = observations.record.clone();
        record.puts = observations.acked_puts.len();
        record.lost_lease |= !lease_key_exists;
        let delays = observations
            .acked_puts
            .iter()
            .filter_map(|(key, acknowledged_at)| {
                Some(
                    observations
                        .watch_events
                        .get(key)?
                        .duration_since(*acknowledged_at),
                )
            });
        record.max_event_delay = delays.max().unwrap_or_default();
        if !lost_keys.is_empty() {
            record
                .violations
                .push(format!("{} acknowledged puts are lost", lost_keys.len()));
        }
        if observations.stale_reads > 0 {
            record.violations.push(format!(
                "{} linearizable reads were stale",
                observations.stale_reads
            ));
        }
        record
            .violations
            .extend(catch_up_result.err().map(|error| format!("{error:#}")));
        Ok(record)
    }
}

impl Shared {
    fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    async fn grant(&self, lease: TestLease, ttl: Duration) -> Result<()> {
        let TestLease { id, key } = lease;
        let client = &self.clients[HEALTHY];
        let ttl = ttl.as_secs() as i64;
        client.call(LeaseGrantRequest { id, ttl }).await?;
        let header = client.call(request::leased_put(key, "", id)).await?.header;
        self.observations().revision = header.unwrap_or_default().revision;
        Ok(())
    }

    /// The acknowledged keys that a member does not have.
    fn missing_keys(&self, client: &Client) -> Result<Vec<Vec<u8>>> {
        let request = request::keys_only(request::range(PUT_RANGE.0, PUT_RANGE.1));
        // The channel may still hold the error of a connection attempt from before the member was back.
        let list = || Ok(block_on(client.call(request.clone()))?);
        let stored_kvs = eventually(WATCH_TIMEOUT, list)?.kvs;
        let stored_keys: BTreeSet<&[u8]> = stored_kvs.iter().map(|kv| &kv.key[..]).collect();
        let observations = self.observations();
        let keys = observations.acked_puts.keys();
        Ok(keys
            .filter(|key| !stored_keys.contains(&key[..]))
            .cloned()
            .collect())
    }

    /// Whether a read reflects the revision that was acknowledged before it started. If not, counts it as stale.
    fn is_fresh(&self, response: RangeResponse, acknowledged_revision: i64) -> bool {
        let is_fresh = response.header.unwrap_or_default().revision >= acknowledged_revision;
        self.observations().stale_reads += usize::from(!is_fresh);
        is_fresh
    }
}

impl FailoverClient {
    fn new(
        shared: &Arc<Shared>,
        max_wait_field: fn(&mut ClientRecord) -> &mut Duration,
    ) -> FailoverClient {
        FailoverClient {
            shared: shared.clone(),
            member_index: FAULTY,
            last_failback: Instant::now(),
            max_wait_field,
        }
    }

    /// Sends a request to each member in turn until one responds.
    async fn call<R: Method>(&mut self, request: R) -> R::Response {
        let started = Instant::now();
        if self.last_failback.elapsed() > FAILBACK_INTERVAL {
            self.member_index = FAULTY;
            self.last_failback = started;
        }
        loop {
            let client = &self.shared.clients[self.member_index];
            let result = timeout(TIMEOUT, client.call(request.clone())).await;
            // Record the wait after an error too, because the request may never succeed.
            self.record_wait(started.elapsed());
            if let Ok(Ok(response)) = result {
                return response;
            }
            self.member_index = (self.member_index + 1) % self.shared.clients.len();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Puts a new key and records the acknowledgement.
    async fn put(&mut self, name: &str) {
        let key = format!("{}{name}", PUT_RANGE.0);
        let header = self.call(put(&key, [b'x'; 256])).await.header;
        let mut observations = self.shared.observations();
        observations.revision = observations
            .revision
            .max(header.unwrap_or_default().revision);
        observations.acked_puts.insert(key.into(), Instant::now());
    }

    fn record_wait(&self, wait: Duration) {
        let mut observations = self.shared.observations();
        let max_wait = (self.max_wait_field)(&mut observations.record);
        *max_wait = wait.max(*max_wait);
    }
}

async fn put_continuously(shared: Arc<Shared>, writer: usize) {
    let mut client = FailoverClient::new(&shared, |record| &mut record.max_put_latency);
    for number in 0..u64::MAX {
        sleep(PUT_INTERVAL).await;
        client.put(&format!("{writer}/{number}")).await;
    }
}

async fn put_once(shared: Arc<Shared>, delay: Duration, member_index: usize) {
    sleep(delay).await;
    let mut client = FailoverClient::new(&shared, |record| &mut record.max_put_latency);
    client.member_index = member_index;
    client.put(&member_index.to_string()).await;
}

async fn run_reader(shared: Arc<Shared>) {
    let mut client = FailoverClient::new(&shared, |record| &mut record.max_read_latency);
    loop {
        let acknowledged_revision = shared.observations().revision;
        shared.is_fresh(
            client.call(request::get(RENEWED_LEASE.key)).await,
            acknowledged_revision,
        );
        sleep(READ_INTERVAL).await;
    }
}

/// Watches like Kubernetes does: requires a leader, and stays on one member until the stream closes.
async fn run_watcher(shared: Arc<Shared>) {
    let mut member_index = FAULTY;
    let mut next_revision = 1;
    loop {
        let mut stream = WatchStream::open(&shared.clients[member_index].requiring_leader());
        let create_result = stream
            .create(request::watch(PUT_RANGE.0, PUT_RANGE.1, next_revision))
            .await;
        let mut response_timeout = TIMEOUT;
        while create_result.is_ok()
            && let Ok(Some(response)) = stream.next_within(response_timeout).await
            && !response.canceled
        {
            // Once the watcher is created, an idle stream is not an error.
            response_timeout = Duration::MAX;
            let mut observations = shared.observations();
            observations.is_watching = true;
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                next_revision = kv.mod_revision + 1;
                let entry = observations.watch_events.entry(kv.key.into());
                entry.or_insert_with(Instant::now);
            }
        }
        // The watcher must be on the faulty member when the fault is injected.
        if shared.observations().is_watching {
            member_index = (member_index + 1) % shared.clients.len();
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn run_lease_renewer(shared: Arc<Shared>) {
    let mut client = FailoverClient::new(&shared, |record| &mut record.max_renewal_latency);
    while client
        .call(LeaseKeepAliveRequest {
            id: RENEWED_LEASE.id,
        })
        .await
        .ttl
        > 0
    {
        sleep(RENEWAL_INTERVAL).await;
    }
    shared.observations().record.lost_lease = true;
}

/// Records how long the abandoned lease's key remains on a healthy member.
async fn await_expiry(shared: Arc<Shared>) {
    let granted_at = Instant::now();
    let request = request::serializable(request::get(ABANDONED_LEASE.key));
    loop {
        let response = shared.clients[HEALTHY].call(request.clone()).await;
        shared.observations().record.abandoned_lease_lifetime = granted_at.elapsed();
        if response.is_ok_and(|response| response.kvs.is_empty()) {
            return;
        }
        sleep(READ_INTERVAL).await;
    }
}

/// Polls the faulty member's health probes, and concurrently reads from it to check whether they are accurate.
async fn run_prober(shared: Arc<Shared>) {
    let client = &shared.clients[FAULTY];
    loop {
        let started = Instant::now();
        let acknowledged_revision = shared.observations().revision;
        let (probe_results, response, ()) = tokio::join!(
            probes::check_all(&client.endpoint, TIMEOUT),
            timeout(TIMEOUT, client.call(request::get(RENEWED_LEASE.key))),
            sleep(READ_INTERVAL)
        );
        let response = response.ok().and_then(Result::ok);
        let is_serving =
            response.is_some_and(|response| shared.is_fresh(response, acknowledged_revision));
        shared
            .observations()
            .record
            .add_probes(probe_results, is_serving, started.elapsed());
    }
}

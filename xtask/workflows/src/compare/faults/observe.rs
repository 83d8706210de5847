//! The clients of a cluster with a fault: putters, a reader, a watcher, a lease holder and a caller of probes.
//!
//! They do not know the fault. As real clients do, they begin at the faulty member, time out, and move on after an
//! error. Now and then they try that member again.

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
    fault::{FAULTY, WELL},
    probes,
    verdict::{ABANDONED_TTL, ClientRecord, TIMEOUT},
};
use crate::{
    client::{Client, block_on, clients},
    process::eventually,
    watching::Watching,
};

/// Pause before the next member is tried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Time after which a client tries the faulty member again, as a balancer does.
const RETURN: Duration = Duration::from_secs(5);
/// Time before the fault, in which the load begins, or a quiet member writes the leases to its database.
const SETTLE: Duration = Duration::from_millis(1500);
/// Number of putters in a busy cluster.
const PUTTERS: usize = 4;
/// Pause between two puts of one of them.
const PUT_PAUSE: Duration = Duration::from_millis(100);
/// The puts in a quiet cluster: the time after the fault, and the member. The first goes to a well member, where it
/// needs no retry: a second entry could make a leader notice its fault. The second comes after the leases are due.
const QUIET_PUTS: [(Duration, usize); 2] = [
    (Duration::from_secs(1), WELL),
    (Duration::from_secs(11), FAULTY),
];
/// Pause between two reads, and between two rounds of probes.
const READ_PAUSE: Duration = Duration::from_millis(250);
/// Pause between two renewals.
const RENEWAL_PAUSE: Duration = Duration::from_secs(1);
/// Time to live of the renewed lease. It outlasts two calls that time out.
const RENEWED_TTL: Duration = Duration::from_secs(5);
/// Longest time for the watcher to begin, and to catch up at the end.
const WATCH_DEADLINE: Duration = Duration::from_secs(10);
/// The range with the keys of the putters.
const PUTS: (&str, &str) = ("put/", "put0");
/// The id and the key of each lease.
const RENEWED: (i64, &str) = (1, "renewed");
const ABANDONED: (i64, &str) = (2, "abandoned");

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
    putters: JoinSet<()>,
    probes: JoinSet<()>,
    others: JoinSet<()>,
}

struct Shared {
    clients: Vec<Client>,
    notes: Mutex<Notes>,
}

#[derive(Default)]
struct Notes {
    seen: ClientRecord,
    /// When the put of each key was acknowledged, and when the watcher first reported it.
    acknowledged: BTreeMap<Vec<u8>, Instant>,
    reported: BTreeMap<Vec<u8>, Instant>,
    /// The highest acknowledged revision. A read that begins later must not be older.
    revision: i64,
    stale_reads: usize,
    is_watching: bool,
}

/// A client's choice of a member.
struct Caller {
    shared: Arc<Shared>,
    at: usize,
    returned: Instant,
    /// Where its longest wait is noted.
    longest: fn(&mut ClientRecord) -> &mut Duration,
}

impl Observers {
    /// Grants the leases and starts the clients. Make the fault right after this.
    pub fn start(endpoints: &[String], load: Load) -> Result<Observers> {
        let shared = Arc::new(Shared {
            clients: clients(endpoints)?,
            notes: Mutex::default(),
        });
        let mut putters = JoinSet::new();
        let mut probes = JoinSet::new();
        let mut others = JoinSet::new();
        others.spawn(watch(shared.clone()));
        eventually(WATCH_DEADLINE, || {
            let is_watching = shared.notes().is_watching;
            ensure!(is_watching, "the watch does not begin");
            Ok(())
        })?;
        block_on(shared.grant(RENEWED, RENEWED_TTL))?;
        block_on(shared.grant(ABANDONED, ABANDONED_TTL))?;
        others.spawn(renew(shared.clone()));
        others.spawn(await_expiry(shared.clone()));
        others.spawn(read(shared.clone()));
        probes.spawn(probe(shared.clone()));
        if load == Load::Busy {
            for putter in 0..PUTTERS {
                putters.spawn(put_steadily(shared.clone(), putter));
            }
        }
        block_on(sleep(SETTLE));
        Ok(Observers {
            shared,
            load,
            putters,
            probes,
            others,
        })
    }

    pub fn fault_is_made(&mut self) {
        if self.load == Load::Quiet {
            for (after, at) in QUIET_PUTS {
                self.putters.spawn(put_once(self.shared.clone(), after, at));
            }
        }
    }

    /// Call this before the fault is healed.
    pub fn stop_probes(&mut self) {
        block_on(self.probes.shutdown());
    }

    /// Stops the clients, and looks for every acknowledged put: at all members if they have recovered, else at one.
    pub fn finish(mut self, has_recovered: bool) -> Result<ClientRecord> {
        block_on(self.putters.shutdown());
        let shared = &self.shared;
        let caught_up = eventually(WATCH_DEADLINE, || {
            let notes = shared.notes();
            let keys = notes.acknowledged.keys();
            match keys
                .filter(|key| !notes.reported.contains_key(*key))
                .count()
            {
                0 => Ok(()),
                count => bail!("the watcher missed {count} acknowledged puts"),
            }
        });
        let mut lost = BTreeSet::new();
        for (at, client) in shared.clients.iter().enumerate() {
            if has_recovered || at == WELL {
                lost.extend(shared.missing_at(client)?);
            }
        }
        let is_held = block_on(shared.clients[WELL].get(RENEWED.1))?.is_some();
        block_on(self.others.shutdown());

        let notes = shared.notes();
        let mut seen = notes.seen.clone();
        seen.puts = notes.acknowledged.len();
        seen.lost_lease |= !is_held;
        let delays = notes.acknowledged.iter().filter_map(|(key, acknowledged)| {
            Some(notes.reported.get(key)?.duration_since(*acknowledged))
        });
        seen.event = delays.max().unwrap_or_default();
        if !lost.is_empty() {
            seen.wrong
                .push(format!("{} acknowledged puts are lost", lost.len()));
        }
        if notes.stale_reads > 0 {
            seen.wrong.push(format!(
                "{} linearizable reads were stale",
                notes.stale_reads
            ));
        }
        seen.wrong
            .extend(caught_up.err().map(|why| format!("{why:#}")));
        Ok(seen)
    }
}

impl Shared {
    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn grant(&self, (id, key): (i64, &str), ttl: Duration) -> Result<()> {
        let client = &self.clients[WELL];
        let ttl = ttl.as_secs() as i64;
        client.call(LeaseGrantRequest { id, ttl }).await?;
        let header = client.call(request::leased_put(key, "", id)).await?.header;
        self.notes().revision = header.unwrap_or_default().revision;
        Ok(())
    }

    /// The acknowledged keys that a member does not have.
    fn missing_at(&self, client: &Client) -> Result<Vec<Vec<u8>>> {
        let request = request::keys_only(request::range(PUTS.0, PUTS.1));
        let stored = block_on(client.call(request))?.kvs;
        let stored: BTreeSet<&[u8]> = stored.iter().map(|kv| &kv.key[..]).collect();
        let notes = self.notes();
        let keys = notes.acknowledged.keys();
        Ok(keys
            .filter(|key| !stored.contains(&key[..]))
            .cloned()
            .collect())
    }

    /// Whether a read has the revision that was acknowledged before it began. Counts it otherwise.
    fn is_fresh(&self, response: RangeResponse, acknowledged: i64) -> bool {
        let is_fresh = response.header.unwrap_or_default().revision >= acknowledged;
        self.notes().stale_reads += usize::from(!is_fresh);
        is_fresh
    }
}

impl Caller {
    fn new(shared: &Arc<Shared>, longest: fn(&mut ClientRecord) -> &mut Duration) -> Caller {
        Caller {
            shared: shared.clone(),
            at: FAULTY,
            returned: Instant::now(),
            longest,
        }
    }

    /// Sends a request to one member after the other until one answers.
    async fn call<R: Method>(&mut self, request: R) -> R::Response {
        let begun = Instant::now();
        if self.returned.elapsed() > RETURN {
            self.at = FAULTY;
            self.returned = begun;
        }
        loop {
            let client = &self.shared.clients[self.at];
            let answer = timeout(TIMEOUT, client.call(request.clone())).await;
            // Also after an error: the call may never succeed.
            self.note_wait(begun.elapsed());
            if let Ok(Ok(response)) = answer {
                return response;
            }
            self.at = (self.at + 1) % self.shared.clients.len();
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Puts a new key, and notes that it is acknowledged.
    async fn put(&mut self, name: &str) {
        let key = format!("{}{name}", PUTS.0);
        let header = self.call(put(&key, [b'x'; 256])).await.header;
        let mut notes = self.shared.notes();
        notes.revision = notes.revision.max(header.unwrap_or_default().revision);
        notes.acknowledged.insert(key.into(), Instant::now());
    }

    fn note_wait(&self, wait: Duration) {
        let mut notes = self.shared.notes();
        let longest = (self.longest)(&mut notes.seen);
        *longest = wait.max(*longest);
    }
}

async fn put_steadily(shared: Arc<Shared>, putter: usize) {
    let mut caller = Caller::new(&shared, |seen| &mut seen.put);
    for number in 0u64.. {
        sleep(PUT_PAUSE).await;
        caller.put(&format!("{putter}/{number}")).await;
    }
}

async fn put_once(shared: Arc<Shared>, after: Duration, at: usize) {
    sleep(after).await;
    let mut caller = Caller::new(&shared, |seen| &mut seen.put);
    caller.at = at;
    caller.put(&at.to_string()).await;
}

async fn read(shared: Arc<Shared>) {
    let mut caller = Caller::new(&shared, |seen| &mut seen.read);
    loop {
        let acknowledged = shared.notes().revision;
        shared.is_fresh(caller.call(request::get(RENEWED.1)).await, acknowledged);
        sleep(READ_PAUSE).await;
    }
}

/// Watches as Kubernetes does: it requires a leader, and stays at a member until the stream ends.
async fn watch(shared: Arc<Shared>) {
    let mut at = FAULTY;
    let mut next = 1;
    loop {
        let mut stream = Watching::open(&shared.clients[at].requiring_leader());
        let created = stream.create(request::watch(PUTS.0, PUTS.1, next)).await;
        let mut time_max = TIMEOUT;
        while created.is_ok()
            && let Ok(Some(response)) = stream.next_within(time_max).await
            && !response.canceled
        {
            // Once the watcher exists, silence is no error.
            time_max = Duration::MAX;
            let mut notes = shared.notes();
            notes.is_watching = true;
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                next = kv.mod_revision + 1;
                let reported = notes.reported.entry(kv.key.into());
                reported.or_insert_with(Instant::now);
            }
        }
        // The fault must find the watcher at the faulty member.
        if shared.notes().is_watching {
            at = (at + 1) % shared.clients.len();
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn renew(shared: Arc<Shared>) {
    let mut caller = Caller::new(&shared, |seen| &mut seen.renewal);
    while caller
        .call(LeaseKeepAliveRequest { id: RENEWED.0 })
        .await
        .ttl
        > 0
    {
        sleep(RENEWAL_PAUSE).await;
    }
    shared.notes().seen.lost_lease = true;
}

/// Notes how long a well member has the key of the abandoned lease.
async fn await_expiry(shared: Arc<Shared>) {
    let granted = Instant::now();
    let request = request::serializable(request::get(ABANDONED.1));
    loop {
        let answer = shared.clients[WELL].call(request.clone()).await;
        shared.notes().seen.abandoned = granted.elapsed();
        if answer.is_ok_and(|answer| answer.kvs.is_empty()) {
            return;
        }
        sleep(READ_PAUSE).await;
    }
}

/// Asks the probes of the faulty member, and reads there at the same time to learn whether they tell the truth.
async fn probe(shared: Arc<Shared>) {
    let client = &shared.clients[FAULTY];
    loop {
        let begun = Instant::now();
        let acknowledged = shared.notes().revision;
        let (passes, answer, ()) = tokio::join!(
            probes::ask(&client.endpoint, TIMEOUT),
            timeout(TIMEOUT, client.call(request::get(RENEWED.1))),
            sleep(READ_PAUSE)
        );
        let answer = answer.ok().and_then(Result::ok);
        let serves = answer.is_some_and(|answer| shared.is_fresh(answer, acknowledged));
        shared
            .notes()
            .seen
            .add_probes(passes, serves, begun.elapsed());
    }
}

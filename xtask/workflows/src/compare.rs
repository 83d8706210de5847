//! `cargo xtask compare`: sends the same random calls to Go's server and to ours, and compares the answers.
//!
//! Both servers start empty, and the seed determines all calls, so a run can be repeated. Responses must be equal
//! except for tokens and for the ids and the term in the header. Errors must have the same code and message. Many
//! sequences turn auth on and send their calls as several users. Each sequence ends with a watch from a past revision,
//! turns auth off, and compares the hashes of the keyspaces.
//!
//! Every second call reaches our server through our `grpc-proxy`, and each watch goes both ways.

mod callers;
mod calls;
pub mod certificates;
mod chains;
mod clients;
mod faults;
mod frames;
mod keys;
pub mod settings;
mod users;

use std::{collections::BTreeSet, path::Path, time::Instant};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, HashKvRequest, WatchCreateRequest,
};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use testkit::request;
use xtask::cli::{self, ComparePart};

pub use self::faults::fault::{Fault, FaultyCluster, Role, WELL, delay_syncs};
use self::{
    callers::{Caller, Callers, log_in},
    calls::{Answer, Call, Scene},
    clients::servers::Proxy,
    users::{PASSWORDS, ROOT},
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::{COMPARED, GoEtcd},
    watching::Watching,
    workspace,
};

/// Number of random calls in a sequence.
const CALLS: usize = 50;
/// Number of sequences between two lines of progress.
const PROGRESS: u64 = 1000;
/// Flags for cheap password hashes and for tokens that do not expire.
const FLAGS: &[&str] = &["--bcrypt-cost=4", "--auth-token-ttl=100000"];
/// Flag for Go's server, so that it does not wait for the disk.
const GO_FLAGS: &[&str] = &[FLAGS[0], FLAGS[1], "--unsafe-no-fsync"];
/// One in this many sequences has users.
const WITH_USERS: u32 = 3;

/// Runs a comparison: of clients, faults, frames, certificates or settings, or of random calls until the first difference.
pub fn compare(options: cli::Compare) -> Result<()> {
    match options.part {
        None => {
            let seed = options.seed.unwrap_or_else(crate::new_seed);
            with_servers(|server, go| calls(server, go, seed, options.sequences))
        }
        Some(ComparePart::Certificates) => with_servers(|server, go| {
            chains::compare(options.seed.unwrap_or_else(crate::new_seed))?;
            certificates::compare(server, go)
        }),
        Some(ComparePart::Settings(filter)) => {
            with_servers(|server, go| settings::compare(server, go, &filter.text))
        }
        Some(ComparePart::Frames) => with_servers(frames::compare),
        Some(ComparePart::Faults(faults)) => faults::compare(faults),
        Some(ComparePart::Clients(clients)) => clients::compare(clients, options.seed),
    }
}

fn with_servers(compare: impl FnOnce(&Path, &GoEtcd) -> Result<()>) -> Result<()> {
    match workspace::or_skip(GoEtcd::obtain(COMPARED))? {
        Some(go) => compare(&workspace::build_server()?, &go),
        None => Ok(()),
    }
}

fn calls(server: &Path, go: &GoEtcd, seed: u64, sequences: u64) -> Result<()> {
    println!(
        "== {sequences} sequences of calls to Go {} and to ours, seed {seed}",
        go.version
    );
    Cluster::new(&[&go.etcd], GO_FLAGS)?.run(|gos| {
        Cluster::new(&[server], FLAGS)?.run(|ours| {
            let proxy = Proxy::start(&ours.members[0], None)?;
            let both = BothServers {
                go: Client::lazy(&gos.members[0].client_url)?,
                ours: [
                    ("ours", Client::lazy(&ours.members[0].client_url)?),
                    ("ours, through the proxy", Client::lazy(&proxy.address)?),
                ],
                revision: 1,
                deleted_to_end: BTreeSet::new(),
                callers: Callers::default(),
            };
            block_on(both.run(seed, sequences))
        })
    })
}

/// Both servers.
struct BothServers {
    go: Client,
    /// The ways to our server, with their names. They change places before each call.
    ours: [(&'static str, Client); 2],
    /// Their current revision.
    revision: i64,
    /// Revisions of transactions that deleted up to the last key. Such a transaction may put a deleted key again. After
    /// a compaction at exactly its revision, Go's server has lost the key and exits when it is read.
    deleted_to_end: BTreeSet<i64>,
    callers: Callers,
}

impl BothServers {
    async fn run(mut self, seed: u64, sequences: u64) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(seed);
        let begun = Instant::now();
        for number in 1..=sequences {
            let sequence = self.sequence(&mut random).await;
            sequence.with_context(|| format!("seed {seed}, sequence {number}"))?;
            if number % PROGRESS == 0 || number == sequences {
                println!(
                    "{number} sequences have equal answers, after {:?}",
                    begun.elapsed()
                );
            }
        }
        Ok(())
    }

    async fn sequence(&mut self, random: &mut SmallRng) -> Result<()> {
        let has_users = random.random_ratio(1, WITH_USERS);
        let mut caller = Caller::default();
        if has_users {
            self.add_users(random).await?;
        }
        for _ in 0..CALLS {
            let call = match random.random_range(0..12) {
                0 if has_users => {
                    let name = users::user(random);
                    let password = users::password(random);
                    self.log_in(name, password).await?;
                    continue;
                }
                1..4 if has_users => users::call(random),
                _ => Call::random(
                    random,
                    Scene {
                        revision: self.revision,
                        has_users,
                    },
                ),
            };
            if has_users {
                caller = self.callers.any(random);
            }
            self.call(call, &caller).await?;
        }
        self.watch(random, &caller).await?;
        if has_users {
            self.turn_auth_off().await?;
        }
        self.call(HashKvRequest { revision: 0 }, &Caller::default())
            .await
    }

    async fn call(&mut self, call: impl Into<Call>, caller: &Caller) -> Result<()> {
        let call = call.into();
        if call
            .compacts
            .is_some_and(|revision| self.deleted_to_end.contains(&revision))
        {
            return Ok(());
        }
        let (way, ours) = self.next_way();
        let ((theirs, revision), (own, _)) = tokio::join!(
            call.send(&self.go, caller.at_go.as_deref()),
            call.send(&ours, caller.at_ours.as_deref())
        );
        self.revision = self.revision.max(revision);
        if call.deletes_to_end {
            self.deleted_to_end.insert(revision);
        }
        same(&call.shown, caller.name, &theirs, (way, &own))
    }

    fn next_way(&mut self) -> (&'static str, Client) {
        self.ours.reverse();
        self.ours[0].clone()
    }

    /// Returns whether the password was right.
    async fn log_in(&mut self, name: &'static str, password: &'static str) -> Result<bool> {
        let (way, ours) = self.next_way();
        let ((theirs, at_go), (own, at_ours)) = tokio::join!(
            log_in(&self.go, name, password),
            log_in(&ours, name, password)
        );
        same(
            &format!("log in with {password}"),
            name,
            &theirs,
            (way, &own),
        )?;
        if theirs.is_ok() {
            self.callers.add(Caller {
                name,
                at_go,
                at_ours,
            });
        }
        Ok(theirs.is_ok())
    }

    /// Creates users and roles, and usually turns auth on.
    async fn add_users(&mut self, random: &mut SmallRng) -> Result<()> {
        let nobody = Caller::default();
        for call in users::first_calls(random) {
            self.call(call, &nobody).await?;
        }
        if random.random_ratio(3, 4) {
            self.call(AuthEnableRequest {}, &nobody).await?;
        }
        for name in users::ALL {
            for password in PASSWORDS {
                if self.log_in(name, password).await? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Turns auth off if it is on.
    async fn turn_auth_off(&mut self) -> Result<()> {
        for password in PASSWORDS {
            self.log_in(ROOT, password).await?;
        }
        let root = self.callers.named(ROOT);
        self.call(AuthDisableRequest {}, &root).await
    }

    /// Watches all keys from a random revision up to the current one.
    async fn watch(&mut self, random: &mut SmallRng, caller: &Caller) -> Result<()> {
        let request = WatchCreateRequest {
            prev_kv: random.random(),
            ..request::watch(
                "\0",
                "\0",
                self.revision - random.random_range(0..CALLS as i64),
            )
        };
        let at = |client: &Client, token: &Option<String>| {
            let stream = Watching::open(&client.by(token.as_deref()));
            watched(stream, request.clone(), self.revision)
        };
        let [(one_way, one), (other_way, other)] = &self.ours;
        let (theirs, one, other) = tokio::join!(
            at(&self.go, &caller.at_go),
            at(one, &caller.at_ours),
            at(other, &caller.at_ours)
        );
        let shown = format!("{request:?}");
        same(&shown, caller.name, &theirs, (one_way, &one))?;
        same(&shown, caller.name, &theirs, (other_way, &other))
    }
}

/// Reads a watch up to this revision, or until it is canceled.
async fn watched(mut stream: Watching, request: WatchCreateRequest, revision: i64) -> Answer {
    let is_over = request.start_revision > revision;
    let text = |error| format!("{error:#}");
    stream.create(request).await.map_err(text)?;
    let mut events = Vec::new();
    let mut seen = if is_over { revision } else { 0 };
    loop {
        let response = stream.next().await.map_err(text)?;
        if response.canceled {
            let reason = response.cancel_reason;
            let compacted = response.compact_revision;
            return Err(format!("{events:?}, canceled at {compacted}: {reason}"));
        }
        for event in response.events {
            let kv = event.kv.as_ref();
            seen = seen.max(kv.map_or(0, |kv| kv.mod_revision));
            events.push(format!("{event:?}"));
        }
        if seen >= revision {
            return Ok(format!("{events:?}"));
        }
    }
}

fn same(call: &str, caller: &str, theirs: &Answer, (way, own): (&str, &Answer)) -> Result<()> {
    if theirs == own {
        return Ok(());
    }
    bail!("answered differently\n  call: {call} by `{caller}`\n  Go: {theirs:?}\n  {way}: {own:?}")
}

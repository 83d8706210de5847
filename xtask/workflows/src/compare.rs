//! `cargo xtask compare`: sends the same random requests to etcd and to node-bin, and compares the responses.
//!
//! Both servers start empty, and the seed determines all requests, so a run is reproducible. Responses must be equal
//! except for tokens, and the ids and term in the header. Errors must have the same code and message. Many sequences
//! enable auth and send their requests as several users. Each sequence ends with a watch from a past revision, disables
//! auth, and compares the hashes of the keyspaces.
//!
//! Every second request reaches node-bin through its `grpc-proxy`, and each watch uses both routes.

pub mod certificates;
mod chains;
mod clients;
mod faults;
mod frames;
mod identities;
mod keys;
mod requests;
pub mod settings;
mod users;

use std::{collections::BTreeSet, path::Path, time::Instant};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, HashKvRequest, WatchCreateRequest,
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use testkit::request;
use xtask::cli::{self, ComparePart};

pub use self::faults::fault::{Fault, FaultyCluster, HEALTHY, Role, delay_syncs};
use self::{
    clients::servers::Proxy,
    identities::{Identities, Identity, log_in},
    requests::{Rpc, RpcOutcome, StoreState},
    users::{PASSWORDS, ROOT},
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    watch_stream::WatchStream,
    workspace,
};

/// The number of random requests in a sequence.
const REQUESTS_PER_SEQUENCE: usize = 50;
/// The number of sequences between progress lines.
const PROGRESS_INTERVAL: u64 = 1000;
/// Flags for cheap password hashes and for tokens that do not expire.
const FLAGS: &[&str] = &["--bcrypt-cost=4", "--auth-token-ttl=100000"];
/// The flags for etcd, which also disable fsync so that it does not wait for the disk.
const ETCD_FLAGS: &[&str] = &[FLAGS[0], FLAGS[1], "--unsafe-no-fsync"];
/// One in this many sequences has users.
const WITH_USERS_ONE_IN: u32 = 3;

/// Runs a comparison of clients, faults, frames, certificates or settings, or sends random requests until the first
/// difference.
pub fn compare(options: cli::Compare) -> Result<()> {
    match options.part {
        None => {
            let seed = options.seed.unwrap_or_else(crate::new_seed);
            with_servers(|server, etcd| {
                compare_random_requests(server, etcd, seed, options.sequences)
            })
        }
        Some(ComparePart::Certificates) => with_servers(|server, etcd| {
            chains::compare(options.seed.unwrap_or_else(crate::new_seed))?;
            certificates::compare(server, etcd)
        }),
        Some(ComparePart::Settings(filter)) => {
            with_servers(|server, etcd| settings::compare(server, etcd, &filter.text))
        }
        Some(ComparePart::Frames) => with_servers(frames::compare),
        Some(ComparePart::Faults(faults)) => faults::compare(faults),
        Some(ComparePart::Clients(clients)) => clients::compare(clients, options.seed),
    }
}

fn with_servers(compare: impl FnOnce(&Path, &GoEtcd) -> Result<()>) -> Result<()> {
    match workspace::or_skip(GoEtcd::obtain(REFERENCE_RELEASE))? {
        Some(etcd) => compare(&workspace::build_server()?, &etcd),
        None => Ok(()),
    }
}

fn compare_random_requests(server: &Path, etcd: &GoEtcd, seed: u64, sequences: u64) -> Result<()> {
    println!(
        "== {sequences} sequences of calls to Go {} and to ours, seed {seed}",
        etcd.version
    );
    Cluster::new(&[&etcd.etcd], ETCD_FLAGS)?.run(|etcd_cluster| {
        Cluster::new(&[server], FLAGS)?.run(|node_bin_cluster| {
            let proxy = Proxy::start(&node_bin_cluster.members[0], None)?;
            let servers = BothServers {
                etcd: Client::lazy(&etcd_cluster.members[0].client_url)?,
                node_bin_routes: [
                    (
                        "ours",
                        Client::lazy(&node_bin_cluster.members[0].client_url)?,
                    ),
                    ("ours, through the proxy", Client::lazy(&proxy.address)?),
                ],
                revision: 1,
                delete_to_end_revisions: BTreeSet::new(),
                identities: Identities::default(),
            };
            block_on(servers.run(seed, sequences))
        })
    })
}

/// Clients of both servers, and the state that they share.
struct BothServers {
    etcd: Client,
    /// The named routes to node-bin. They are swapped before each request.
    node_bin_routes: [(&'static str, Client); 2],
    /// The current revision of both servers.
    revision: i64,
    /// The revisions of transactions that deleted up to the last key. Such a transaction may put a deleted key again.
    /// After a compaction at exactly that revision, etcd loses the key and exits when it is read.
    delete_to_end_revisions: BTreeSet<i64>,
    identities: Identities,
}

impl BothServers {
    async fn run(mut self, seed: u64, sequences: u64) -> Result<()> {
        let mut rng = SmallRng::seed_from_u64(seed);
        let started = Instant::now();
        for sequence_number in 1..=sequences {
            let result = self.run_sequence(&mut rng).await;
            result.with_context(|| format!("seed {seed}, sequence {sequence_number}"))?;
            if sequence_number % PROGRESS_INTERVAL == 0 || sequence_number == sequences {
                println!(
                    "{sequence_number} sequences have equal answers, after {:?}",
                    started.elapsed()
                );
            }
        }
        Ok(())
    }

    async fn run_sequence(&mut self, rng: &mut SmallRng) -> Result<()> {
        let has_users = rng.random_ratio(1, WITH_USERS_ONE_IN);
        let mut identity = Identity::default();
        if has_users {
            self.add_users(rng).await?;
        }
        for _ in 0..REQUESTS_PER_SEQUENCE {
            let rpc = match rng.random_range(0..12) {
                0 if has_users => {
                    let name = users::random_user(rng);
                    let password = users::random_password(rng);
                    self.log_in(name, password).await?;
                    continue;
                }
                1..4 if has_users => users::random_request(rng),
                _ => Rpc::generate(
                    rng,
                    StoreState {
                        revision: self.revision,
                        has_users,
                    },
                ),
            };
            if has_users {
                identity = self.identities.choose(rng);
            }
            self.send_to_both(rpc, &identity).await?;
        }
        self.watch(rng, &identity).await?;
        if has_users {
            self.disable_auth().await?;
        }
        self.send_to_both(HashKvRequest { revision: 0 }, &Identity::default())
            .await
    }

    async fn send_to_both(&mut self, rpc: impl Into<Rpc>, identity: &Identity) -> Result<()> {
        let rpc = rpc.into();
        if rpc
            .compact_revision
            .is_some_and(|revision| self.delete_to_end_revisions.contains(&revision))
        {
            return Ok(());
        }
        let (route, node_bin) = self.next_route();
        let ((etcd_result, revision), (node_bin_result, _)) = tokio::join!(
            rpc.send(&self.etcd, identity.etcd_token.as_deref()),
            rpc.send(&node_bin, identity.node_bin_token.as_deref())
        );
        self.revision = self.revision.max(revision);
        if rpc.deletes_to_end {
            self.delete_to_end_revisions.insert(revision);
        }
        ensure_same_response(
            &rpc.description,
            identity.name,
            &etcd_result,
            route,
            &node_bin_result,
        )
    }

    fn next_route(&mut self) -> (&'static str, Client) {
        self.node_bin_routes.reverse();
        self.node_bin_routes[0].clone()
    }

    /// Logs in on both servers, and returns whether the password was correct.
    async fn log_in(&mut self, name: &'static str, password: &'static str) -> Result<bool> {
        let (route, node_bin) = self.next_route();
        let ((etcd_result, etcd_token), (node_bin_result, node_bin_token)) = tokio::join!(
            log_in(&self.etcd, name, password),
            log_in(&node_bin, name, password)
        );
        ensure_same_response(
            &format!("log in with {password}"),
            name,
            &etcd_result,
            route,
            &node_bin_result,
        )?;
        if etcd_result.is_ok() {
            self.identities.add(Identity {
                name,
                etcd_token,
                node_bin_token,
            });
        }
        Ok(etcd_result.is_ok())
    }

    /// Creates users and roles, and usually turns auth on.
    async fn add_users(&mut self, rng: &mut SmallRng) -> Result<()> {
        let anonymous = Identity::default();
        for rpc in users::setup_requests(rng) {
            self.send_to_both(rpc, &anonymous).await?;
        }
        if rng.random_ratio(3, 4) {
            self.send_to_both(AuthEnableRequest {}, &anonymous).await?;
        }
        for name in users::USERS {
            for password in PASSWORDS {
                if self.log_in(name, password).await? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Turns auth off if it is on.
    async fn disable_auth(&mut self) -> Result<()> {
        for password in PASSWORDS {
            self.log_in(ROOT, password).await?;
        }
        let root = self.identities.by_name(ROOT);
        self.send_to_both(AuthDisableRequest {}, &root).await
    }

    /// Watches all keys from a random revision up to the current one.
    async fn watch(&mut self, rng: &mut SmallRng, identity: &Identity) -> Result<()> {
        let request = WatchCreateRequest {
            prev_kv: rng.random(),
            ..request::watch(
                "\0",
                "\0",
                self.revision - rng.random_range(0..REQUESTS_PER_SEQUENCE as i64),
            )
        };
        let watch_on = |client: &Client, token: &Option<String>| {
            let stream = WatchStream::open(&client.with_auth_token(token.as_deref()));
            collect_watch_events(stream, request.clone(), self.revision)
        };
        let [(first_route, first_client), (second_route, second_client)] = &self.node_bin_routes;
        let (etcd_result, first_result, second_result) = tokio::join!(
            watch_on(&self.etcd, &identity.etcd_token),
            watch_on(first_client, &identity.node_bin_token),
            watch_on(second_client, &identity.node_bin_token)
        );
        let description = format!("{request:?}");
        ensure_same_response(
            &description,
            identity.name,
            &etcd_result,
            first_route,
            &first_result,
        )?;
        ensure_same_response(
            &description,
            identity.name,
            &etcd_result,
            second_route,
            &second_result,
        )
    }
}

/// Collects a watch's events up to `revision`, or until the watch is canceled.
async fn collect_watch_events(
    mut stream: WatchStream,
    request: WatchCreateRequest,
    revision: i64,
) -> RpcOutcome {
    let starts_in_future = request.start_revision > revision;
    let format_error = |error| format!("{error:#}");
    stream.create(request).await.map_err(format_error)?;
    let mut events = Vec::new();
    let mut last_revision = if starts_in_future { revision } else { 0 };
    loop {
        let response = stream.next().await.map_err(format_error)?;
        if response.canceled {
            let reason = response.cancel_reason;
            let compact_revision = response.compact_revision;
            return Err(format!(
                "{events:?}, canceled at {compact_revision}: {reason}"
            ));
        }
        for event in response.events {
            let kv = event.kv.as_ref();
            last_revision = last_revision.max(kv.map_or(0, |kv| kv.mod_revision));
            events.push(format!("{event:?}"));
        }
        if last_revision >= revision {
            return Ok(format!("{events:?}"));
        }
    }
}

fn ensure_same_response(
    description: &str,
    user: &str,
    etcd_result: &RpcOutcome,
    route: &str,
    node_bin_result: &RpcOutcome,
) -> Result<()> {
    if etcd_result == node_bin_result {
        return Ok(());
    }
    bail!(
        "answered differently\n  call: {description} by `{user}`\n  Go: {etcd_result:?}\n  {route}: {node_bin_result:?}"
    )
}

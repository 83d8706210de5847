//! Benchmarks a three-member ezraft cluster, for `cargo xtask bench replica`.
//!
//! Usage: `ezraft-peer ezraft DIR CLIENTS MILLISECONDS STATE_BYTES PORT PORT PORT`. The arguments, the workload and the
//! line of JSON that it prints are those of the `commands` benchmark in `raft-node-replica`.

mod store;

use std::{
    error::Error,
    io,
    path::Path,
    process,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use ezraft::{EzApp, EzConfig, EzRaft};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::store::Store;

const COMMAND_BYTES: usize = 256;
const WARM_UP: Duration = Duration::from_millis(500);
/// The number of commands between snapshots, the same as for the other libraries. ezraft's default of 500 is chosen so
/// that a demo triggers a snapshot.
const SNAPSHOT_INTERVAL: u64 = 100_000;
/// Timeout for a member to join, and for the commands that are outstanding at the end of a run.
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The number of commands that were sent again after a leader change. Each may have been applied twice.
static RETRIES: AtomicUsize = AtomicUsize::new(0);

type BoxResult<T> = Result<T, Box<dyn Error>>;

/// A state that sums the lengths of the commands.
///
/// The commands and the padding are ASCII strings, because ezraft uses JSON for messages and snapshots, and would
/// encode bytes as a much slower array of numbers.
#[derive(Deserialize, Serialize)]
struct Sum {
    bytes: u64,
    /// Padding whose only purpose is to make snapshots large.
    ballast: String,
}

#[async_trait]
impl EzApp for Sum {
    type Request = String;
    type Response = u64;
    type ReadRequest = ();
    type ReadResponse = u64;

    async fn apply(&mut self, command: String) -> u64 {
        self.bytes += command.len() as u64;
        self.bytes
    }

    fn read(&self, (): ()) -> u64 {
        self.bytes
    }
}

#[tokio::main]
async fn main() {
    // ezraft cannot stop its servers, so the process exits without shutting down the runtime.
    match bench().await {
        Ok(()) => process::exit(0),
        Err(error) => fail(&*error),
    }
}

fn fail(error: &dyn Error) -> ! {
    eprintln!("ezraft-peer: {error}");
    process::exit(1)
}

async fn bench() -> BoxResult<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [_library, dir, clients, duration, state_bytes, ports @ ..] = &args[..] else {
        return Err("run this program with `cargo xtask bench replica`".into());
    };
    let clients = clients.parse()?;
    let duration = Duration::from_millis(duration.parse()?);
    let members = start_cluster(Path::new(dir), ports, state_bytes.parse()?).await?;

    let warm_up = load(&members, clients, WARM_UP).await?.len();
    let started = Instant::now();
    let cpu = cpu_time()?;
    let mut latencies = load(&members, clients, duration).await?;
    let elapsed = started.elapsed();
    let cpu = cpu_time()? - cpu;
    let commands = latencies.len();
    let lagging = count_lagging(&members, warm_up + commands).await?;
    latencies.sort_unstable();
    let results = json!({
        "commands": commands,
        "ns": elapsed.as_nanos(),
        "cpu_ns": cpu.as_nanos(),
        "p50_ns": latencies[commands / 2].as_nanos(),
        "p99_ns": latencies[commands * 99 / 100].as_nanos(),
        "max_ns": latencies[commands - 1].as_nanos(),
        "retries": RETRIES.load(Ordering::Relaxed),
        "lagging_members": lagging,
    });
    println!("{results}");
    Ok(())
}

/// Starts one member per port, and returns once all of them are voters.
async fn start_cluster(
    dir: &Path,
    ports: &[String],
    state_bytes: usize,
) -> BoxResult<Vec<EzRaft<Sum>>> {
    let mut members: Vec<EzRaft<Sum>> = Vec::new();
    for port in ports {
        let address = format!("127.0.0.1:{port}");
        let store = Store::create(dir.join(port))?;
        let state = Sum {
            bytes: 0,
            ballast: "x".repeat(state_bytes),
        };
        let config = EzConfig {
            snapshot_interval: SNAPSHOT_INTERVAL,
            ..EzConfig::default()
        };
        let member = match members.first() {
            None => EzRaft::create(address, state, store, config).await?,
            Some(seed) => EzRaft::join(address, seed.addr(), state, store, config).await?,
        };
        let server = member.clone().serve();
        tokio::spawn(async move {
            let stopped_error = io::Error::other("a member's server has stopped");
            fail(&server.await.err().unwrap_or(stopped_error))
        });
        let voters = members.len() + 1;
        let wait = member.inner().wait(Some(TIMEOUT));
        wait.metrics(
            |metrics| {
                let configs = metrics.membership_config.membership().get_joint_config();
                let is_applied = metrics.last_applied >= *metrics.membership_config.log_id();
                is_applied && matches!(&configs[..], [only] if only.len() == voters)
            },
            "the new member becomes a voter",
        )
        .await?;
        members.push(member);
    }
    Ok(members)
}

/// Runs closed-loop clients that propose commands on the leader. Returns the latency of each command.
async fn load(
    members: &[EzRaft<Sum>],
    clients: usize,
    duration: Duration,
) -> BoxResult<Vec<Duration>> {
    let deadline = Instant::now() + duration;
    let mut tasks = JoinSet::new();
    for _ in 0..clients {
        let members = members.to_vec();
        tasks.spawn(async move {
            let find_leader = || members.iter().find(|member| member.is_leader());
            let mut leader = find_leader().unwrap_or(&members[0]);
            let mut latencies = Vec::new();
            let mut started = Instant::now();
            while started < deadline {
                // A large snapshot can cause an election, which fails the outstanding commands.
                while leader.write("x".repeat(COMMAND_BYTES)).await.is_err() {
                    RETRIES.fetch_add(1, Ordering::Relaxed);
                    leader = loop {
                        sleep(RETRY_INTERVAL).await;
                        if let Some(leader) = find_leader() {
                            break leader;
                        }
                    };
                }
                let now = Instant::now();
                latencies.push(now - std::mem::replace(&mut started, now));
            }
            latencies
        });
    }
    let latencies = timeout(duration + TIMEOUT, tasks.join_all()).await;
    for member in members {
        member.metrics().await.running_state?;
    }
    let latencies =
        latencies.map_err(|_| format!("commands are still outstanding after {TIMEOUT:?}"))?;
    Ok(latencies.concat())
}

/// Checks that a majority has applied the acknowledged commands, and returns the number of members that have not.
///
/// A member that needs a snapshot never catches up if the state is large, because ezraft's server rejects requests of
/// more than 2 MiB.
async fn count_lagging(members: &[EzRaft<Sum>], acknowledged: usize) -> BoxResult<usize> {
    const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let mut lagging = 0;
    for member in members {
        let applied = loop {
            let applied = member.read(|sum| sum.bytes).await? as usize / COMMAND_BYTES;
            if applied >= acknowledged || Instant::now() > deadline {
                break applied;
            }
            sleep(RETRY_INTERVAL).await;
        };
        if applied > acknowledged + RETRIES.load(Ordering::Relaxed) {
            return Err(format!("{applied} commands were applied, more than were sent").into());
        }
        lagging += usize::from(applied < acknowledged);
    }
    if lagging > members.len() / 2 {
        return Err(format!("{lagging} members have not applied all commands").into());
    }
    Ok(lagging)
}

fn cpu_time() -> BoxResult<Duration> {
    Ok(clock_gettime(ClockId::ProcessCPUTime).try_into()?)
}

//! Benchmarks a three-member cluster with the default settings, for `cargo xtask bench replica`.
//!
//! Usage: `commands view|no-view DIR CLIENTS MILLISECONDS STATE_BYTES PORT PORT PORT`. It prints one line of JSON.

use std::{
    error::Error,
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use raft_node_replica::{Codec, Raw, Replica, Replicated, View};
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

const COMMAND_BYTES: usize = 256;
const WARM_UP: Duration = Duration::from_millis(500);

type BenchResult<T> = Result<T, Box<dyn Error>>;

/// A state that sums the lengths of the commands.
#[derive(Clone)]
struct Sum {
    bytes: u64,
    has_view: bool,
    /// Padding whose only purpose is to make snapshots large.
    padding: Arc<Vec<u8>>,
}

impl Replicated for Sum {
    type Command = Raw;
    type Output = u64;

    fn apply(&mut self, command: Raw) -> u64 {
        self.bytes += command.0.len() as u64;
        self.bytes
    }

    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        (self.bytes, self.has_view).encode(writer)?;
        writer.write_all(&self.padding)
    }

    fn restore(reader: &mut dyn Read) -> io::Result<Self> {
        let (bytes, has_view) = Codec::decode(reader)?;
        let padding = Arc::new(Raw::decode(reader)?.0);
        Ok(Sum {
            bytes,
            has_view,
            padding,
        })
    }

    fn snapshot_view(&self) -> Option<View> {
        let copy = self.has_view.then(|| self.clone())?;
        Some(Box::new(move |writer| copy.snapshot(writer)))
    }
}

#[tokio::main]
async fn main() -> BenchResult<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [kind, dir, clients, duration, state_bytes, ports @ ..] = &args[..] else {
        println!("`cargo xtask bench replica` runs this program");
        return Ok(());
    };
    let clients = clients.parse()?;
    let duration = Duration::from_millis(duration.parse()?);
    let urls = ports.iter().map(|port| format!("http://127.0.0.1:{port}"));
    let members: Vec<(u64, String)> = (1..).zip(urls).collect();
    let state = Sum {
        bytes: 0,
        has_view: kind == "view",
        padding: Arc::new(vec![1; state_bytes.parse()?]),
    };
    let mut replicas = Vec::new();
    for (id, _) in &members {
        let builder = Replica::builder(*id, Path::new(dir).join(id.to_string()));
        replicas.push(
            builder
                .bootstrap(members.clone())
                .start(state.clone())
                .await?,
        );
    }
    replicas[0].read(|_| ()).await?;

    let warm_up_commands = run_load(&replicas, clients, WARM_UP).await?.len();
    let started = Instant::now();
    let cpu = cpu_time()?;
    let mut latencies = run_load(&replicas, clients, duration).await?;
    let elapsed = started.elapsed();
    let cpu = cpu_time()? - cpu;
    let commands = latencies.len();
    for replica in &replicas {
        let applied = replica.read(|sum| sum.bytes).await? as usize / COMMAND_BYTES;
        assert_eq!(applied, warm_up_commands + commands);
    }
    latencies.sort_unstable();
    let [ns, cpu_ns, p50_ns, p99_ns, max_ns] = [
        elapsed,
        cpu,
        latencies[commands / 2],
        latencies[commands * 99 / 100],
        latencies[commands - 1],
    ]
    .map(|time| time.as_nanos());
    println!(
        r#"{{"commands":{commands},"ns":{ns},"cpu_ns":{cpu_ns},"p50_ns":{p50_ns},"p99_ns":{p99_ns},"max_ns":{max_ns}}}"#
    );
    Ok(())
}

/// Runs closed-loop clients that propose commands on the leader. Returns the latency of each command.
async fn run_load(
    replicas: &[Replica<Sum>],
    clients: usize,
    duration: Duration,
) -> BenchResult<Vec<Duration>> {
    let deadline = Instant::now() + duration;
    let mut tasks = JoinSet::new();
    for _ in 0..clients {
        let mut leader = replicas[0].clone();
        let replicas = replicas.to_vec();
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            let mut started = Instant::now();
            while started < deadline {
                if let Some(id) = leader.status().leader.filter(|id| *id != leader.id()) {
                    leader = replicas[id.0 as usize - 1].clone();
                }
                leader.propose(Raw(vec![0; COMMAND_BYTES])).await?;
                let now = Instant::now();
                latencies.push(now - std::mem::replace(&mut started, now));
            }
            Ok::<_, raft_node_replica::Error>(latencies)
        });
    }
    let latencies: Result<Vec<_>, _> = tasks.join_all().await.into_iter().collect();
    Ok(latencies?.concat())
}

fn cpu_time() -> BenchResult<Duration> {
    Ok(clock_gettime(ClockId::ProcessCPUTime).try_into()?)
}

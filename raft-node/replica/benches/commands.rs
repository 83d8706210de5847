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

type Outcome<T> = Result<T, Box<dyn Error>>;

/// A state that sums the lengths of the commands.
#[derive(Clone)]
struct Sum {
    bytes: u64,
    has_view: bool,
    /// Padding whose only purpose is to make snapshots large.
    ballast: Arc<Vec<u8>>,
}

impl Replicated for Sum {
    type Command = Raw;
    type Output = u64;

    fn apply(&mut self, command: Raw) -> u64 {
        self.bytes += command.0.len() as u64;
        self.bytes
    }

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        (self.bytes, self.has_view).encode(to)?;
        to.write_all(&self.ballast)
    }

    fn restore(from: &mut dyn Read) -> io::Result<Self> {
        let (bytes, has_view) = Codec::decode(from)?;
        let ballast = Arc::new(Raw::decode(from)?.0);
        Ok(Sum {
            bytes,
            has_view,
            ballast,
        })
    }

    fn snapshot_view(&self) -> Option<View> {
        let copy = self.has_view.then(|| self.clone())?;
        Some(Box::new(move |to| copy.snapshot(to)))
    }
}

#[tokio::main]
async fn main() -> Outcome<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [kind, dir, clients, length, state_bytes, ports @ ..] = &args[..] else {
        println!("`cargo xtask bench replica` runs this program");
        return Ok(());
    };
    let clients = clients.parse()?;
    let length = Duration::from_millis(length.parse()?);
    let urls = ports.iter().map(|port| format!("http://127.0.0.1:{port}"));
    let members: Vec<(u64, String)> = (1..).zip(urls).collect();
    let state = Sum {
        bytes: 0,
        has_view: kind == "view",
        ballast: Arc::new(vec![1; state_bytes.parse()?]),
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

    let warm_up = load(&replicas, clients, WARM_UP).await?.len();
    let begun = Instant::now();
    let cpu = cpu_time()?;
    let mut times = load(&replicas, clients, length).await?;
    let took = begun.elapsed();
    let cpu = cpu_time()? - cpu;
    let commands = times.len();
    for replica in &replicas {
        let applied = replica.read(|sum| sum.bytes).await? as usize / COMMAND_BYTES;
        assert_eq!(applied, warm_up + commands);
    }
    times.sort_unstable();
    let [ns, cpu_ns, p50_ns, p99_ns, max_ns] = [
        took,
        cpu,
        times[commands / 2],
        times[commands * 99 / 100],
        times[commands - 1],
    ]
    .map(|time| time.as_nanos());
    println!(
        r#"{{"commands":{commands},"ns":{ns},"cpu_ns":{cpu_ns},"p50_ns":{p50_ns},"p99_ns":{p99_ns},"max_ns":{max_ns}}}"#
    );
    Ok(())
}

/// Runs closed-loop clients that propose commands on the leader. Returns the latency of each command.
async fn load(
    replicas: &[Replica<Sum>],
    clients: usize,
    length: Duration,
) -> Outcome<Vec<Duration>> {
    let end = Instant::now() + length;
    let mut tasks = JoinSet::new();
    for _ in 0..clients {
        let mut leader = replicas[0].clone();
        let replicas = replicas.to_vec();
        tasks.spawn(async move {
            let mut times = Vec::new();
            let mut begun = Instant::now();
            while begun < end {
                if let Some(id) = leader.status().leader.filter(|id| *id != leader.id()) {
                    leader = replicas[id.0 as usize - 1].clone();
                }
                leader.propose(Raw(vec![0; COMMAND_BYTES])).await?;
                let now = Instant::now();
                times.push(now - std::mem::replace(&mut begun, now));
            }
            Ok::<_, raft_node_replica::Error>(times)
        });
    }
    let times: Result<Vec<_>, _> = tasks.join_all().await.into_iter().collect();
    Ok(times?.concat())
}

fn cpu_time() -> Outcome<Duration> {
    Ok(clock_gettime(ClockId::ProcessCPUTime).try_into()?)
}

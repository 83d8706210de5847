//! Measures a cluster of three with the default settings, for `cargo xtask bench replica`.
//!
//! Usage: `commands DIR CLIENTS MILLISECONDS PORT PORT PORT`. It prints one line of JSON.

use std::{
    error::Error,
    io::{self, Read, Write},
    path::Path,
    time::{Duration, Instant},
};

use raft_node_replica::{Codec, Raw, Replica, Replicated};
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

const COMMAND_BYTES: usize = 256;
const WARM_UP: Duration = Duration::from_millis(500);

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Adds up the lengths of the commands.
struct Sum(u64);

impl Replicated for Sum {
    type Command = Raw;
    type Output = u64;

    fn apply(&mut self, command: Raw) -> u64 {
        self.0 += command.0.len() as u64;
        self.0
    }

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        self.0.encode(to)
    }

    fn restore(from: &mut dyn Read) -> io::Result<Self> {
        u64::decode(from).map(Sum)
    }
}

#[tokio::main]
async fn main() -> Outcome<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, clients, length, ports @ ..] = &args[..] else {
        println!("`cargo xtask bench replica` runs this program");
        return Ok(());
    };
    let (clients, length) = (clients.parse()?, Duration::from_millis(length.parse()?));
    let urls = ports.iter().map(|port| format!("http://127.0.0.1:{port}"));
    let members: Vec<(u64, String)> = (1..).zip(urls).collect();
    let mut replicas = Vec::new();
    for (id, _) in &members {
        let builder = Replica::builder(*id, Path::new(dir).join(id.to_string()));
        replicas.push(builder.bootstrap(members.clone()).start(Sum(0)).await?);
    }
    replicas[0].read(|_| ()).await?;
    let id = replicas[0].status().leader;
    let leader = replicas
        .iter()
        .find(|replica| Some(replica.id()) == id)
        .ok_or("no leader")?;

    let warm_up = load(leader, clients, WARM_UP).await?.len();
    let (begun, cpu) = (Instant::now(), cpu_time()?);
    let mut times = load(leader, clients, length).await?;
    let (took, cpu, commands) = (begun.elapsed(), cpu_time()? - cpu, times.len());
    for replica in &replicas {
        let applied = replica.read(|sum| sum.0).await? as usize / COMMAND_BYTES;
        assert_eq!(applied, warm_up + commands);
    }
    times.sort_unstable();
    let [ns, cpu_ns, p50_ns, p99_ns] =
        [took, cpu, times[commands / 2], times[commands * 99 / 100]].map(|time| time.as_nanos());
    println!(
        r#"{{"commands":{commands},"ns":{ns},"cpu_ns":{cpu_ns},"p50_ns":{p50_ns},"p99_ns":{p99_ns}}}"#
    );
    Ok(())
}

/// Lets each client propose one command after the other. Returns the time of each command.
async fn load(leader: &Replica<Sum>, clients: usize, length: Duration) -> Outcome<Vec<Duration>> {
    let (end, mut tasks) = (Instant::now() + length, JoinSet::new());
    for _ in 0..clients {
        let leader = leader.clone();
        tasks.spawn(async move {
            let (mut times, mut begun) = (Vec::new(), Instant::now());
            while begun < end {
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

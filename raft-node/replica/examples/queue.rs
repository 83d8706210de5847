//! A job queue that survives `kill -9` of any member. Run it in three terminals, with `ID` set to 1, 2 and 3:
//!
//! ```console
//! $ export URLS="http://127.0.0.1:7001 http://127.0.0.1:7002 http://127.0.0.1:7003"
//! $ ID=1 DIR=target/queue/1 cargo run --package raft-node-replica --example queue
//! ```
//!
//! Type `push JOB`, `take` or `list` in any of them. A member stops when its standard input is closed.

use std::{collections::VecDeque, env, error::Error, io};

use raft_node_replica::{Codec, Replica, Replicated};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
enum Command {
    Push(String),
    Take,
}

#[derive(Default)]
struct Jobs(VecDeque<String>);

impl Replicated for Jobs {
    type Command = Command;
    type Output = Option<String>;

    fn apply(&mut self, command: Command) -> Option<String> {
        match command {
            Command::Push(job) => self.0.push_back(job),
            Command::Take => return self.0.pop_front(),
        }
        None
    }

    fn snapshot(&self, writer: &mut dyn io::Write) -> io::Result<()> {
        self.0.encode(writer)
    }

    fn restore(reader: &mut dyn io::Read) -> io::Result<Self> {
        VecDeque::decode(reader).map(Jobs)
    }
}

async fn handle_line(replica: &Replica<Jobs>, line: &str) -> Result<String, Box<dyn Error>> {
    let command = match line.split_once(' ').unwrap_or((line, "")) {
        ("push", job) => Command::Push(job.into()),
        ("take", "") => Command::Take,
        ("list", "") => return Ok(replica.read(|jobs| format!("{:?}", jobs.0)).await?),
        _ => return Err("type `push JOB`, `take` or `list`".into()),
    };
    let job = replica.propose_once(replica.token(), command).await?;
    Ok(job.unwrap_or_else(|| "done".into()))
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let var = |name| env::var(name).map_err(|_| format!("set {name}"));
    let replica = Replica::builder(var("ID")?.parse::<u64>()?, var("DIR")?)
        .bootstrap((1..).zip(var("URLS")?.split(' ')))
        .start(Jobs::default())
        .await?;
    println!("ready");
    for line in io::stdin().lines() {
        match handle_line(&replica, &line?).await {
            Ok(text) => println!("{text}"),
            Err(error) => println!("error: {error}"),
        }
    }
    Ok(replica.stop().await?)
}

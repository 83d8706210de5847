//! A member whose commands fail to decode when they are applied. `cargo xtask check-crates --abort` builds it with
//! `panic = "abort"`, and expects the cause in its output. It installs no tracing subscriber.

use std::{
    env,
    io::{self, Read, Write},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use raft_node_replica::{Codec, Replica, Replicated};

struct Empty;

impl Codec for Empty {
    fn encode(&self, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }

    fn decode(_: &mut dyn Read) -> io::Result<Self> {
        // The first decode must succeed, because `propose` also decodes the command.
        static WAS_DECODED: AtomicBool = AtomicBool::new(false);
        if WAS_DECODED.swap(true, Relaxed) {
            Err(io::Error::other("the planted cause"))
        } else {
            Ok(Empty)
        }
    }
}

impl Replicated for Empty {
    type Command = Empty;
    type Output = ();

    fn apply(&mut self, _: Empty) {}

    fn snapshot(&self, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }

    fn restore(_: &mut dyn Read) -> io::Result<Self> {
        Ok(Empty)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = env::args().skip(1);
    let (dir, url) = args.next().zip(args.next()).ok_or("give DIR and URL")?;
    let replica = Replica::builder(1, dir)
        .bootstrap([(1, url)])
        .start(Empty)
        .await?;
    Ok(replica.propose(Empty).await?)
}

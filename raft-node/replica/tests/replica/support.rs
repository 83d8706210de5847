//! The application of the tests, and ways to wait that do not depend on timing.

use std::{
    io::{self, Read, Write},
    path::Path,
    time::Duration,
};

use raft_node_replica::{
    Application, Builder, Codec, Error, ErrorKind, Refusal, Replica, Replicated, testing::Cluster,
};
use serde::{Deserialize, Serialize};
pub(crate) use testkit::wait::until_true as until;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The numbers of all commands, in order. The output is the position.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct List(pub Vec<u64>);

/// The command on which a [`List`] panics.
pub(crate) const POISON: u64 = u64::MAX;

impl Replicated for List {
    type Command = u64;
    type Output = usize;

    fn apply(&mut self, number: u64) -> usize {
        self.0.push(number);
        assert_ne!(number, POISON, "poisoned");
        self.0.len() - 1
    }

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        self.encode(to)
    }

    fn restore(from: &mut dyn Read) -> io::Result<Self> {
        Self::decode(from)
    }
}

pub(crate) async fn cluster(voters: u64) -> Cluster<List> {
    Cluster::start(voters, |_| List::default()).await
}

pub(crate) async fn awaited<T>(event: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, event)
        .await
        .expect("no end within a minute")
}

/// Repeats a call after the errors that a slow machine can cause.
pub(crate) async fn surely<T>(call: impl AsyncFn() -> Result<T, Error>) -> T {
    use ErrorKind::*;
    awaited(async {
        loop {
            let error = match call().await {
                Ok(result) => return result,
                Err(error) => error,
            };
            let is_slow = matches!(error.kind(), Unwell(_) | Refused(Refusal::NoMajority(_)));
            assert!(error.is_transient() || is_slow, "{error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await
}

/// Applies a command once.
pub(crate) async fn once<S: Application<Command: Clone>>(
    replica: &Replica<S>,
    command: S::Command,
) -> S::Output {
    let token = replica.token();
    surely(async || replica.propose_once(token, command.clone()).await).await
}

pub(crate) async fn fill(replica: &Replica<List>, numbers: std::ops::Range<u64>) {
    for number in numbers {
        once(replica, number).await;
    }
}

pub(crate) async fn list(replica: &Replica<List>) -> Vec<u64> {
    surely(async || replica.read(|list| list.0.clone()).await).await
}

/// A member on real sockets and a real disk.
pub(crate) fn builder<S: Application>(id: u64, root: &Path) -> Builder<S> {
    Replica::builder(id, root.join(id.to_string()))
        .segment_bytes(64 << 10)
        .election_timeout(Duration::from_millis(300))
        .snapshot_after(20, u64::MAX)
        .catch_up_commands(5)
}

/// The second of the members, which joins the first.
pub(crate) fn joiner<S: Application>(root: &Path, members: &[(u64, String)]) -> Builder<S> {
    builder(2, root).listen(&members[1].1).join(&members[0].1)
}

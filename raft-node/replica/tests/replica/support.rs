//! The application that the tests replicate, and helpers that wait without depending on timing.

use std::{
    io::{self, Read, Write},
    path::Path,
    time::Duration,
};

use raft_node_replica::{
    Application, Builder, Codec, Error, ErrorKind, Rejection, Replica, Replicated, testing::Cluster,
};
use serde::{Deserialize, Serialize};
pub(crate) use testkit::wait::until_true as until;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A state that lists the numbers of all commands, in order. A command's output is its position.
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

    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        self.encode(writer)
    }

    fn restore(reader: &mut dyn Read) -> io::Result<Self> {
        Self::decode(reader)
    }
}

pub(crate) async fn cluster(voters: u64) -> Cluster<List> {
    Cluster::start(voters, |_| List::default()).await
}

pub(crate) async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .expect("no end within a minute")
}

/// Retries a request after errors that a slow machine can cause.
pub(crate) async fn retry_transient<T>(request: impl AsyncFn() -> Result<T, Error>) -> T {
    use ErrorKind::*;
    with_timeout(async {
        loop {
            let error = match request().await {
                Ok(result) => return result,
                Err(error) => error,
            };
            let is_caused_by_slow_machine =
                matches!(error.kind(), Unwell(_) | Refused(Rejection::NoMajority(_)));
            assert!(error.is_transient() || is_caused_by_slow_machine, "{error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await
}

/// Applies a command exactly once, retrying with the same token.
pub(crate) async fn apply_once<S: Application<Command: Clone>>(
    replica: &Replica<S>,
    command: S::Command,
) -> S::Output {
    let token = replica.token();
    retry_transient(async || replica.propose_once(token, command.clone()).await).await
}

pub(crate) async fn apply_range(replica: &Replica<List>, numbers: std::ops::Range<u64>) {
    for number in numbers {
        apply_once(replica, number).await;
    }
}

pub(crate) async fn read_list(replica: &Replica<List>) -> Vec<u64> {
    retry_transient(async || replica.read(|list| list.0.clone()).await).await
}

/// Returns a builder for a member on real sockets and a real disk.
pub(crate) fn builder<S: Application>(id: u64, root: &Path) -> Builder<S> {
    Replica::builder(id, root.join(id.to_string()))
        .segment_bytes(64 << 10)
        .election_timeout(Duration::from_millis(300))
        .snapshot_after(20, u64::MAX)
        .catch_up_commands(5)
}

/// Returns a builder for the second member, which joins the first.
pub(crate) fn joining_member<S: Application>(root: &Path, members: &[(u64, String)]) -> Builder<S> {
    builder(2, root).listen(&members[1].1).join(&members[0].1)
}

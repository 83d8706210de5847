//! The concurrent clients of a load: they run until they are told to stop, or until a list of work is done.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::{
    task::{JoinError, JoinSet},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::client::Client;

/// Tasks with one signal to stop. Dropping them aborts them.
#[derive(Default)]
pub struct Workers<T> {
    stop: CancellationToken,
    tasks: JoinSet<Result<T>>,
}

impl<T: Send + 'static> Workers<T> {
    /// The signal. A worker looks at it between two calls, so that no answer is lost.
    pub fn stop(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Starts a worker on the current runtime.
    pub fn spawn(&mut self, worker: impl Future<Output = Result<T>> + Send + 'static) {
        self.tasks.spawn(worker);
    }

    /// Returns the error of a worker that has ended before the stop.
    pub fn check(&mut self) -> Result<()> {
        let ended = self.tasks.try_join_next();
        ended.map_or(Ok(()), |ended| outcome(ended).map(drop))
    }

    /// Stops the workers. Returns their results, or the first error.
    pub async fn finish(mut self) -> Result<Vec<T>> {
        self.stop.cancel();
        let mut results = Vec::new();
        while let Some(ended) = self.tasks.join_next().await {
            results.push(outcome(ended)?);
        }
        Ok(results)
    }

    /// As [`Self::finish`], with a deadline. The error has the name.
    pub async fn finish_within(self, deadline: Duration, name: &str) -> Result<Vec<T>> {
        let ended = timeout(deadline, self.finish()).await;
        ended.with_context(|| format!("{name} did not end within {deadline:?}"))?
    }
}

fn outcome<T>(ended: Result<Result<T>, JoinError>) -> Result<T> {
    ended.context("a client panicked")?
}

/// Deals the items to the clients, round robin. Each client works on one item at a time.
pub async fn spread<I: Send, F: Future<Output = Result<()>> + Send>(
    clients: Vec<Client>,
    items: impl Iterator<Item = I> + Clone + Send + 'static,
    work: impl Fn(Client, I) -> F + Clone + Send + 'static,
) -> Result<()> {
    let count = clients.len();
    let mut workers = Workers::default();
    for (first, client) in clients.into_iter().enumerate() {
        let own = items.clone().skip(first).step_by(count);
        let work = work.clone();
        workers.spawn(async move {
            for item in own {
                work(client.clone(), item).await?;
            }
            Ok(())
        });
    }
    workers.finish().await.map(drop)
}

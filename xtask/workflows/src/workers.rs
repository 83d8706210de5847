//! The concurrent clients of a load. They run until they are stopped, or until a list of work items is done.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::{
    task::{JoinError, JoinSet},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::client::Client;

/// A set of tasks that share one stop signal. Dropping it aborts them.
#[derive(Default)]
pub struct Workers<T> {
    stop: CancellationToken,
    tasks: JoinSet<Result<T>>,
}

impl<T: Send + 'static> Workers<T> {
    /// The stop signal. A worker checks it between requests, so that no response is lost.
    pub fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Starts a worker on the current runtime.
    pub fn spawn(&mut self, worker: impl Future<Output = Result<T>> + Send + 'static) {
        self.tasks.spawn(worker);
    }

    /// Returns the error of a worker that exited before the stop signal.
    pub fn check(&mut self) -> Result<()> {
        let join_result = self.tasks.try_join_next();
        join_result.map_or(Ok(()), |join_result| {
            flatten_join_result(join_result).map(drop)
        })
    }

    /// Stops the workers. Returns their results, or the first error.
    pub async fn finish(mut self) -> Result<Vec<T>> {
        self.stop.cancel();
        let mut results = Vec::new();
        while let Some(join_result) = self.tasks.join_next().await {
            results.push(flatten_join_result(join_result)?);
        }
        Ok(results)
    }

    /// Like [`Self::finish`], but with a timeout. The error includes `name`.
    pub async fn finish_within(self, max_wait: Duration, name: &str) -> Result<Vec<T>> {
        let result = timeout(max_wait, self.finish()).await;
        result.with_context(|| format!("{name} did not end within {max_wait:?}"))?
    }
}

fn flatten_join_result<T>(join_result: Result<Result<T>, JoinError>) -> Result<T> {
    join_result.context("a client panicked")?
}

/// Distributes the items among the clients, round-robin. Each client works on one item at a time.
pub async fn distribute<I: Send, F: Future<Output = Result<()>> + Send>(
    clients: Vec<Client>,
    items: impl Iterator<Item = I> + Clone + Send + 'static,
    work: impl Fn(Client, I) -> F + Clone + Send + 'static,
) -> Result<()> {
    let count = clients.len();
    let mut workers = Workers::default();
    for (index, client) in clients.into_iter().enumerate() {
        let assigned_items = items.clone().skip(index).step_by(count);
        let work = work.clone();
        workers.spawn(async move {
            for item in assigned_items {
                work(client.clone(), item).await?;
            }
            Ok(())
        });
    }
    workers.finish().await.map(drop)
}

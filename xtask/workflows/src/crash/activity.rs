//! All the clients of a run: writers, watchers, leases and locks. At the end, their results are checked against the
//! members.

use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::future::try_join_all;

use super::{
    leases::Leases,
    lock_history::{self, LockResponses},
    locks::Locks,
    maintenance::Maintenance,
    watchers::Watchers,
};
use crate::{
    client::{block_on, clients},
    cluster::Cluster,
    history::{self, RepeatedKey},
    load::{Load, Report},
    steps::{check_equal_hashes, wait_for_same_revision},
};

/// The running clients.
pub struct Activity {
    load: Load,
    watchers: Watchers,
    leases: Leases,
    locks: Locks,
    maintenance: Maintenance,
    /// Revisions from before the clients started.
    initial_revisions: Vec<i64>,
}

/// The results of a run, ready to be verified.
pub struct ActivityResults {
    /// The writes.
    pub report: Report,
    watchers: Watchers,
    leases: Leases,
    lock_responses: LockResponses,
    initial_revisions: Vec<i64>,
}

impl Activity {
    /// Starts the clients on the current runtime. Each of the `writers` waits for `delay` between its
    /// operations. The endpoints may include tokens.
    pub async fn start(
        cluster: &Cluster,
        endpoints: &[String],
        writers: usize,
        delay: Duration,
        seed: u64,
    ) -> Result<Activity> {
        let initial_revisions = Maintenance::prepare(&endpoints[0]).await?;
        let snapshot_path = cluster.members[0].data_dir.with_file_name("saved.db");
        let latest_revision = initial_revisions.last().copied().unwrap_or_default();
        Ok(Activity {
            load: Load::start(endpoints, writers, delay, seed)?,
            watchers: Watchers::start(endpoints, latest_revision).await?,
            leases: Leases::start(endpoints).await?,
            locks: Locks::start(endpoints)?,
            maintenance: Maintenance::start(endpoints, &snapshot_path)?,
            initial_revisions,
        })
    }

    /// Number of acknowledged writes so far.
    pub fn acked_count(&self) -> usize {
        self.load.acknowledged_count()
    }

    /// Stops the clients that write. Watchers keep running until they have received the last revision, and leases are
    /// renewed until then.
    pub async fn finish(self) -> Result<ActivityResults> {
        let report = self.load.finish().await?;
        let lock_responses = self.locks.finish().await?;
        self.maintenance.finish().await?;
        println!(
            "{} operations acknowledged, {} attempts without an answer, slowest {:.2} s",
            report.acknowledged_at.len(),
            report.attempts.len() - report.acknowledged_at.len(),
            report.max_latency.as_secs_f64(),
        );
        Ok(ActivityResults {
            report,
            watchers: self.watchers,
            leases: self.leases,
            lock_responses,
            initial_revisions: self.initial_revisions,
        })
    }
}

impl ActivityResults {
    /// Verifies all members against the responses that the clients received. `records` were written by other clients.
    /// All members must have the same history, and the same keys and hashes at three revisions. Returns the lock
    /// responses.
    pub fn verify(self, endpoints: &[String], records: &[RepeatedKey]) -> Result<LockResponses> {
        let clients = clients(endpoints)?;
        let first_revision = self.initial_revisions.last().map_or(2, |last| last + 1);
        let last_revision = wait_for_same_revision(&clients)?;
        let histories = clients
            .iter()
            .map(|client| history::read_events(client, first_revision, last_revision));
        let histories = block_on(try_join_all(histories))?;
        let events = &histories[0];
        if let Some(index) = histories.iter().position(|other| other != events) {
            bail!("member {index} has another history than the first");
        }
        let mut other_revisions = lock_history::verify(events, &self.lock_responses)?;
        other_revisions.extend(&self.initial_revisions);
        let summary = history::verify(events, &self.report.attempts, records, &other_revisions)?;
        println!("all members have the same history up to revision {last_revision}: {summary:?}");
        for revision in [last_revision / 3, 2 * last_revision / 3, last_revision] {
            check_equal_hashes(&clients, revision)?;
            let revision = revision.max(first_revision);
            let state_checks = clients.iter().map(|client| {
                history::check_state_matches_history(client, events, first_revision, revision)
            });
            block_on(try_join_all(state_checks))?;
        }
        block_on(self.watchers.finish(last_revision))?;
        self.leases.finish()?;
        Ok(self.lock_responses)
    }
}

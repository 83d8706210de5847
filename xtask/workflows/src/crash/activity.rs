//! All clients of a run: writers, watchers, leases, locks. At the end they are checked against the members.

use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::future::try_join_all;

use super::{
    leases::Leases,
    lock_history::{self, LockAnswers},
    locks::Locks,
    upkeep::Upkeep,
    watchers::Watchers,
};
use crate::{
    client::{block_on, clients},
    cluster::Cluster,
    history::{self, Repeated},
    load::{Load, Report},
    steps::{equal_hashes, settled},
};

/// The running clients.
pub struct Activity {
    load: Load,
    watchers: Watchers,
    leases: Leases,
    locks: Locks,
    upkeep: Upkeep,
    /// Revisions from before the clients started.
    early: Vec<i64>,
}

/// The record of a run, for the checks.
pub struct Ended {
    /// The writes.
    pub report: Report,
    watchers: Watchers,
    leases: Leases,
    locked: LockAnswers,
    early: Vec<i64>,
}

impl Activity {
    /// Starts the clients on the current runtime. The tuple has the number of writers and their pause between two
    /// operations. The endpoints may have tokens.
    pub async fn start(
        cluster: &Cluster,
        endpoints: &[String],
        (writers, pause): (usize, Duration),
        seed: u64,
    ) -> Result<Activity> {
        let early = Upkeep::prepare(&endpoints[0]).await?;
        let saved = cluster.members[0].data_dir.with_file_name("saved.db");
        let newest = early.last().copied().unwrap_or_default();
        Ok(Activity {
            load: Load::start(endpoints, writers, pause, seed)?,
            watchers: Watchers::start(endpoints, newest).await?,
            leases: Leases::start(endpoints).await?,
            locks: Locks::start(endpoints)?,
            upkeep: Upkeep::start(endpoints, &saved)?,
            early,
        })
    }

    /// Number of acknowledged writes so far.
    pub fn acknowledged(&self) -> usize {
        self.load.acknowledged()
    }

    /// Stops the clients that write. Watchers run until they have seen the last revision. Leases are renewed until
    /// then.
    pub async fn finish(self) -> Result<Ended> {
        let report = self.load.finish().await?;
        let locked = self.locks.finish().await?;
        self.upkeep.finish().await?;
        println!(
            "{} operations acknowledged, {} attempts without an answer, slowest {:.2} s",
            report.acknowledged_at.len(),
            report.attempts.len() - report.acknowledged_at.len(),
            report.slowest.as_secs_f64(),
        );
        Ok(Ended {
            report,
            watchers: self.watchers,
            leases: self.leases,
            locked,
            early: self.early,
        })
    }
}

impl Ended {
    /// Compares all members with the answers that clients got. `records` were put by other clients. All members must
    /// have the same history, and the same keys and hashes at three revisions. Returns the answers about locks.
    pub fn compare(self, endpoints: &[String], records: &[Repeated]) -> Result<LockAnswers> {
        let clients = clients(endpoints)?;
        let first = self.early.last().map_or(2, |last| last + 1);
        let last = settled(&clients)?;
        let histories = clients
            .iter()
            .map(|client| history::read(client, first, last));
        let histories = block_on(try_join_all(histories))?;
        let events = &histories[0];
        if let Some(at) = histories.iter().position(|other| other != events) {
            bail!("member {at} has another history than the first");
        }
        let mut others = lock_history::verify(events, &self.locked)?;
        others.extend(&self.early);
        let found = history::verify(events, &self.report.attempts, records, &others)?;
        println!("all members have the same history up to revision {last}: {found:?}");
        for at in [last / 3, 2 * last / 3, last] {
            equal_hashes(&clients, at)?;
            let at = at.max(first);
            let same = clients
                .iter()
                .map(|client| history::same_state(client, events, first, at));
            block_on(try_join_all(same))?;
        }
        block_on(self.watchers.finish(last))?;
        self.leases.finish()?;
        Ok(self.locked)
    }
}

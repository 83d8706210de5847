//! Maintenance during a crash run: members are backed up, defragmented and compacted in turn, also while they are
//! killed.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use kvstore::{
    offline::SnapshotFile,
    pb::etcdserverpb::{CompactionRequest, DefragmentRequest, SnapshotRequest},
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{
    client::{CALL_DEADLINE, Client, clients},
    workers::Workers,
};

/// Number of changes before the load. Only they are compacted, because the checks at the end read all later revisions.
const EARLY_CHANGES: i64 = 1200;
/// Revision of the first change of a store.
const FIRST_CHANGE: i64 = 2;
/// Number of revisions that one compaction removes.
const COMPACTED: i64 = 20;
/// Pause between two members.
const PAUSE: Duration = Duration::from_millis(300);
/// Smallest number of successes for each kind of maintenance.
const TIMES_MIN: usize = 3;
/// Longest time for the maintenance of one member to end.
const FINISH_DEADLINE: Duration = CALL_DEADLINE.saturating_mul(4);

/// Number of successes for each kind of maintenance.
#[derive(Debug, Default)]
struct Done {
    snapshots: usize,
    defragmentations: usize,
    compactions: usize,
}

/// The running maintenance.
pub struct Upkeep(Workers<Done>);

impl Upkeep {
    /// Writes the changes that may be compacted, and returns their revisions.
    pub async fn prepare(endpoint: &str) -> Result<Vec<i64>> {
        let client = Client::lazy(endpoint)?;
        let mut revisions = Vec::new();
        for change in 0..EARLY_CHANGES {
            let key = format!("early/{}", change % 7);
            revisions.push(client.put(key, change.to_be_bytes()).await?);
        }
        Ok(revisions)
    }

    /// Starts on the current runtime. `saved` is the path for snapshots; each one replaces the last.
    pub fn start(endpoints: &[String], saved: &Path) -> Result<Upkeep> {
        let mut workers = Workers::default();
        workers.spawn(work(clients(endpoints)?, saved.into(), workers.stop()));
        Ok(Upkeep(workers))
    }

    /// Stops the maintenance. It is an error if a snapshot was wrong or one kind of maintenance succeeded too rarely.
    pub async fn finish(self) -> Result<()> {
        let ended = self.0.finish_within(FINISH_DEADLINE, "maintenance");
        let done = ended.await?.remove(0);
        println!("maintenance during the load: {done:?}");
        let least = done.snapshots.min(done.defragmentations);
        if least.min(done.compactions) < TIMES_MIN {
            bail!("too little maintenance succeeded: {done:?}");
        }
        Ok(())
    }
}

async fn work(clients: Vec<Client>, saved: PathBuf, stop: CancellationToken) -> Result<Done> {
    let mut done = Done::default();
    let mut compacted = FIRST_CHANGE;
    for client in clients.iter().cycle() {
        if stop.is_cancelled() {
            break;
        }
        // A call fails if its member is killed meanwhile.
        done.snapshots += usize::from(save(client, &saved).await?);
        let defragmented = client.call(DefragmentRequest {}).await;
        done.defragmentations += usize::from(defragmented.is_ok());
        let compaction = CompactionRequest {
            revision: compacted + COMPACTED,
            physical: done.compactions % 2 == 0,
        };
        if compaction.revision < FIRST_CHANGE + EARLY_CHANGES {
            let made = client.call(compaction).await;
            done.compactions += usize::from(made.is_ok());
            // This also counts after an error, because the call may have taken effect.
            compacted = compaction.revision;
        }
        sleep(PAUSE).await;
    }
    Ok(done)
}

/// Whether the member sent a complete snapshot. It is an error if a complete one has a wrong checksum.
async fn save(client: &Client, path: &Path) -> Result<bool> {
    let Ok(mut sent) = client.stream(tokio_stream::once(SnapshotRequest {})).await else {
        return Ok(false);
    };
    let failed = || format!("a snapshot of {}", client.endpoint);
    let mut file = SnapshotFile::create(path).with_context(failed)?;
    loop {
        match sent.message().await {
            Ok(Some(piece)) => file.write(&piece.blob).with_context(failed)?,
            Ok(None) => break,
            Err(_) => return Ok(false),
        }
    }
    file.finish().with_context(failed)?;
    Ok(true)
}

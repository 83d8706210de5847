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
    client::{Client, RPC_TIMEOUT, clients},
    workers::Workers,
};

/// Number of writes before the load starts. Only these are compacted, because the final checks read all later
/// revisions.
const INITIAL_WRITES: i64 = 1200;
/// Revision of the first write to a store.
const FIRST_WRITE_REVISION: i64 = 2;
/// Number of revisions that one compaction removes.
const REVISIONS_PER_COMPACTION: i64 = 20;
/// Delay before moving on to the next member.
const MEMBER_DELAY: Duration = Duration::from_millis(300);
/// Minimum number of successes for each kind of maintenance.
const MIN_SUCCESSES: usize = 3;
/// How long to wait for the maintenance of one member to finish.
const FINISH_TIMEOUT: Duration = RPC_TIMEOUT.saturating_mul(4);

/// Number of successes for each kind of maintenance.
#[derive(Debug, Default)]
struct Done {
    snapshots: usize,
    defragmentations: usize,
    compactions: usize,
}

/// The running maintenance.
pub struct Maintenance(Workers<Done>);

impl Maintenance {
    /// Makes the writes that may be compacted, and returns their revisions.
    pub async fn prepare(endpoint: &str) -> Result<Vec<i64>> {
        let client = Client::lazy(endpoint)?;
        let mut revisions = Vec::new();
        for index in 0..INITIAL_WRITES {
            let key = format!("early/{}", index % 7);
            revisions.push(client.put(key, index.to_be_bytes()).await?);
        }
        Ok(revisions)
    }

    /// Starts on the current runtime. Snapshots are saved to `snapshot_path`, each replacing the previous one.
    pub fn start(endpoints: &[String], snapshot_path: &Path) -> Result<Maintenance> {
        let mut workers = Workers::default();
        workers.spawn(run_maintenance(
            clients(endpoints)?,
            snapshot_path.into(),
            workers.stop_token(),
        ));
        Ok(Maintenance(workers))
    }

    /// Stops the maintenance. Fails if a snapshot was corrupt or one kind of maintenance succeeded too rarely.
    pub async fn finish(self) -> Result<()> {
        let results = self.0.finish_within(FINISH_TIMEOUT, "maintenance");
        let successes = results.await?.remove(0);
        println!("maintenance during the load: {successes:?}");
        let min_count = successes.snapshots.min(successes.defragmentations);
        if min_count.min(successes.compactions) < MIN_SUCCESSES {
            bail!("too little maintenance succeeded: {successes:?}");
        }
        Ok(())
    }
}

async fn run_maintenance(
    clients: Vec<Client>,
    snapshot_path: PathBuf,
    stop: CancellationToken,
) -> Result<Done> {
    let mut successes = Done::default();
    let mut compact_revision = FIRST_WRITE_REVISION;
    for client in clients.iter().cycle() {
        if stop.is_cancelled() {
            break;
        }
        // A request fails if its member is killed while it is in flight.
        successes.snapshots += usize::from(save_snapshot(client, &snapshot_path).await?);
        let defrag_result = client.call(DefragmentRequest {}).await;
        successes.defragmentations += usize::from(defrag_result.is_ok());
        let compaction = CompactionRequest {
            revision: compact_revision + REVISIONS_PER_COMPACTION,
            physical: successes.compactions % 2 == 0,
        };
        if compaction.revision < FIRST_WRITE_REVISION + INITIAL_WRITES {
            let compact_result = client.call(compaction).await;
            successes.compactions += usize::from(compact_result.is_ok());
            // Advance after an error too, because the request may have taken effect.
            compact_revision = compaction.revision;
        }
        sleep(MEMBER_DELAY).await;
    }
    Ok(successes)
}

/// Saves a snapshot, and returns whether it was complete. Fails if a complete snapshot has the wrong checksum.
async fn save_snapshot(client: &Client, path: &Path) -> Result<bool> {
    let Ok(mut stream) = client.stream(tokio_stream::once(SnapshotRequest {})).await else {
        return Ok(false);
    };
    let error_context = || format!("a snapshot of {}", client.endpoint);
    let mut file = SnapshotFile::create(path).with_context(error_context)?;
    loop {
        match stream.message().await {
            Ok(Some(chunk)) => file.write(&chunk.blob).with_context(error_context)?,
            Ok(None) => break,
            Err(_) => return Ok(false),
        }
    }
    file.finish().with_context(error_context)?;
    Ok(true)
}

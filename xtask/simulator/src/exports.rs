//! Reads the continuous backup of each machine after a run, and after a power loss of its disk.
//!
//! Every history must verify. A random state of each is restored, and so is the last one of all. That must have every
//! write.

use std::{path::PathBuf, sync::Arc, time::Duration};

use node_backup::{Archive, BackupError, History, Target};
use raft_node::disk::fault::FaultDisk;
use tokio::time::{sleep, timeout};
use transport_http::net::TcpConnector;

use crate::{
    channel::channel,
    client::Client,
    cluster::Cluster,
    disk::{BUCKET_MOUNT, Drive, empty_disks},
    history::{Backup, RECOVERY_MAX},
    plan::Volume,
    restore::read_restored,
    scheduler::Clock,
    system::{self, Process},
    work::read_all,
};

/// Longest time until a member has a base: the pause between two, on a slow clock.
const BASE_MAX: Duration = Duration::from_secs(40);
const RULE: &str = "backup: it cannot be exported";

/// A snapshot file, and the revision that it must reach.
type Export = (PathBuf, i64);

/// Records the restored states. The check of backups compares them with the model.
pub async fn examine(cluster: &Arc<Cluster>) {
    let client = &mut Client::new(cluster.clone(), 0);
    (client.member, client.is_unlucky) = (cluster.leader(), false);
    // Fails if auth is off. Another check reports a cluster that does not answer.
    let _ = client.log_in().await;
    let _ = client.call(read_all()).await;
    sleep(BASE_MAX).await;
    for member in cluster.numbers() {
        let disks = empty_disks();
        let drive = Drive::new(disks.clone()).with_bucket(cluster.crash_bucket(member));
        let ((result, mut ended), written) = (channel(), client.revision);
        let tool = Process::start(Clock::default(), Arc::new(drive), move || {
            result.send(export_all(written).map_err(|error| error.to_string()));
        });
        let exports = timeout(RECOVERY_MAX, ended.receive()).await;
        tool.kill();
        match exports
            .ok()
            .flatten()
            .unwrap_or(Err("the export does not end".into()))
        {
            Ok(exports) => restore(cluster, member, &disks[Volume::Data as usize], exports).await,
            Err(why) => cluster.journal.trouble(RULE, format!("n{member}: {why}")),
        }
    }
}

fn export_all(written: i64) -> Result<Vec<Export>, BackupError> {
    let url = format!("file://{BUCKET_MOUNT}");
    let mut archive = Archive::open(&url, &|_| None, Arc::new(TcpConnector::default()))?;
    archive.scratch = "/".into();
    let export = |history: &History, target, name: &str| {
        let path = PathBuf::from(format!("/{name}.db"));
        let state = archive.export(history, target, &path)?;
        Ok::<_, BackupError>((path, state.revision))
    };
    let mut histories = archive.histories()?;
    histories.retain(|history| !history.bases.is_empty());
    let newest = histories.iter().max_by_key(|history| history.end().index);
    let newest = newest.ok_or_else(|| BackupError::NoBase("of any name".into()))?;
    let mut exports = vec![(export(newest, Target::End, "end")?.0, written)];
    for history in &histories {
        archive.verify(history)?;
        // A kill may have left a base without the segments before it.
        let first = history.bases[0].0.index;
        let last = history.segments.last().map_or(0, |(name, _)| name.last);
        let index = rand::random_range(first..=last.max(first));
        exports.push(export(
            history,
            Target::Before(index + 1),
            &history.id.to_string(),
        )?);
    }
    Ok(exports)
}

async fn restore(cluster: &Cluster, member: usize, disk: &FaultDisk, exports: Vec<Export>) {
    for (path, known) in exports {
        let at = system::now();
        let restored = read_restored(&disk.content(&path).unwrap_or_default(), read_all()).await;
        let mut pages = cluster.journal.open();
        pages.count("exports");
        pages.history.backups.push(Backup {
            member,
            at,
            known,
            restored,
        });
    }
}

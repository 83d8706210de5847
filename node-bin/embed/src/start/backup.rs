//! Connects the backup sender for `--backup-url` to the member.

use std::{env, future, sync::Arc, time::SystemTime};

use kvstore::{SharedRecorder, salvage::EntryOutcome};
use node_backup::{BackupError, Destination, Info, Queue, Sender, SenderOptions};
use node_config::Config;
use node_member_core::state_machine::EntryObserver;
use raft_node::ReadError;
use transport_core::raftpb::Entry;
use transport_http::net::TcpConnector;

use super::{
    Running,
    storage::{Recovered, Storage},
    store::apply_rules,
};

/// Validates the backup flags and environment variables. Returns `None` if `--backup-url` is not set.
///
/// A missing directory or file is not an error here; the backup sender reports it later. After a power outage, the
/// cluster can therefore start without waiting for a file server or a credentials agent.
pub(super) fn destination(config: &Config) -> Result<Option<Destination>, BackupError> {
    let Some(backup) = &config.backup else {
        return Ok(None);
    };
    let env_var = |name: &str| env::var(name).ok();
    let network = Arc::new(TcpConnector::default());
    Destination::open(&backup.url, &backup.recipients, &env_var, network).map(Some)
}

/// Creates the backup sender. Must be called before the store applies any entry.
pub(super) fn sender(
    storage: &Storage,
    destination: Destination,
    recorder: &SharedRecorder,
) -> Sender {
    let Recovered { config, ids, .. } = &storage.recovered;
    let options = SenderOptions {
        info: Info::new(
            ids.cluster_id,
            ids.node_id,
            &config.name,
            apply_rules(config),
        ),
        scratch_dir: config.snap_dir(),
        speedup: config.upkeep_speed,
        clock: SystemTime::now,
        recorder: recorder.clone(),
    };
    Sender::new(destination, &storage.store, options)
}

struct BackupObserver(Arc<Queue>);

impl EntryObserver for BackupObserver {
    fn on_applied(&self, entry: &Entry, outcome: &EntryOutcome) {
        self.0.push(entry, outcome);
    }

    fn on_snapshot_installed(&self, index: u64) {
        self.0.skip_to(index);
    }
}

pub(super) fn observer(sender: &Sender) -> Box<dyn EntryObserver> {
    Box::new(BackupObserver(sender.queue()))
}

/// Spawns the backup sender. The sender is stopped after the Raft node, so that its final backup segment includes the
/// last entry.
pub(super) fn spawn(sender: Sender, running: &Running) {
    let node = running.member.node.clone();
    let sender = sender.with_term({
        let node = node.clone();
        move || node.status().term
    });
    let read_index = move || {
        let node = node.clone();
        async move {
            match node.read_index().await {
                // Not a failure, because the sender is about to stop too.
                Err(ReadError::Stopped) => future::pending().await,
                outcome => outcome,
            }
        }
    };
    let stop = running.stop_peers.clone();
    let gate = running.gate.clone();
    running.tasks.spawn(async move {
        // Do not start a backup history while the listed members reject this volume. A missing quorum does not count as
        // a rejection.
        tokio::select! {
            biased;
            () = gate.wait_until_unblocked() => sender.run(read_index, stop.clone()).await,
            () = stop.cancelled() => {}
        }
    });
}

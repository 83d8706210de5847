//! Node assembly: wires the loops together without running them.

use std::{sync::Arc, time::Duration};

use crate::{
    DurableLog, NodeConfig, StartError, StateMachine, Transport,
    apply::ApplyLoop,
    driver::{ALL_APPLIED, Driver},
    mailbox::Mailbox,
    observation::{Step, observe},
    raft_loop::{Outputs, RaftLoop},
    recovery::{InitialState, check, recover},
    shared::{Shared, ShutdownGuard},
    snapshot_files::SnapshotFileLoop,
    transport::{IsRemoved, SendMessages},
    wal::Metadata,
    wal_loop::WalLoop,
};

/// The loops of a node, one per thread.
pub(crate) struct Loops<S: StateMachine, T> {
    pub raft: RaftLoop<S::Response>,
    pub wal: WalLoop<S::Response>,
    pub apply: ApplyLoop<S, T>,
    pub files: SnapshotFileLoop<S::Response>,
    /// The node counts as stopped once the last reference is dropped.
    pub shutdown: Arc<ShutdownGuard<S::Response>>,
}

/// Recovers the log and the state machine, and wires up the loops. The raft loop's clock starts at `now`.
pub(crate) fn assemble<S: StateMachine, T: Transport<S::Image>>(
    config: NodeConfig,
    mut storage: DurableLog,
    mut machine: S,
    transport: Arc<T>,
    now: Duration,
) -> Result<Loops<S, T>, StartError> {
    let expected = Metadata {
        node_id: config.id,
        cluster_id: config.cluster_id,
    };
    if storage.metadata != expected {
        return Err(StartError::WrongMember {
            found: storage.metadata,
            expected,
        });
    }
    check(&storage.contents, machine.applied())?;
    storage.repair()?;
    let InitialState { log, applied } = recover(storage.contents, &mut machine)?;
    let log_end = (log.term_at(log.last()).unwrap_or_default(), log.last());

    let sender = transport.clone();
    let removal_transport = transport.clone();
    let send: SendMessages = Arc::new(move |messages| {
        observe(expected.node_id, || Step::Sending(&messages));
        sender.send(messages);
    });
    let is_removed: IsRemoved = Arc::new(move |id| removal_transport.is_removed(id));
    let shared = Arc::new(Shared::new(&config, is_removed.clone()));
    shared.advance_applied(machine.applied().0);
    let shutdown = Arc::new(ShutdownGuard::new(shared.clone()));

    let tick = config.tick;
    let durable = if machine.is_saved_by_snapshots() {
        Arc::new(ALL_APPLIED.into())
    } else {
        machine.durable()
    };
    let metrics = shared.metrics.clone();
    let mut driver = Driver::new(config, log, applied, durable, is_removed, metrics)
        .map_err(|error| StartError::Config(error.to_string()))?;
    driver.snapshot_sender.survives_elections = transport.continues_snapshots();
    driver.outbox.sends_commit_term = transport.carries_commit_term();
    let peers = transport.clone();
    driver.election.may_campaign_alone = Box::new(move || peers.may_campaign_alone());
    driver.snapshots.persists_on_snapshot = machine.persists_on_snapshot();
    let apply = ApplyLoop::new(shared.clone(), machine, transport.clone(), log_end);
    let catch_up = &mut driver.snapshot_sender.catch_up;
    catch_up.image_bytes = apply.image_bytes.clone();
    catch_up.chooses_by_size = storage.catches_up_by_size;
    let outputs = Outputs {
        send: send.clone(),
        leadership: Box::new(move |leadership| transport.leadership(leadership)),
        wal: Arc::new(Mailbox::new()),
        apply: apply.mailbox.clone(),
        files: Arc::new(Mailbox::new()),
    };
    let snapshotter = storage.store.snapshotter.clone();
    let (disk, wal_dir) = storage.store.wal.location();
    observe(expected.node_id, || Step::Started {
        cluster: expected.cluster_id,
        wal_dir: &wal_dir,
    });
    driver.observe();
    Ok(Loops {
        wal: WalLoop {
            shared: shared.clone(),
            mailbox: outputs.wal.clone(),
            store: storage.store,
            send,
            tasks: Vec::new(),
            full_disk_attempts: 0,
        },
        apply,
        files: SnapshotFileLoop {
            shared,
            mailbox: outputs.files.clone(),
            snapshotter,
            snapshots_max: storage.snapshots_max,
            disk,
            wal_dir,
            failures: 0,
        },
        raft: RaftLoop::new(shutdown.clone(), driver, outputs, tick, now),
        shutdown,
    })
}

//! Loads the state machine from a backend, when a store is opened or a snapshot installed.

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicU64},
};

use super::threads::Threads;
use crate::{
    apply::StateMachine,
    backend::{Backend, BackendError},
    bolt::{BoltError, UncheckedDatabase},
    config::StoreConfig,
    error::{OpenError, RestoreError},
    flush::{Background, Backlog},
    lease::Leases,
    metrics::StoreMetrics,
    mvcc::{
        keyspace::Restored,
        restore::{restore, restore_file},
    },
    position::Position,
};

/// A backend whose keys have been indexed and attached to their leases.
pub(super) struct IndexedBackend {
    pub backend: Arc<dyn Backend>,
    keys: Restored,
    leases: Leases,
}

impl IndexedBackend {
    /// Reads the keys of a backend that is already open.
    pub(super) fn new(config: &StoreConfig, backend: Arc<dyn Backend>) -> Result<Self, OpenError> {
        let read = || -> Result<Self, RestoreError> {
            let view = backend.view()?;
            let mut leases = Leases::load(&*view, config.min_lease_ttl_s)?;
            let keys = restore(&*view, &mut leases)?;
            Ok(IndexedBackend {
                backend,
                keys,
                leases,
            })
        };
        read().map_err(|error| open_error(&config.path, error))
    }

    /// Validates a file and reads its keys in one pass.
    pub(super) fn from_file(
        config: &StoreConfig,
        file: Result<UncheckedDatabase, BoltError>,
    ) -> Result<Self, OpenError> {
        let read = || -> Result<Self, RestoreError> {
            let file = file.map_err(BackendError::from)?;
            let leases = file.peek(|view| Leases::load(view, config.min_lease_ttl_s));
            let mut leases = leases.map_err(BackendError::from)??;
            let (keys, backend) = restore_file(file, &mut leases)?;
            Ok(IndexedBackend {
                backend: Arc::new(backend),
                keys,
                leases,
            })
        };
        read().map_err(|error| open_error(&config.path, error))
    }
}

/// Loads the state machine and its position from the backend, and starts the background threads.
pub(super) fn load(
    config: &Arc<StoreConfig>,
    indexed: IndexedBackend,
    metrics: &Arc<StoreMetrics>,
    durable_index: &Arc<AtomicU64>,
) -> Result<(StateMachine, Threads, Position), OpenError> {
    let IndexedBackend {
        backend,
        keys,
        leases,
    } = indexed;
    let restore = || -> Result<(StateMachine, Position), RestoreError> {
        let view = backend.view()?;
        let position = Position::read(&*view)?;
        let machine = StateMachine::load(view, keys, leases, config, metrics.clone())?;
        Ok((machine, position))
    };
    let (mut machine, mut position) = restore().map_err(|error| open_error(&config.path, error))?;
    if position.conf_state.is_none() && machine.state.membership.members().len() > 0 {
        position.conf_state = Some(machine.state.membership.conf_state().into());
        position.write(&mut machine.batch);
    }
    backend.set_quota(machine.quota.limit());
    machine.state.keyspace.sizes.refresh(&*backend);
    metrics.set_db_sizes(&machine.state.keyspace.sizes);
    let threads = Threads::start(Background {
        config: config.clone(),
        backend,
        keyspace: machine.state.keyspace.clone(),
        backlog: Arc::new(Backlog::new(config)),
        durable_index: durable_index.clone(),
        metrics: metrics.clone(),
    })?;
    Ok((machine, threads, position))
}

pub(super) fn open_error(path: &Path, error: RestoreError) -> OpenError {
    match error {
        RestoreError::Backend(source) => OpenError::Backend {
            path: path.into(),
            source,
        },
        RestoreError::Corrupt { bucket, reason } => OpenError::Damaged {
            bucket: bucket.name(),
            reason,
        },
    }
}

//! Loads the state machine from a backend, when a store is opened or a snapshot installed.

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicU64},
};

use super::threads::Threads;
use crate::{
    apply::Machine,
    backend::Backend,
    config::StoreConfig,
    error::{OpenError, RestoreError},
    flush::{Background, Backlog},
    metrics::StoreMetrics,
    position::Position,
};

/// Loads the state machine and its position from the backend, and starts the background threads.
pub(super) fn load(
    config: &Arc<StoreConfig>,
    backend: Arc<dyn Backend>,
    metrics: &Arc<StoreMetrics>,
    durable: &Arc<AtomicU64>,
) -> Result<(Machine, Threads, Position), OpenError> {
    let restore = || -> Result<(Machine, Position), RestoreError> {
        let view = backend.view()?;
        let position = Position::read(&*view)?;
        Ok((Machine::load(view, config, metrics.clone())?, position))
    };
    let (mut machine, mut position) = restore().map_err(|error| open_error(&config.path, error))?;
    if position.conf_state.is_none() && machine.state.membership.members().len() > 0 {
        position.conf_state = Some(machine.state.membership.conf_state().into());
        position.write(&mut machine.batch);
    }
    machine.state.keyspace.sizes.measure(&*backend);
    metrics.sized(&machine.state.keyspace.sizes);
    let threads = Threads::start(Background {
        config: config.clone(),
        backend,
        keyspace: machine.state.keyspace.clone(),
        backlog: Arc::new(Backlog::new(config)),
        durable: durable.clone(),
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
        RestoreError::Damaged { bucket, reason } => OpenError::Damaged {
            bucket: bucket.name(),
            reason,
        },
    }
}

//! The watch channels that publish a member's leadership and health to the application.
//!
//! Invariant: when the member shuts down, each channel receives a final value and closes. Later changes in the node are
//! not published.

use parking_lot::Mutex;
use raft_node::{Fault, Health, Leadership};
use tokio::sync::watch;

pub(crate) struct Watches {
    pub leadership: watch::Receiver<Leadership>,
    pub health: watch::Receiver<Health>,
    /// `None` after shutdown.
    senders: Mutex<Option<(watch::Sender<Leadership>, watch::Sender<Health>)>>,
}

impl Watches {
    pub(crate) fn new() -> Watches {
        let (leadership_tx, leadership) = watch::channel(Leadership::default());
        let (health_tx, health) = watch::channel(Health::Well);
        Watches {
            leadership,
            health,
            senders: Mutex::new(Some((leadership_tx, health_tx))),
        }
    }

    pub(crate) fn publish(&self, leadership: Leadership, health: Health) {
        if let Some(senders) = &*self.senders.lock() {
            senders
                .0
                .send_if_modified(|current| std::mem::replace(current, leadership) != leadership);
            senders
                .1
                .send_if_modified(|current| std::mem::replace(current, health) != health);
        }
    }

    pub(crate) fn close(&self) {
        if let Some((leadership, health)) = self.senders.lock().take() {
            leadership.send_modify(|last| (last.leader, last.is_self) = (None, false));
            health.send_replace(Health::Behind(Fault::Ended));
        }
    }
}

/// Clones a receiver with its current value marked as seen.
pub(crate) fn clone_unchanged<T>(watch: &watch::Receiver<T>) -> watch::Receiver<T> {
    let mut watch = watch.clone();
    watch.mark_unchanged();
    watch
}

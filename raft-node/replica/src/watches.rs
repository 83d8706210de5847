//! The watch channels that publish a member's leadership and health to the application.
//!
//! Invariant: when the member shuts down, each channel receives a final value and closes. Later changes in the node are
//! not published.

use parking_lot::Mutex;
use raft_node::{Health, Leadership, Trouble};
use tokio::sync::watch;

pub(crate) struct Watches {
    pub leadership: watch::Receiver<Leadership>,
    pub health: watch::Receiver<Health>,
    /// `None` after shutdown.
    senders: Mutex<Option<(watch::Sender<Leadership>, watch::Sender<Health>)>>,
}

impl Watches {
    pub(crate) fn new() -> Watches {
        let (leads, leadership) = watch::channel(Leadership::default());
        let (ails, health) = watch::channel(Health::Well);
        Watches {
            leadership,
            health,
            senders: Mutex::new(Some((leads, ails))),
        }
    }

    pub(crate) fn show(&self, leadership: Leadership, health: Health) {
        if let Some(senders) = &*self.senders.lock() {
            senders
                .0
                .send_if_modified(|now| std::mem::replace(now, leadership) != leadership);
            senders
                .1
                .send_if_modified(|now| std::mem::replace(now, health) != health);
        }
    }

    pub(crate) fn close(&self) {
        if let Some((leadership, health)) = self.senders.lock().take() {
            leadership.send_modify(|last| (last.leader, last.is_self) = (None, false));
            health.send_replace(Health::Behind(Trouble::Ended));
        }
    }
}

/// Clones a receiver with its current value marked as seen.
pub(crate) fn from_now<T>(watch: &watch::Receiver<T>) -> watch::Receiver<T> {
    let mut watch = watch.clone();
    watch.mark_unchanged();
    watch
}

//! The leadership and the health of a member, as its application sees them.
//!
//! Invariant: each watch gets a last value and closes when the member ends. Later changes of the node do not reach it.

use parking_lot::Mutex;
use raft_node::{Health, Leadership, Trouble};
use tokio::sync::watch;

pub(crate) struct Watches {
    pub leadership: watch::Receiver<Leadership>,
    pub health: watch::Receiver<Health>,
    /// `None` after the end.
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

/// A receiver for which only later values are changes.
pub(crate) fn from_now<T>(watch: &watch::Receiver<T>) -> watch::Receiver<T> {
    let mut watch = watch.clone();
    watch.mark_unchanged();
    watch
}

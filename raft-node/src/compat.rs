//! Shims that keep the API of earlier releases working. The node does not call them.

use std::io;

use tokio::runtime::Handle;

use crate::{
    Corruption, DurableLog, DurableLogError, FatalError, Fault, Health, MemberId, Node, Snapshot,
    SnapshotError, StartError,
};

#[doc(hidden)]
pub use crate::{Corruption as Damage, Fault as Trouble};

/// Does nothing, because the node performs all writes on its own thread.
#[deprecated(note = "it has no effect; remove the call, and the extra thread of the runtime")]
pub fn lend_thread(_runtime: &Handle) {}

impl DurableLogError {
    #[doc(hidden)]
    pub fn damage(&self) -> Option<Corruption> {
        self.corruption()
    }
}

impl FatalError {
    #[doc(hidden)]
    pub fn damage(&self) -> Option<Corruption> {
        self.corruption()
    }
}

impl StartError {
    #[doc(hidden)]
    pub fn damage(&self) -> Option<Corruption> {
        self.corruption()
    }

    #[doc(hidden)]
    pub fn of_snapshot(source: SnapshotError, corruption: Option<Corruption>) -> StartError {
        Self::from_snapshot_error(source, corruption)
    }
}

impl Corruption {
    #[doc(hidden)]
    pub fn of_read(error: &io::Error) -> Option<Corruption> {
        Self::from_read_error(error)
    }
}

impl DurableLog {
    #[doc(hidden)]
    pub fn begin_with(&mut self, snapshot: Snapshot) -> Result<(), DurableLogError> {
        self.reset_to_snapshot(snapshot)
    }

    #[doc(hidden)]
    pub fn has_founded_alone(&self) -> bool {
        self.has_bootstrapped_alone()
    }
}

impl Health {
    #[doc(hidden)]
    pub fn trouble(self) -> Option<Fault> {
        self.fault()
    }
}

impl<R: Send + 'static> Node<R> {
    #[doc(hidden)]
    pub fn damage(&self) -> Option<Corruption> {
        self.corruption()
    }

    #[doc(hidden)]
    pub fn give_back_space(&self) {
        self.reclaim_space()
    }

    #[doc(hidden)]
    pub fn report_refused(&self, id: MemberId) {
        self.report_connection_refused(id)
    }

    #[doc(hidden)]
    pub fn report_trouble(&self, fault: Option<Fault>) {
        self.report_fault(fault)
    }
}

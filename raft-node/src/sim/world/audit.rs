//! Connects the nodes of a world to an [`Audit`], and panics when it finds a broken invariant.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::{Rc, Weak},
};

use crate::{
    audit::{Audit, Observation, Violation, set_observer},
    sim::store::LogDisk,
};

thread_local! {
    /// The auditor of the world that runs on this thread.
    static CURRENT: RefCell<Weak<RefCell<State>>> = const { RefCell::new(Weak::new()) };
}

#[derive(Default)]
pub(super) struct Auditor(Rc<RefCell<State>>);

#[derive(Default)]
struct State {
    audit: Audit,
    disks: BTreeMap<u64, LogDisk>,
}

impl Auditor {
    /// Call this before a member starts. From then on, this auditor checks all nodes that run on this thread.
    pub(super) fn watch(&self, id: u64, disk: &LogDisk) {
        set_observer(observe);
        CURRENT.set(Rc::downgrade(&self.0));
        self.0.borrow_mut().disks.insert(id, disk.clone());
    }

    /// Returns an auditor that knows the same history.
    pub(super) fn fork(&self) -> Auditor {
        let state = State {
            audit: self.0.borrow().audit.clone(),
            disks: BTreeMap::new(),
        };
        Auditor(Rc::new(RefCell::new(state)))
    }
}

fn observe(observation: &Observation<'_>) {
    let Some(state) = CURRENT.with_borrow(Weak::upgrade) else {
        return;
    };
    let State { audit, disks } = &mut *state.borrow_mut();
    let result = audit.check(0, observation, |id, _| disks[&id.0].0.lock().clone());
    if let Err(Violation { rule, evidence, .. }) = result {
        panic!("{rule}\n{evidence}");
    }
}

//! Checks that any sequence of calls, restarts and crashes produces the same log as the model.

use std::sync::Arc;

use proptest::prelude::*;
use raft_node_wal::{
    self as wal, Wal,
    disk::{Disk, fault::FaultDisk},
};

use crate::support::{LogState, Model, Origin, create, dir, entries, options, snapshot, state};

#[derive(Clone, Debug)]
enum Action {
    Append {
        rewind: u64,
        count: u64,
        len: usize,
        commit: bool,
    },
    Sync,
    Snapshot {
        rewind: u64,
    },
    Reopen {
        crash: bool,
    },
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        6 => (0..4u64, 0..6u64, 0..700usize, any::<bool>())
            .prop_map(|(rewind, count, len, commit)| Action::Append { rewind, count, len, commit }),
        2 => Just(Action::Sync),
        1 => (0..6u64).prop_map(|rewind| Action::Snapshot { rewind }),
        2 => any::<bool>().prop_map(|crash| Action::Reopen { crash }),
    ];
    proptest::collection::vec(action, 1..50)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_sequence_of_operations_matches_the_model(actions in actions(), seed: u64, small_segments: bool) {
        let segment_bytes = if small_segments { 1024 } else { 4096 };
        let mut disk = FaultDisk::new(seed);
        let mut dyn_disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let mut wal = create(&dyn_disk, segment_bytes).expect("create");
        let mut model = Model::default();
        let mut term = 1;
        for action in actions {
            let current = model.log_state();
            match action {
                Action::Append { rewind, count, len, commit } => {
                    let floor = current.hard_state.commit.max(current.start.index);
                    let first_index = (current.last_index() + 1).saturating_sub(rewind).max(floor + 1);
                    term += u64::from(first_index <= current.last_index());
                    let batch = if count == 0 { vec![] } else { entries(term, first_index..=first_index + count - 1, len) };
                    let last_index = batch.last().map_or(current.last_index(), |e| e.index);
                    let hard_state = commit.then(|| state(term, 1, last_index.max(current.hard_state.commit)));
                    wal.append(hard_state.as_ref(), &batch).expect("append");
                    model.append(hard_state.as_ref(), &batch);
                }
                Action::Sync => {
                    wal.sync().expect("sync");
                    model.acknowledge();
                }
                Action::Snapshot { rewind } => {
                    let index = current.hard_state.commit.saturating_sub(rewind);
                    if let Some(entry) = current.entries.iter().find(|e| e.index == index) {
                        let local_snapshot = snapshot(index, entry.term);
                        wal.save_snapshot(&local_snapshot).expect("save");
                        model.save_snapshot(&local_snapshot, Origin::Taken);
                        wal.sync().expect("sync");
                        model.acknowledge();
                        wal.release_to(index).expect("release");
                    }
                }
                Action::Reopen { crash } => {
                    if crash {
                        drop(wal);
                        disk = disk.crash();
                        dyn_disk = Arc::new(disk.clone());
                    } else {
                        wal.close().expect("close");
                        model.acknowledge();
                    }
                    let start = wal::snapshots(&*dyn_disk, dir()).expect("snapshots").pop();
                    let replay;
                    (wal, replay) = Wal::open(dyn_disk.clone(), dir(), start.clone(), options(segment_bytes)).expect("open");
                    model.restart(&LogState::from_replay(start, &replay)).map_err(TestCaseError::fail)?;
                }
            }
            prop_assert_eq!(wal.last_index(), model.log_state().last_index());
        }
    }
}

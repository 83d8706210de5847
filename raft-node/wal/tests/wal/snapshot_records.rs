//! Tests of which snapshot records recovery may start from.

use std::sync::Arc;

use raft_node_wal::{
    self as wal,
    disk::{Disk, fault::FaultDisk},
};

use crate::support::{create, dir, entries, memory_disk, open, snapshot, state};

const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

/// Returns a log that has lost the hard state after the record of snapshot 5, and has then received entries up to 6.
fn disk_with_abandoned_record() -> FaultDisk {
    let (fault_disk, disk) = memory_disk();
    let mut wal = create(&disk, 4096).expect("create");
    for index in 1..=2 {
        wal.append(Some(&state(1, 1, index)), &entries(1, index..=index, 3000))
            .expect("append");
    }
    let crash_points = fault_disk.record(|| wal.save_snapshot(&snapshot(5, 1)).expect("save"));
    let is_torn_after_record = |disk: &FaultDisk| {
        let copy: Arc<dyn Disk> = Arc::new(disk.crash_point().after_kill());
        let (_, replay) = open(&copy, 4096).expect("open");
        replay.snapshots.contains(&snapshot(5, 1)) && replay.hard_state.commit == 2
    };
    let mut torn = crash_points[0].after_short_writes().map(|(_, disk)| disk);
    let fault_disk = torn.find(is_torn_after_record).expect("such a cut");

    let disk: Arc<dyn Disk> = Arc::new(fault_disk.clone());
    let (mut wal, _) = open(&disk, 4096).expect("open");
    wal.append(Some(&state(1, 1, 6)), &entries(1, 3..=6, 10))
        .expect("append");
    wal.close().expect("close");
    fault_disk
}

#[test]
fn a_snapshot_record_that_lost_its_hard_state_is_not_used() {
    let disk = disk_with_abandoned_record();
    let usable = wal::snapshots(&disk, dir()).expect("snapshots");
    assert_eq!(usable, [snapshot(0, 0)]);
}

#[test]
fn a_snapshot_record_that_lost_its_hard_state_is_used_if_replay_needs_it() {
    let disk = disk_with_abandoned_record();
    disk.remove(&dir().join(FIRST_SEGMENT)).expect("remove");
    let usable = wal::snapshots(&disk, dir()).expect("snapshots");
    assert_eq!(usable, [snapshot(5, 1)]);
}

//! Tests of reading a corrupt log.

use std::{assert_matches, sync::Arc};

use raft_node_wal::{
    Wal,
    disk::fault::FaultDisk,
    salvage::{self, Defect, SalvagedLog},
};

use testkit::raftpb::conf_change;
use transport_core::raftpb::{ConfChangeType, Entry, EntryType};

use crate::support::{METADATA, dir, entry, options, snapshot, state};

const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

/// Writes a log, zeroes each of the `lost` strings in it, and salvages it.
fn salvage_after_loss(write: impl FnOnce(&mut Wal), lost: &[&str]) -> SalvagedLog {
    let disk = FaultDisk::new(0);
    let mut wal = Wal::create(Arc::new(disk.clone()), dir(), METADATA, options(1 << 16)).unwrap();
    write(&mut wal);
    wal.close().unwrap();
    let path = dir().join(FIRST_SEGMENT);
    let mut bytes = disk.content(&path).unwrap();
    for text in lost.iter().map(|text| text.as_bytes()) {
        let offset = bytes.windows(text.len()).position(|bytes| bytes == text);
        bytes[offset.unwrap()..][..text.len()].fill(0);
    }
    disk.set_content(&path, &bytes).unwrap();
    salvage::read(&disk, dir(), &mut drop).unwrap()
}

fn committed(log: &SalvagedLog) -> Vec<(u64, u64)> {
    log.committed.values().map(|e| (e.term, e.index)).collect()
}

#[test]
fn entries_before_and_after_a_hole_are_found() {
    let write = |wal: &mut Wal| {
        for (index, data) in (1..).zip(["one", "two", "three"]) {
            wal.append(Some(&state(2, 1, index)), &[entry(2, index, data)])
                .unwrap();
            wal.sync().unwrap();
        }
        wal.append(None, &[entry(2, 4, "four")]).unwrap();
    };
    assert_eq!(salvage_after_loss(write, &[]).defects, []);
    let log = salvage_after_loss(write, &["two"]);
    assert_eq!(committed(&log), [(2, 1), (2, 3)]);
    assert_eq!(log.uncommitted, [entry(2, 4, "four")]);
    assert_matches!(log.defects[..], [(_, Defect::Hole(_))]);
    let log = salvage_after_loss(write, &["four"]);
    assert!(log.uncommitted.is_empty() && matches!(log.defects[..], [(_, Defect::End(_))]));
}

#[test]
fn a_commit_after_a_hole_does_not_commit_an_entry_before_it() {
    let write = |wal: &mut Wal| {
        wal.append(
            Some(&state(2, 1, 1)),
            &[entry(2, 1, "one"), entry(2, 2, "replaced")],
        )
        .unwrap();
        wal.append(Some(&state(3, 2, 2)), &[entry(3, 2, "winner")])
            .unwrap();
        wal.sync().unwrap();
        wal.append(Some(&state(3, 2, 2)), &[]).unwrap();
    };
    assert_eq!(committed(&salvage_after_loss(write, &[])), [(2, 1), (3, 2)]);
    let log = salvage_after_loss(write, &["winner"]);
    assert_eq!((committed(&log), log.commit), (vec![(2, 1)], 2));
    assert!(log.ends_with_gap && !salvage_after_loss(write, &["replaced"]).ends_with_gap);
    assert!(log.uncommitted.is_empty());
}

#[test]
fn salvage_does_not_treat_entries_replaced_by_a_snapshot_as_committed() {
    for index in [2, 3, 9] {
        let write = |wal: &mut Wal| {
            let entries = [1, 2, 3].map(|index| entry(2, index, "old"));
            wal.append(Some(&state(2, 1, 1)), &entries).unwrap();
            wal.save_snapshot(&snapshot(index, 3)).unwrap();
        };
        let log = salvage_after_loss(write, &[]);
        assert_eq!((committed(&log), log.commit), (vec![(2, 1)], index));
    }
}

#[test]
fn salvage_infers_from_a_conf_change_that_the_previous_one_is_committed() {
    let change = |index| Entry {
        entry_type: EntryType::ConfChange as i32,
        ..entry(
            2,
            index,
            conf_change(index, ConfChangeType::AddNode, index, "").encode_gogo(),
        )
    };
    let write = |wal: &mut Wal| {
        let entries = [
            entry(2, 1, "one"),
            change(2),
            change(3),
            entry(2, 4, "four"),
        ];
        wal.append(Some(&state(2, 1, 0)), &entries).unwrap();
    };
    let log = salvage_after_loss(write, &[]);
    assert_eq!((committed(&log), log.commit), (vec![(2, 1), (2, 2)], 2));
    assert_eq!(log.uncommitted.len(), 2);
}

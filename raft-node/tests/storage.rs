//! Tests which snapshot is used at startup, given the WAL and the snapshot files.

use std::{ops::RangeInclusive, path::Path, sync::Arc};

use bytes::Bytes;
use raft_node::{
    DurableLog, DurableLogError, DurableLogOptions,
    disk::{Disk, fault::FaultDisk},
    snap::{SnapMetrics, Snapshotter},
    wal::{Metadata, Prepare, Wal, WalOptions, WalSnapshot},
};
use testkit::raftpb;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Entry, HardState, Snapshot},
};

const SNAP_DIR: &str = "member/snap";
const WAL_DIR: &str = "member/wal";
const METADATA: Metadata = Metadata {
    node_id: MemberId(7),
    cluster_id: ClusterId(1),
};

/// Returns a disk with an empty snapshot directory, and the same disk as a trait object.
fn in_memory_disk() -> (FaultDisk, Arc<dyn Disk>) {
    let disk = FaultDisk::new(7);
    disk.create_dir(Path::new(SNAP_DIR)).expect("create");
    (disk.clone(), Arc::new(disk))
}

fn wal_options() -> WalOptions {
    WalOptions {
        segment_bytes: 16 << 10,
        prepare: Prepare::Inline,
        ..WalOptions::default()
    }
}

fn entries(term: u64, indexes: RangeInclusive<u64>) -> Vec<Entry> {
    let entry = |index| raftpb::entry(index, term, vec![index as u8; 10]);
    indexes.map(entry).collect()
}

fn snapshot(index: u64, term: u64) -> WalSnapshot {
    let conf_state = Some(raftpb::voters(&[1, 2, 3]));
    WalSnapshot {
        index,
        term,
        conf_state,
    }
}

/// Returns a log with 20 entries of term 1, of which 10 are committed, and a snapshot at index 5.
fn populated_log() -> (FaultDisk, Arc<dyn Disk>, Wal) {
    let (disk, dyn_disk) = in_memory_disk();
    let mut wal = Wal::create(
        dyn_disk.clone(),
        Path::new(WAL_DIR),
        METADATA,
        wal_options(),
    )
    .expect("create");
    let state = HardState {
        term: 1,
        vote: 1,
        commit: 10,
    };
    wal.append(Some(&state), &entries(1, 1..=20))
        .expect("append");
    save(&dyn_disk, &mut wal, &snapshot(5, 1));
    (disk, dyn_disk, wal)
}

fn snapshot_for_record(record: &WalSnapshot) -> Snapshot {
    raftpb::snapshot(record.index, record.term, record.conf_state.clone(), "")
}

/// Saves the file, then the record, as a member does.
fn save(disk: &Arc<dyn Disk>, wal: &mut Wal, record: &WalSnapshot) {
    Snapshotter::new(disk.clone(), SNAP_DIR, SnapMetrics::default())
        .save(&snapshot_for_record(record))
        .expect("save");
    wal.save_snapshot(record).expect("record");
    wal.sync().expect("sync");
}

fn options(disk: &Arc<dyn Disk>) -> DurableLogOptions {
    DurableLogOptions {
        segment_bytes: 16 << 10,
        prepare: Prepare::Inline,
        ..DurableLogOptions::new(disk.clone(), WAL_DIR, SNAP_DIR)
    }
}

fn open(disk: &Arc<dyn Disk>) -> Result<DurableLog, DurableLogError> {
    DurableLog::open(&options(disk))
}

fn snapshot_index(storage: &DurableLog) -> u64 {
    let metadata = storage.snapshot().and_then(|s| s.metadata.as_ref());
    metadata.map_or(0, |m| m.index)
}

#[test]
fn recovery_falls_back_to_an_older_snapshot_if_the_newest_is_broken() {
    let (disk, dyn_disk, mut wal) = populated_log();
    save(&dyn_disk, &mut wal, &snapshot(8, 1));
    drop(wal);
    let newest = Path::new(SNAP_DIR).join("0000000000000001-0000000000000008.snap");
    disk.set_content(&newest, b"torn").expect("damage");
    let storage = open(&dyn_disk).expect("the log contains the newer entries");
    assert_eq!((snapshot_index(&storage), storage.last_index()), (5, 20));
}

#[test]
fn the_error_names_a_missing_snapshot_that_replaced_the_log() {
    // The snapshot is within the old log, at its end, or beyond it. Entries may follow.
    for (index, extra_entries) in [(15, 0), (15, 3), (20, 3), (30, 0), (30, 3)] {
        let (disk, dyn_disk, mut wal) = populated_log();
        save(&dyn_disk, &mut wal, &snapshot(index, 3));
        if extra_entries > 0 {
            wal.append(None, &entries(3, index + 1..=index + extra_entries))
                .expect("append");
            wal.sync().expect("sync");
        }
        drop(wal);
        let name = format!("0000000000000003-{index:016x}.snap");
        let newest = Path::new(SNAP_DIR).join(&name);
        let original = disk.content(&newest).expect("its content");
        disk.set_content(&newest, &original[..original.len() - 1])
            .expect("damage");

        let before = disk.list(Path::new(SNAP_DIR)).expect("list");
        let error = open(&dyn_disk)
            .expect_err("the snapshot file is broken")
            .to_string();
        assert!(error.contains(&name), "{error}");
        assert!(
            error.contains("the file is not a valid protobuf message"),
            "{error}"
        );
        assert_eq!(disk.list(Path::new(SNAP_DIR)).expect("list"), before);
        disk.remove(&newest).expect("remove");
        let error = open(&dyn_disk)
            .expect_err("the snapshot file is missing")
            .to_string();
        assert!(error.contains(&name), "{error}");

        disk.set_content(&newest, &original).expect("put back");
        let storage = open(&dyn_disk).expect("the file is restored");
        assert_eq!(
            (snapshot_index(&storage), storage.last_index()),
            (index, index + extra_entries)
        );
    }
}

#[test]
fn open_from_record_needs_only_the_wal_record_of_a_snapshot() {
    let (disk, dyn_disk, mut wal) = populated_log();
    save(&dyn_disk, &mut wal, &snapshot(30, 3));
    wal.append(None, &entries(3, 31..=33)).expect("append");
    wal.close().expect("close");
    let newest = Path::new(SNAP_DIR).join("0000000000000003-000000000000001e.snap");
    disk.remove(&newest).expect("remove");
    let storage = DurableLog::open_from_record(&options(&dyn_disk)).expect("open");
    assert_eq!(
        storage.snapshot(),
        Some(&snapshot_for_record(&snapshot(30, 3)))
    );
    assert_eq!(storage.last_index(), 33);
    let stored_entries = DurableLog::read_entries(&options(&dyn_disk)).expect("read");
    assert_eq!(stored_entries, storage.entries());
}

#[test]
fn a_restored_cluster_starts_from_a_snapshot_of_its_first_entries() {
    let (_, dyn_disk) = in_memory_disk();
    let members = [1, 2].map(|id| (MemberId(id), Bytes::from_static(b"{}")));
    let mut storage = DurableLog::create(&options(&dyn_disk), METADATA).expect("create");
    storage.bootstrap(&members).expect("bootstrap");
    let snapshot = snapshot_for_record(&snapshot(2, 1));
    storage.reset_to_snapshot(snapshot.clone()).expect("save");
    drop(storage);
    let storage = open(&dyn_disk).expect("open");
    assert_eq!(storage.snapshot(), Some(&snapshot));
    assert_eq!(storage.last_index(), 2, "nothing follows it");
}

#[test]
fn force_new_cluster_keeps_all_entries_of_a_sole_voter() {
    let local_id = METADATA.node_id;
    for (members, expected_last_index) in [
        (vec![local_id], 1 + 3),
        (vec![local_id, MemberId(2)], 2 + 1),
    ] {
        let (_, dyn_disk) = in_memory_disk();
        let count = members.len() as u64;
        let members: Vec<_> = members.into_iter().map(|id| (id, Bytes::new())).collect();
        let mut storage = DurableLog::create(&options(&dyn_disk), METADATA).expect("create");
        storage.bootstrap(&members).expect("bootstrap");
        drop(storage);
        // The sole voter acknowledged these entries, but a power loss discarded the commit index.
        let (mut wal, _) =
            Wal::open(dyn_disk.clone(), Path::new(WAL_DIR), None, wal_options()).expect("open");
        wal.append(None, &entries(1, count + 1..=count + 3))
            .expect("append");
        wal.close().expect("close");

        let mut storage = open(&dyn_disk).expect("open");
        storage
            .force_new_cluster(0, &Bytes::new())
            .expect("a new cluster");
        assert_eq!(
            storage.last_index(),
            expected_last_index,
            "of {count} voters"
        );
    }
}

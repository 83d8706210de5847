//! Snapshot files in etcd's format: they are saved atomically, and renamed if they are corrupt.

use std::{assert_matches, io, path::Path, sync::Arc};

use raft_node_wal::{
    WalSnapshot,
    disk::{
        Disk, RealDisk,
        fault::{FaultDisk, Plan},
    },
    snap::{self, SnapError, SnapMetrics, Snapshotter},
};
use testkit::raftpb;
use transport_core::raftpb::Snapshot;

use crate::support::snapshot as recorded;

fn snapshot(index: u64, term: u64, data: &str) -> Snapshot {
    raftpb::snapshot(index, term, raftpb::voters(&[1, 2, 3]), data.to_owned())
}

fn memory_snapshotter() -> (FaultDisk, Snapshotter) {
    let disk = FaultDisk::new(3);
    disk.create_dir(Path::new("snap")).expect("create");
    let snapshotter = Snapshotter::new(Arc::new(disk.clone()), "snap", SnapMetrics::default());
    (disk, snapshotter)
}

fn file_names(disk: &FaultDisk) -> Vec<String> {
    disk.list(Path::new("snap")).expect("list")
}

/// Finds the newest snapshot and renames corrupt files, as a member does at startup.
fn load_newest(snapshotter: &Snapshotter, recorded: &[WalSnapshot]) -> Option<Snapshot> {
    let (newest, broken) = snapshotter.find_newest(recorded).expect("find");
    snapshotter.mark_broken(&broken).expect("rename");
    newest
}

/// The fixture was written by etcd 3.5.30 after members had been removed.
#[test]
fn reads_a_snapshot_file_written_by_etcd() {
    let bytes = include_bytes!("../fixtures/member.snap");
    let (disk, snapshotter) = memory_snapshotter();
    let path = Path::new("snap/0000000000000002-000000000000003e.snap");
    disk.set_content(path, bytes).expect("write");
    let found = load_newest(&snapshotter, &[recorded(0, 0), recorded(62, 2)]).expect("a snapshot");
    let metadata = found.metadata.clone().expect("metadata");
    assert_eq!((metadata.term, metadata.index), (2, 62));
    let voters = metadata.conf_state.expect("configuration").voters;
    let ids = [
        0x5696_c2ec_878f_0ce2,
        0xa0d9_fd87_f918_8517,
        0xbab3_44ef_759b_e6ee_u64,
    ];
    assert_eq!(voters, ids);
    assert!(found.data.starts_with(b"{\"Root\":{\"Path\":\"/\""));
    // A saved copy has the same content and name.
    let (copy_disk, copy_snapshotter) = memory_snapshotter();
    copy_snapshotter.save(&found).expect("save");
    assert_eq!(
        file_names(&copy_disk),
        [path.file_name().expect("name").to_string_lossy()]
    );
    assert_eq!(
        load_newest(&copy_snapshotter, &[recorded(62, 2)]),
        Some(found)
    );
}

#[test]
fn the_newest_recorded_snapshot_is_found() {
    let (_, snapshotter) = memory_snapshotter();
    assert_eq!(load_newest(&snapshotter, &[recorded(0, 0)]), None);
    snapshotter
        .save(&Snapshot::default())
        .expect("nothing to save");
    for (index, term) in [(5, 1), (300, 2), (20, 2)] {
        snapshotter
            .save(&snapshot(index, term, "{}"))
            .expect("save");
    }
    let position = |records: &[(u64, u64)]| {
        let records: Vec<_> = records.iter().map(|(i, t)| recorded(*i, *t)).collect();
        let found = load_newest(&snapshotter, &records);
        found.and_then(|s| s.metadata).map(|m| (m.index, m.term))
    };
    assert_eq!(position(&[(5, 1), (20, 2), (300, 2)]), Some((300, 2)));
    assert_eq!(position(&[(5, 1), (20, 2)]), Some((20, 2)));
    assert_eq!(position(&[(5, 2), (20, 1)]), None);
}

#[test]
fn corrupt_files_are_renamed_and_an_older_one_is_used() {
    let (disk, snapshotter) = memory_snapshotter();
    snapshotter.save(&snapshot(5, 1, "old")).expect("save");
    snapshotter.save(&snapshot(9, 1, "new")).expect("save");
    let path = Path::new("snap/0000000000000001-0000000000000009.snap");
    let intact = disk.content(path).expect("content");
    let records = [recorded(5, 1), recorded(9, 1)];
    let mut harmless_flips = 0;
    for bit in 0..intact.len() * 8 {
        let mut flipped = intact.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        disk.set_content(path, &flipped).expect("flip");
        let found = load_newest(&snapshotter, &records);
        if found == Some(snapshot(9, 1, "new")) {
            // The bits above the 32nd in the crc's varint have no meaning.
            harmless_flips += 1;
            continue;
        }
        assert_eq!(found, Some(snapshot(5, 1, "old")), "bit {bit}");
        let broken_path = Path::new("snap/0000000000000001-0000000000000009.snap.broken");
        assert_eq!(disk.content(broken_path).expect("put aside"), flipped);
    }
    assert!(harmless_flips <= 8, "{harmless_flips}");
    for length in 0..intact.len() {
        disk.set_content(path, &intact[..length]).expect("cut");
        let error = snap::read(&disk, path).expect_err("cut");
        assert_matches!(error, SnapError::Broken { .. }, "{length}: {error}");
    }
}

/// The disk fails during a save. The newest file is then the old or the new one, and complete. It is the new one if
/// the save succeeded.
#[test]
fn a_snapshot_file_is_saved_atomically() {
    let records = [recorded(5, 1), recorded(9, 2)];
    let old = snapshot(5, 1, "old");
    let new = snapshot(9, 2, &"new".repeat(700));
    let mut new_snapshot_count = 0;
    for seed in 0..600 {
        let disk = FaultDisk::new(seed);
        disk.create_dir(Path::new("snap")).expect("create");
        let open = |disk: &FaultDisk| {
            Snapshotter::new(Arc::new(disk.clone()), "snap", SnapMetrics::default())
        };
        open(&disk).save(&old).expect("save");
        let fault_operation = disk.operations() + 1 + seed % 6;
        disk.plan(if seed % 2 == 0 {
            Plan {
                stop_at: Some(fault_operation),
                ..Plan::default()
            }
        } else {
            Plan {
                fail_at: Some((fault_operation, io::ErrorKind::StorageFull)),
                ..Plan::default()
            }
        });
        let saved = open(&disk).save(&new).is_ok();
        let restarted = open(&disk.crash());
        restarted.remove_temporaries().expect("clean");
        let found = load_newest(&restarted, &records).expect("one");
        assert!(found == new || found == old && !saved, "seed {seed}");
        new_snapshot_count += u32::from(found == new);
    }
    assert!(
        (50..550).contains(&new_snapshot_count),
        "{new_snapshot_count}"
    );
}

#[test]
fn old_files_databases_and_leftovers_are_removed() {
    let (disk, snapshotter) = memory_snapshotter();
    for index in 1..=7 {
        snapshotter.save(&snapshot(index, 1, "{}")).expect("save");
        let database = format!("snap/{index:016x}.snap.db");
        disk.set_content(Path::new(&database), b"db")
            .expect("write");
    }
    for name in ["tmp123", "db.tmp.45", "db", "note", "0x.snap.db"] {
        disk.set_content(&Path::new("snap").join(name), b"x")
            .expect("write");
    }
    snapshotter.remove_temporaries().expect("clean");
    snapshotter.release_dbs(6).expect("release");
    snapshotter.purge(0).expect("purge");
    assert_eq!(file_names(&disk).len(), 7 + 2 + 3);
    snapshotter.purge(5).expect("purge");
    let remaining = file_names(&disk);
    let expected: Vec<String> = (3..=7)
        .map(|index| format!("0000000000000001-{index:016x}.snap"))
        .chain(["0000000000000006.snap.db", "0000000000000007.snap.db"].map(String::from))
        .chain(["0x.snap.db", "db", "note"].map(String::from))
        .collect();
    assert_eq!(remaining.len(), expected.len());
    assert!(
        expected.iter().all(|name| remaining.contains(name)),
        "{remaining:?}"
    );
}

#[test]
fn snapshot_files_work_on_the_real_disk() {
    let temp_dir = tempfile::tempdir().expect("tempdir");
    let dir = temp_dir.path().join("member/snap");
    RealDisk.create_dir(&dir).expect("create");
    let snapshotter = Snapshotter::new(Arc::new(RealDisk), &dir, SnapMetrics::default());
    let saved = snapshot(300, 7, "{}");
    snapshotter.save(&saved).expect("save");
    assert_eq!(
        RealDisk.list(&dir).expect("list"),
        ["0000000000000007-000000000000012c.snap"]
    );
    assert_eq!(load_newest(&snapshotter, &[recorded(300, 7)]), Some(saved));
}

//! Tests for opening a log that is in use, or whose bootstrap was interrupted.

use std::path::Path;

use bytes::Bytes;
use testkit::raftpb::{conf_change, entry, voters};
use transport_core::{ClusterId, raftpb::ConfChangeType::AddNode};

use super::*;
use crate::bootstrap::bootstrap_entries;
use crate::disk::fault::{FaultDisk, Plan};

fn options(disk: &FaultDisk) -> DurableLogOptions {
    DurableLogOptions {
        segment_bytes: 16 << 10,
        prepare: Prepare::Inline,
        ..DurableLogOptions::new(Arc::new(disk.clone()), "member/wal", "member/snap")
    }
}

#[test]
fn opening_a_log_in_use_changes_nothing() {
    let metadata = Metadata {
        node_id: MemberId(1),
        cluster_id: ClusterId(2),
    };
    let disk = FaultDisk::new(1);
    disk.create_dir(Path::new("member/snap")).expect("create");
    let mut first = DurableLog::create(&options(&disk), metadata).expect("create");
    first
        .bootstrap(&[(MemberId(1), Bytes::from_static(b"{}"))])
        .expect("bootstrap");
    let stray_files = [
        "member/snap/tmp-x",
        "member/snap/0000000000000001-0000000000000001.snap",
    ];
    for path in stray_files {
        disk.set_content(Path::new(path), b"being written")
            .expect("plant");
    }
    let second = DurableLog::open(&options(&disk)).expect_err("locked");
    assert!(second.to_string().contains("is locked"), "{second}");
    for path in stray_files {
        let content = disk.content(Path::new(path)).expect("still there");
        assert_eq!(content, b"being written");
    }
    // A concurrent reader may see the writer's next sync mark after what it took to be the end of the log.
    let segment = Path::new("member/wal/0000000000000000-0000000000000000.wal");
    let original = disk.content(segment).expect("a segment");
    let mut growing = original.clone();
    growing[1024..1048].copy_from_slice(&original[..24]);
    let tag = u64::from_le_bytes(original[8..16].try_into().expect("a word"));
    growing[1032..1040].copy_from_slice(&tag.wrapping_add(1024 << 16).to_le_bytes());
    disk.set_content(segment, &growing).expect("plant");
    let second = DurableLog::open(&options(&disk)).expect_err("locked");
    assert!(second.to_string().contains("is locked"), "{second}");
    disk.set_content(segment, &original).expect("plant");

    drop(first);
    let mut log = DurableLog::open(&options(&disk)).expect("open");
    assert_eq!(disk.list(Path::new("member/snap")).expect("list").len(), 2);
    log.repair().expect("repair");
    let remaining = disk.list(Path::new("member/snap")).expect("list");
    assert_eq!(remaining, ["0000000000000001-0000000000000001.snap.broken"]);
}

#[test]
fn an_interrupted_bootstrap_can_be_repeated() {
    let metadata = Metadata {
        node_id: MemberId(1),
        cluster_id: ClusterId(2),
    };
    // Together, the entries are longer than a sector, so any part of them may survive a crash.
    let members = [1, 2, 3].map(|id| (MemberId(id), Bytes::from(vec![b'x'; 300])));
    let mut torn_count = 0;
    let mut intact_count = 0;
    for seed in 0..400 {
        let disk = FaultDisk::new(seed);
        disk.create_dir(Path::new("member/snap")).expect("create");
        let mut storage = DurableLog::create(&options(&disk), metadata).expect("create");
        disk.plan(Plan {
            stop_at: Some(disk.operations() + 1 + seed % 2),
            ..Plan::default()
        });
        storage
            .bootstrap(&members)
            .expect_err("the disk has stopped");
        drop(storage);

        let disk = disk.crash();
        let mut storage = DurableLog::open(&options(&disk)).expect("open");
        if storage.is_empty() {
            torn_count += u32::from(!storage.contents.entries.is_empty());
            storage.bootstrap(&members).expect("bootstrap");
            drop(storage);
            storage = DurableLog::open(&options(&disk)).expect("open");
        } else {
            intact_count += 1;
        }
        let (entries, hard_state) = bootstrap_entries(&members);
        assert_eq!(storage.contents.entries, entries);
        assert_eq!(storage.contents.hard_state, hard_state);
    }
    assert!(
        torn_count > 50 && intact_count > 5,
        "{torn_count} torn, {intact_count} whole"
    );
}

#[test]
fn force_new_cluster_keeps_entries_that_a_later_conf_change_implies_are_committed() {
    let metadata = Metadata {
        node_id: MemberId(1),
        cluster_id: ClusterId(2),
    };
    let disk = FaultDisk::new(1);
    let mut log = DurableLog::open_or_create(&options(&disk), metadata).expect("create");
    let members = [1, 2, 3].map(|id| (MemberId(id), Bytes::new()));
    log.bootstrap(&members).expect("bootstrap");
    let addition = |index| Entry {
        entry_type: EntryType::ConfChange as i32,
        ..entry(
            index,
            2,
            conf_change(index, AddNode, index, "").encode_gogo(),
        )
    };
    let torn = [entry(4, 2, "acknowledged"), addition(5), addition(6)];
    log.store.wal.append(None, &torn).expect("append");
    drop(log);

    let mut log = DurableLog::open(&options(&disk)).expect("open");
    log.force_new_cluster(0, &Bytes::new()).expect("force");
    drop(log);
    let log = DurableLog::open(&options(&disk.crash())).expect("open");
    assert_eq!(log.entries()[3..5], torn[..2]);
    assert_eq!(log.committed(0), (8, voters(&[1])));
}

#[test]
fn corruption_prevents_startup_only_in_a_segment_that_recovery_needs() {
    let metadata = Metadata {
        node_id: MemberId(1),
        cluster_id: ClusterId(2),
    };
    let snapshot = |index| testkit::raftpb::snapshot(index, 1, voters(&[1]), "");
    let disk = FaultDisk::new(1);
    let mut log = DurableLog::open_or_create(&options(&disk), metadata).expect("create");
    for index in 1..=20 {
        let state = HardState {
            term: 1,
            vote: 1,
            commit: index,
        };
        let entries = [entry(index, 1, vec![7; 4000])];
        log.store
            .wal
            .append(Some(&state), &entries)
            .expect("append");
    }
    log.store.save_snapshot(&snapshot(12)).expect("save");
    // A crash leaves a newer file without its record.
    log.store.snapshotter.save(&snapshot(19)).expect("save");
    drop(log);
    let dir = Path::new("member/wal");
    let mut names = disk.list(dir).expect("list");
    names.sort();
    let first_index = |name: &str| u64::from_str_radix(&name[17..33], 16).expect("a segment");
    let first_needed = names.iter().rposition(|name| first_index(name) <= 12);
    let first_needed = first_needed
        .filter(|position| *position > 1)
        .expect("several older segments");
    for (position, name) in names[..=first_needed].iter().enumerate() {
        disk.set_content(&dir.join(name), &[7; 64]).expect("damage");
        let opened = DurableLog::open(&options(&disk));
        let indexes = opened.map(|log| (log.snapshot().map(Snapshot::index), log.last_index()));
        assert_eq!(
            indexes.ok(),
            (position < first_needed).then_some((Some(12), 20)),
            "{name}"
        );
    }
}

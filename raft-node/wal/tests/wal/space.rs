//! The log on a full or slow disk.

use std::assert_matches;

use raft_node_wal::{Prepare, Wal, WalError, WalOptions};
use testkit::wait::eventually;

use crate::support::{
    METADATA, create, dir, entries, file_names, memory_disk, open, options, snapshot,
};

const MIB: u64 = 1 << 20;

/// Appends and syncs entries of 100 KB until the disk is full. Returns the index of the last one.
fn fill_disk(wal: &mut Wal, last: u64) -> u64 {
    for index in last + 1.. {
        match wal.append(None, &entries(1, index..=index, 100_000)) {
            Ok(()) => wal.sync().expect("sync"),
            Err(WalError::Full { .. }) => return index - 1,
            Err(error) => panic!("{error}"),
        }
    }
    last
}

#[test]
fn a_log_uses_smaller_segments_on_low_space_and_resumes_when_space_is_freed() {
    let (disk, shared_disk) = memory_disk();
    let mut wal = create(&shared_disk, 8 * MIB).expect("create");
    disk.set_capacity(Some(13 * MIB));
    let last = fill_disk(&mut wal, 0);
    // A segment of 8 MiB does not fit into the remaining 5 MiB.
    let segments = file_names(&shared_disk).len();
    assert!(segments > 2 && last > 100, "{segments} segments, {last}");
    assert_eq!(fill_disk(&mut wal, last), last, "still full");

    // Opening the log needs no free space.
    drop(wal);
    let (mut wal, replay) = open(&shared_disk, 8 * MIB).expect("open");
    assert_eq!(replay.entries, entries(1, 1..=last, 100_000));
    assert_eq!(fill_disk(&mut wal, last), last);

    disk.set_capacity(Some(40 * MIB));
    let new_last = fill_disk(&mut wal, last);
    assert!(new_last > last + 100, "{new_last}");
    drop(wal);
    let (_, replay) = open(&shared_disk, 8 * MIB).expect("open");
    assert_eq!(replay.entries, entries(1, 1..=new_last, 100_000));
}

#[test]
fn a_batch_larger_than_a_segment_waits_for_space_and_corrupts_nothing() {
    let (disk, shared_disk) = memory_disk();
    let mut wal = create(&shared_disk, MIB).expect("create");
    disk.set_capacity(Some(3 * MIB));
    let batch = entries(1, 1..=4, 1_000_000);
    for _ in 0..3 {
        let result = wal.append(None, &batch);
        assert_matches!(result, Err(WalError::Full { .. }));
    }
    disk.set_capacity(None);
    wal.append(None, &batch).expect("append");
    wal.close().expect("close");
    let (_, replay) = open(&shared_disk, MIB).expect("open");
    assert_eq!(replay.entries, batch);
}

#[test]
fn a_grown_segment_is_aligned_to_a_frame_boundary() {
    for len in 2000..2008 {
        let (disk, shared_disk) = memory_disk();
        let mut wal = create(&shared_disk, 1024).expect("create");
        wal.append(None, &entries(1, 1..=1, len)).expect("append");
        let last = file_names(&shared_disk).pop().expect("a segment");
        let size = disk.content(&dir().join(last)).expect("content").len();
        assert!(size > len && size.is_multiple_of(8), "{size} for {len}");
    }
}

#[test]
fn small_entries_are_accepted_when_no_new_segment_fits() {
    let (disk, shared_disk) = memory_disk();
    let mut wal = create(&shared_disk, MIB).expect("create");
    disk.set_capacity(Some(MIB + 300_000));
    let last = fill_disk(&mut wal, 0);
    assert_eq!((last, file_names(&shared_disk).len()), (13, 1));
    wal.append(None, &entries(1, 14..=14, 100)).expect("append");
}

#[test]
fn released_segments_are_removed_on_a_full_disk() {
    let (disk, shared_disk) = memory_disk();
    disk.set_capacity(Some(4 * MIB));
    let retaining_options = WalOptions {
        segments_max: 5,
        ..options(MIB)
    };
    let mut wal = Wal::create(shared_disk, dir(), METADATA, retaining_options).expect("create");
    wal.append(None, &entries(1, 1..=10, 100_000))
        .expect("append");
    wal.append(None, &entries(1, 11..=20, 100_000))
        .expect("append");
    wal.save_snapshot(&snapshot(20, 1)).expect("save");
    wal.sync().expect("sync");
    wal.release_to(20).expect("release");
    // The disk has room for 41 entries.
    assert_eq!(fill_disk(&mut wal, 20), 51);
}

/// Bytes that this thread has written to files.
#[cfg(target_os = "linux")]
fn bytes_written() -> u64 {
    let io = std::fs::read_to_string("/proc/thread-self/io").expect("the kernel counts I/O");
    let count = io.lines().find_map(|line| line.strip_prefix("wchar: "));
    count.expect("a line").parse().expect("a number")
}

#[cfg(target_os = "linux")]
#[test]
fn opening_writes_few_bytes_and_zero_filling_is_proportional_to_appends() {
    let temp_dir = tempfile::tempdir().expect("tempdir");
    let disk = std::sync::Arc::new(raft_node_wal::disk::RealDisk);
    let dir = temp_dir.path();
    let before = bytes_written();
    let mut wal = Wal::create(disk.clone(), dir, METADATA, WalOptions::default()).expect("create");
    assert!(bytes_written() - before < 100_000);
    for index in 1..=500 {
        wal.append(None, &entries(1, index..=index, 4000))
            .expect("append");
        wal.sync().expect("sync");
    }
    // The total covers the records and an equal amount of zero-filling ahead of them.
    let bytes = bytes_written() - before;
    assert!((3_000_000..4_500_000).contains(&bytes), "{bytes}");
    wal.close().expect("close");
    let before = bytes_written();
    Wal::open(disk, dir, None, WalOptions::default()).expect("open");
    assert!(bytes_written() - before < 100_000);
}

#[cfg(target_os = "linux")]
#[test]
fn zero_filling_stops_for_large_writes_and_resumes_for_small_ones() {
    let temp_dir = tempfile::tempdir().expect("tempdir");
    let disk = std::sync::Arc::new(raft_node_wal::disk::RealDisk);
    let mut wal =
        Wal::create(disk, temp_dir.path(), METADATA, WalOptions::default()).expect("create");
    let mut append = |indexes: std::ops::RangeInclusive<u64>, entry_bytes| {
        let before = bytes_written();
        for index in indexes {
            wal.append(None, &entries(1, index..=index, entry_bytes))
                .expect("append");
            wal.sync().expect("sync");
            // A new commit index is a small write, whatever the size of the entries.
            let state = transport_core::raftpb::HardState {
                term: 1,
                commit: index,
                vote: 0,
            };
            wal.append(Some(&state), &[]).expect("append");
        }
        bytes_written() - before
    };
    append(1..=50, 16_000);
    let large_sync_bytes = append(51..=150, 16_000);
    assert!(large_sync_bytes < 1_650_000, "{large_sync_bytes}");
    let small_sync_bytes = append(151..=650, 1000);
    assert!(small_sync_bytes > 800_000, "{small_sync_bytes}");
}

#[test]
fn the_next_segment_is_preallocated_but_not_zero_filled_when_writes_are_large() {
    let (fault_disk, disk) = memory_disk();
    let options = WalOptions {
        prepare: Prepare::Background,
        ..options(4 * MIB)
    };
    let mut wal = Wal::create(disk.clone(), dir(), METADATA, options).expect("create");
    let mut append = |index| {
        wal.append(None, &entries(1, index..=index, 100_000))
            .expect("append");
        wal.sync().expect("sync");
    };
    (1..=10).for_each(&mut append);
    let before = fault_disk.operations();
    (11..=30).for_each(&mut append);
    eventually("prepared a segment", || {
        file_names(&disk).iter().any(|name| name.ends_with(".tmp"))
    });
    (31..=40).for_each(&mut append);
    // Each entry takes one write and one sync. Zero-filling would take 256 writes per MiB.
    let operations = fault_disk.operations() - before;
    assert!(operations < 100, "{operations}");
}

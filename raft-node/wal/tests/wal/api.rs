//! Tests of the write-ahead log's public API.

use std::{assert_matches, fs, io, os::unix::fs::PermissionsExt, path::Path, sync::Arc};

use raft_node_wal::{
    self as wal, Prepare, Wal, WalError, WalMetrics, WalOptions,
    disk::{Disk, RealDisk, fault::Plan},
};
use testkit::{recorder::TestRecorder, wait::eventually};
use transport_core::metrics::SharedRecorder;

use crate::support::{
    METADATA, create, dir, entries, entry, file_names, memory_disk, open, options, snapshot, state,
    wal_path,
};

#[test]
fn a_new_log_is_empty_and_starts_with_the_snapshot_at_zero() {
    let (_, disk) = memory_disk();
    assert!(!wal::exists(&*disk, dir()).expect("exists"));
    create(&disk, 4096).expect("create").close().expect("close");
    assert!(wal::exists(&*disk, dir()).expect("exists"));
    assert_matches!(create(&disk, 4096), Err(WalError::Exists { .. }));
    let (_, replay) = open(&disk, 4096).expect("open");
    assert_eq!(replay.metadata, METADATA);
    assert_eq!(replay.snapshots, [snapshot(0, 0)]);
    assert!(replay.entries.is_empty() && replay.repaired.is_none());
    assert_eq!(replay.hard_state, state(0, 0, 0));
}

#[test]
fn synced_records_are_found_after_a_crash() {
    let (disk, dyn_disk) = memory_disk();
    let mut wal = create(&dyn_disk, 4096).expect("create");
    wal.append(Some(&state(1, 2, 0)), &entries(1, 1..=3, 10))
        .expect("append");
    wal.sync().expect("sync");
    drop(wal);
    let disk: Arc<dyn Disk> = Arc::new(disk.crash());
    let (_, replay) = open(&disk, 4096).expect("open");
    assert_eq!(replay.entries, entries(1, 1..=3, 10));
    assert_eq!(replay.hard_state, state(1, 2, 0));
}

#[test]
fn an_entry_with_an_earlier_index_replaces_the_tail() {
    let (_, disk) = memory_disk();
    let mut wal = create(&disk, 4096).expect("create");
    wal.append(Some(&state(1, 1, 1)), &entries(1, 1..=5, 10))
        .expect("append");
    wal.append(None, &entries(2, 3..=3, 10)).expect("append");
    assert_eq!(wal.last_index(), 3);
    wal.close().expect("close");
    let (_, replay) = open(&disk, 4096).expect("open");
    let expected = [entries(1, 1..=2, 10), entries(2, 3..=3, 10)].concat();
    assert_eq!(replay.entries, expected);
}

#[test]
fn invalid_appends_are_rejected_and_the_log_still_works() {
    let (_, disk) = memory_disk();
    let mut wal = create(&disk, 4096).expect("create");
    wal.append(Some(&state(3, 1, 2)), &entries(1, 1..=2, 10))
        .expect("append");
    let assert_rejected =
        |result| assert!(matches!(result, Err(WalError::Refused(_))), "{result:?}");
    assert_rejected(wal.append(None, &entries(1, 4..=5, 10)));
    assert_rejected(wal.append(None, &[entry(1, 3, "a"), entry(1, 5, "b")]));
    assert_rejected(wal.append(None, &[entry(1, 0, "a")]));
    assert_rejected(wal.append(Some(&state(2, 1, 2)), &[]));
    assert_rejected(wal.save_snapshot(&wal::WalSnapshot {
        conf_state: None,
        ..snapshot(2, 1)
    }));
    // A commit index below that of a snapshot is accepted.
    wal.append(Some(&state(3, 1, 1)), &entries(1, 3..=3, 10))
        .expect("append");
    wal.close().expect("close");
    let (_, replay) = open(&disk, 4096).expect("open");
    assert_eq!(replay.entries, entries(1, 1..=3, 10));
    assert_eq!(replay.hard_state, state(3, 1, 2));
}

#[test]
fn a_full_segment_is_followed_by_a_new_one() {
    let (disk, dyn_disk) = memory_disk();
    let mut wal = create(&dyn_disk, 4096).expect("create");
    for index in 1..=40 {
        wal.append(
            Some(&state(1, 1, index - 1)),
            &entries(1, index..=index, 300),
        )
        .expect("append");
    }
    wal.sync().expect("sync");
    let segments = file_names(&dyn_disk);
    assert_eq!(segments.len(), 4, "{segments:?}");
    assert_eq!(segments[0], "0000000000000000-0000000000000000.wal");
    assert!(segments[1].starts_with("0000000000000001-"));
    let sizes: Vec<_> = segments
        .iter()
        .map(|name| disk.content(&wal_path(name)).expect("content").len())
        .collect();
    assert!(
        sizes[..3].iter().all(|size| (3500..4096).contains(size)),
        "{sizes:?}"
    );
    assert_eq!(sizes[3], 4096, "prepared in full");
    drop(wal);
    let (mut wal, replay) = open(&dyn_disk, 4096).expect("open");
    assert_eq!(replay.entries, entries(1, 1..=40, 300));
    assert_eq!(replay.hard_state, state(1, 1, 39));
    // Replays only the entries after the snapshot, from the segment that contains it.
    wal.save_snapshot(&snapshot(30, 1)).expect("save");
    wal.close().expect("close");
    let (wal, replay) = open(&dyn_disk, 4096).expect("open");
    assert_eq!(replay.entries, entries(1, 31..=40, 300));
    assert_eq!(wal.last_index(), 40);
    assert_eq!(replay.snapshots, [snapshot(30, 1)]);
}

#[test]
fn a_batch_larger_than_a_segment_makes_a_larger_segment() {
    let (_, disk) = memory_disk();
    let mut wal = create(&disk, 4096).expect("create");
    wal.append(None, &entries(1, 1..=1, 10)).expect("append");
    wal.append(None, &entries(1, 2..=4, 3000)).expect("append");
    wal.append(None, &entries(1, 5..=5, 10)).expect("append");
    wal.close().expect("close");
    assert_eq!(file_names(&disk).len(), 3);
    let (_, replay) = open(&disk, 4096).expect("open");
    assert_eq!(replay.entries.len(), 5);
}

#[test]
fn released_segments_are_removed_when_there_are_too_many() {
    let (_, disk) = memory_disk();
    create(&disk, 4096).expect("create").close().expect("close");
    let limited_options = WalOptions {
        segments_max: 2,
        ..options(4096)
    };
    let (mut wal, _) = Wal::open(disk.clone(), dir(), None, limited_options.clone()).expect("open");
    for index in 1..=60 {
        wal.append(Some(&state(1, 1, index)), &entries(1, index..=index, 300))
            .expect("append");
    }
    wal.save_snapshot(&snapshot(50, 1)).expect("save");
    wal.sync().expect("sync");
    assert_eq!(file_names(&disk).len(), 6);
    wal.release_to(50).expect("release");
    let remaining = file_names(&disk);
    assert_eq!(remaining.len(), 2, "{remaining:?}");
    wal.close().expect("close");
    assert_matches!(
        Wal::open(disk.clone(), dir(), None, limited_options.clone()),
        Err(WalError::SegmentNotFound { .. })
    );
    assert_eq!(
        wal::snapshots(&*disk, dir()).expect("snapshots"),
        [snapshot(50, 1)]
    );
    let (_, replay) = open(&disk, 4096).expect("open");
    assert_eq!(replay.entries, entries(1, 51..=60, 300));
}

#[test]
fn open_starts_only_from_a_recorded_snapshot() {
    let (_, disk) = memory_disk();
    let mut wal = create(&disk, 4096).expect("create");
    wal.append(Some(&state(1, 1, 3)), &entries(1, 1..=5, 10))
        .expect("append");
    wal.save_snapshot(&snapshot(3, 1)).expect("save");
    wal.close().expect("close");
    let open_error = |start| Wal::open(disk.clone(), dir(), Some(start), options(4096)).err();
    assert_matches!(
        open_error(snapshot(2, 1)),
        Some(WalError::SnapshotNotFound { index: 2, term: 1 })
    );
    assert_matches!(
        open_error(snapshot(3, 2)),
        Some(WalError::SnapshotMismatch {
            index: 3,
            term: 2,
            found: 1
        })
    );
    assert_matches!(
        wal::verify(&*disk, dir(), Some(snapshot(3, 2))),
        Err(WalError::SnapshotMismatch { .. })
    );
    assert_eq!(
        wal::verify(&*disk, dir(), Some(snapshot(3, 1))).expect("verify"),
        state(1, 1, 3)
    );
}

#[test]
fn a_received_snapshot_replaces_a_conflicting_log() {
    let (_, disk) = memory_disk();
    let mut wal = create(&disk, 4096).expect("create");
    wal.append(Some(&state(1, 1, 2)), &entries(1, 1..=9, 10))
        .expect("append");
    wal.save_snapshot(&snapshot(5, 3)).expect("save");
    wal.close().expect("close");
    let (mut wal, replay) = open(&disk, 4096).expect("open");
    assert_eq!(
        replay.hard_state,
        state(3, 0, 5),
        "the snapshot is committed"
    );
    assert!(replay.entries.is_empty(), "{:?}", replay.entries);
    assert_eq!(wal.last_index(), 5);
    wal.append(None, &entries(3, 6..=6, 10)).expect("append");
    wal.close().expect("close");
    assert_eq!(
        open(&disk, 4096).expect("open").1.entries,
        entries(3, 6..=6, 10)
    );
}

#[test]
fn after_a_failed_write_or_sync_every_call_fails() {
    for (operation_offset, kind) in [(1, io::ErrorKind::StorageFull), (2, io::ErrorKind::Other)] {
        let (disk, dyn_disk) = memory_disk();
        let mut wal = create(&dyn_disk, 4096).expect("create");
        disk.plan(Plan {
            fail_at: Some((disk.operations() + operation_offset, kind)),
            ..Plan::default()
        });
        let error = wal
            .append(None, &entries(1, 1..=1, 10))
            .and_then(|()| wal.sync())
            .expect_err("injected");
        assert_matches!(&error, WalError::Io { source, .. } if source.kind() == kind);
        assert_matches!(wal.sync(), Err(WalError::Failed));
        assert_matches!(wal.append(None, &[]), Err(WalError::Failed));
        assert_matches!(wal.save_snapshot(&snapshot(0, 0)), Err(WalError::Failed));
        assert_matches!(wal.release_to(1), Err(WalError::Failed));
        assert_matches!(wal.close(), Err(WalError::Failed));
    }
}

#[test]
fn a_failed_segment_preallocation_is_retried_when_needed() {
    for is_full_at_cut in [false, true] {
        let (disk, dyn_disk) = memory_disk();
        create(&dyn_disk, 4096)
            .expect("create")
            .close()
            .expect("close");
        let background_options = WalOptions {
            prepare: Prepare::Background,
            ..options(4096)
        };
        let fail_as_full_after = |operations| {
            let operation = disk.operations() + operations;
            disk.plan(Plan {
                fail_at: Some((operation, io::ErrorKind::StorageFull)),
                ..Plan::default()
            });
            operation
        };
        let (mut wal, _) =
            Wal::open(dyn_disk.clone(), dir(), None, background_options).expect("open");
        // Appending an entry that fills half of the segment takes one disk operation. The next operation is the
        // background thread creating the next segment.
        let failing_operation = fail_as_full_after(2);
        wal.append(None, &entries(1, 1..=1, 3000)).expect("append");
        // Removing the incomplete file also counts as an operation.
        eventually("prepared a segment", || {
            disk.operations() > failing_operation
        });
        if is_full_at_cut {
            disk.set_capacity(Some(4096));
            let error = wal.append(None, &entries(1, 2..=2, 3000));
            let error = error.expect_err("no segment");
            assert_matches!(&error, WalError::Full { .. }, "{error}");
            disk.set_capacity(None);
        }
        wal.append(None, &entries(1, 2..=2, 3000))
            .expect("there is space again");
        wal.close().expect("close");
        let (_, replay) = open(&dyn_disk, 4096).expect("open");
        assert_eq!(replay.entries.len(), 2);
    }
}

#[test]
fn the_real_disk_locks_files_and_sets_their_modes() {
    let temp_dir = tempfile::tempdir().expect("tempdir");
    let dir = temp_dir.path().join("member/wal");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    disk.create_dir(&temp_dir.path().join("member"))
        .expect("create");
    let background_options = WalOptions {
        prepare: Prepare::Background,
        segments_max: 3,
        ..options(256 << 10)
    };
    let mut wal =
        Wal::create(disk.clone(), &dir, METADATA, background_options.clone()).expect("create");
    assert_matches!(
        Wal::open(disk.clone(), &dir, None, background_options.clone()),
        Err(WalError::Locked { .. })
    );
    let mode = |path: &Path| fs::metadata(path).expect("metadata").permissions().mode() & 0o777;
    assert_eq!(mode(&dir), 0o700);
    assert_eq!(mode(&temp_dir.path().join("member")), 0o700);
    // Large payloads stay slices of the read buffer, small ones are copied.
    let batch = |n: u64| {
        let len = if n.is_multiple_of(7) { 40_000 } else { 3000 };
        entries(1, n * 4 + 1..=n * 4 + 4, len)
    };
    for n in 0..200 {
        wal.append(Some(&state(1, 1, n * 4)), &batch(n))
            .expect("append");
        wal.sync().expect("sync");
    }
    wal.save_snapshot(&snapshot(790, 1)).expect("save");
    wal.sync().expect("sync");
    wal.release_to(790).expect("release");
    wal.close().expect("close");
    let names = disk.list(&dir).expect("list");
    assert!(
        names.len() <= 3 && names.iter().all(|n| n.ends_with(".wal")),
        "{names:?}"
    );
    for name in &names {
        assert_eq!(mode(&dir.join(name)), 0o600);
    }
    let (wal, replay) = Wal::open(
        disk.clone(),
        &dir,
        Some(snapshot(790, 1)),
        background_options,
    )
    .expect("open");
    let all_entries: Vec<_> = (0..200).flat_map(batch).collect();
    assert_eq!(replay.entries, all_entries[790..]);
    drop(wal);
    assert!(
        disk.list(&dir)
            .expect("list")
            .iter()
            .all(|n| n.ends_with(".wal"))
    );
}

#[test]
fn a_log_is_not_created_over_other_files() {
    let (disk, dyn_disk) = memory_disk();
    disk.create_dir(dir()).expect("create");
    disk.set_content(&wal_path("0.tmp"), b"half")
        .expect("write");
    disk.set_content(&wal_path("0.wal.broken"), b"evidence")
        .expect("write");
    assert_matches!(create(&dyn_disk, 4096), Err(WalError::Exists { .. }));
    disk.remove(&wal_path("0.wal.broken")).expect("remove");
    create(&dyn_disk, 4096).expect("create");
    assert_eq!(file_names(&dyn_disk).len(), 1);
}

#[test]
fn a_log_is_created_inside_a_mount_point_or_a_linked_directory() {
    use std::os::unix::fs::{MetadataExt, symlink};
    let temp_dir = tempfile::tempdir().expect("tempdir");
    let volume = temp_dir.path().join("volume");
    let link = temp_dir.path().join("link");
    fs::create_dir_all(volume.join("lost+found")).expect("create");
    symlink(&volume, &link).expect("link");
    let inode = || fs::metadata(&volume).expect("metadata").ino();
    let inode_before = inode();
    Wal::create(Arc::new(RealDisk), &link, METADATA, options(4096)).expect("create");
    assert!(link.is_symlink() && inode() == inode_before);
    let names = RealDisk.list(&volume).expect("list");
    assert_eq!(
        names,
        ["0000000000000000-0000000000000000.wal", "lost+found"]
    );
}

/// On NFS, flock is a record lock too, and the two kinds exclude each other.
#[cfg(target_os = "linux")]
#[test]
fn a_segment_is_locked_with_fcntl_and_not_with_flock() {
    use rustix::fs::{FlockOperation::NonBlockingLockExclusive, fcntl_lock, flock};
    let temp_dir = tempfile::tempdir().expect("tempdir");
    let _wal =
        Wal::create(Arc::new(RealDisk), temp_dir.path(), METADATA, options(4096)).expect("create");
    // Closing another handle does not release the lock.
    wal::verify(&RealDisk, temp_dir.path(), None).expect("verify");
    let path = temp_dir
        .path()
        .join("0000000000000000-0000000000000000.wal");
    let file = fs::File::options().write(true).open(path).expect("open");
    assert!(fcntl_lock(&file, NonBlockingLockExclusive).is_err());
    flock(&file, NonBlockingLockExclusive).expect("free");
}

#[test]
fn temporary_files_left_by_a_crash_are_removed() {
    let (disk, dyn_disk) = memory_disk();
    disk.create_dir(Path::new("member")).expect("create");
    disk.create_dir(Path::new("member/wal.tmp"))
        .expect("create");
    create(&dyn_disk, 4096)
        .expect("create")
        .close()
        .expect("close");
    for name in ["0000000000000001.tmp", "0.tmp", "kept.txt"] {
        disk.set_content(&wal_path(name), b"half").expect("write");
    }
    open(&dyn_disk, 4096).expect("open");
    let remaining = file_names(&dyn_disk);
    assert_eq!(
        remaining,
        ["0000000000000000-0000000000000000.wal", "kept.txt"]
    );
    assert!(!disk.exists(Path::new("member/wal.tmp")).expect("exists"));
}

#[test]
fn writes_and_syncs_are_recorded_in_etcd_metrics() {
    let (_, disk) = memory_disk();
    create(&disk, 4096).expect("create").close().expect("close");
    let recorder = TestRecorder::default();
    let with_metrics = WalOptions {
        metrics: WalMetrics::register(&SharedRecorder::new(recorder.clone())),
        ..options(4096)
    };
    let (mut wal, _) = Wal::open(disk, dir(), None, with_metrics).expect("open");
    for index in 1..=3 {
        wal.append(None, &entries(1, index..=index, 100))
            .expect("append");
    }
    wal.sync().expect("sync");
    wal.sync().expect("nothing to do");
    let count = |name| (recorder.updates(name), recorder.value(name));
    assert_eq!(count("etcd_disk_wal_write_duration_seconds").0, 3);
    assert_eq!(count("etcd_disk_wal_fsync_duration_seconds").0, 1);
    // Each write starts with a mark.
    let bytes = 3.0 * (24.0 + 128.0);
    assert_eq!(count("etcd_disk_wal_write_bytes_total"), (3, bytes));
}

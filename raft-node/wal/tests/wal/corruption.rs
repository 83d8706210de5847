//! Corrupt logs: a torn write is repaired, and any other corruption is rejected.

use std::{assert_matches, path::PathBuf, sync::Arc};

use proptest::prelude::*;

use raft_node_wal::{
    self as wal, Wal, WalError,
    disk::{Disk, fault::FaultDisk},
};
use transport_core::raftpb::Entry;

use crate::support::{
    create, dir, entries, file_names, memory_disk, open, options, state, wal_path,
};

/// A closed log of two segments. `last_entry` is the position of its last entry in the second segment.
struct Sample {
    disk: FaultDisk,
    last_segment: PathBuf,
    entries: Vec<Entry>,
    last_entry: std::ops::Range<usize>,
}

fn sample() -> Sample {
    let (disk, dyn_disk) = memory_disk();
    let mut wal = create(&dyn_disk, 2048).expect("create");
    let entries = [entries(1, 1..=19, 60), entries(1, 20..=20, 500)].concat();
    wal.append(Some(&state(1, 3, 9)), &entries[..9])
        .expect("append");
    wal.append(None, &entries[9..19]).expect("append");
    wal.sync().expect("sync");
    let name = file_names(&dyn_disk).pop().expect("a segment");
    let last_segment = wal_path(&name);
    let used_len = |disk: &FaultDisk| {
        let content = disk.content(&last_segment).expect("content");
        let end = content.iter().rposition(|b| *b != 0).expect("records") + 1;
        end.next_multiple_of(8)
    };
    // The last entry starts after the 24-byte sync mark.
    let start = used_len(&disk) + 24;
    wal.append(None, &entries[19..]).expect("append");
    let end = used_len(&disk);
    wal.close().expect("close");
    assert_eq!(file_names(&dyn_disk).len(), 2);
    assert!(
        start / 512 != (end - 1) / 512,
        "the last entry crosses a sector"
    );
    Sample {
        disk,
        last_segment,
        entries,
        last_entry: start..end,
    }
}

#[test]
fn a_file_that_ends_inside_its_last_entry_is_corrupt() {
    let sample = sample();
    let intact = sample.disk.content(&sample.last_segment).expect("content");
    for length in sample.last_entry.clone().skip(1) {
        let (disk, dyn_disk) = memory_disk();
        copy_wal(&sample.disk, &disk);
        disk.set_content(&sample.last_segment, &intact[..length])
            .expect("cut");
        let error = open(&dyn_disk, 2048).map(drop).expect_err("rejected");
        assert!(error.to_string().contains("truncated"), "{length}: {error}");
    }
}

#[test]
fn a_record_with_a_zeroed_tail_is_discarded() {
    let sample = sample();
    let intact = sample.disk.content(&sample.last_segment).expect("content");
    for from in sample.last_entry.clone().step_by(8) {
        let mut torn = intact.clone();
        torn[from..].fill(0);
        let (disk, dyn_disk) = memory_disk();
        copy_wal(&sample.disk, &disk);
        disk.set_content(&sample.last_segment, &torn).expect("tear");
        let (_, replay) = open(&dyn_disk, 2048).unwrap_or_else(|e| panic!("{from}: {e}"));
        assert_eq!(replay.entries, sample.entries[..19], "{from}");
    }
}

#[test]
fn a_repair_removes_everything_after_a_torn_record() {
    let sample = sample();
    let mut content = sample.disk.content(&sample.last_segment).expect("content");
    // The first sector of the last record was not written, the next one was.
    let start = sample.last_entry.start;
    content[start..start.next_multiple_of(512)].fill(0);
    sample
        .disk
        .set_content(&sample.last_segment, &content)
        .expect("tear");
    let dyn_disk: Arc<dyn Disk> = Arc::new(sample.disk.clone());
    let (wal, replay) = open(&dyn_disk, 2048).expect("open");
    assert_eq!(replay.entries, sample.entries[..19]);
    drop(wal);
    let content = sample
        .disk
        .crash()
        .content(&sample.last_segment)
        .expect("content");
    assert!(content[start..].iter().all(|byte| *byte == 0));
    assert_eq!(content.len(), 2048);
}

/// Builds a single-segment log with 30 entries of 400 bytes, of which the first `synced` are synced one by one, and
/// then zeroes a sector in the tenth entry. Returns the disk and the segment's path.
fn log_with_hole(synced: u64, at_frame: bool) -> (FaultDisk, PathBuf) {
    let (disk, dyn_disk) = memory_disk();
    let mut wal = create(&dyn_disk, 32 << 10).expect("create");
    for index in 1..=30 {
        wal.append(Some(&state(1, 1, index)), &entries(1, index..=index, 400))
            .expect("append");
        if index <= synced {
            wal.sync().expect("sync");
        }
    }
    drop(wal);
    let path = wal_path(&file_names(&dyn_disk)[0]);
    let mut content = disk.content(&path).expect("content");
    let tenth_entry_offset = content.windows(3).position(|bytes| bytes == [24, 10, 34]);
    let tenth_entry_offset = tenth_entry_offset.expect("its index");
    let frame = (tenth_entry_offset - 20) / 8 * 8;
    let end = frame.next_multiple_of(512) + 512;
    content[if at_frame { frame } else { end - 512 }..end].fill(0);
    disk.set_content(&path, &content).expect("write");
    (disk, path)
}

#[test]
fn a_hole_in_synced_records_is_rejected_and_nothing_is_erased() {
    for at_frame in [false, true] {
        let (disk, path) = log_with_hole(20, at_frame);
        let dyn_disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let before = disk.operations();
        let error = Wal::open(dyn_disk, dir(), None, options(32 << 10)).expect_err("a hole");
        assert_matches!(&error, WalError::Corrupt { file, .. } if *file == path);
        let text = error.to_string();
        assert!(
            text.contains("has a hole") && text.contains("restore a backup"),
            "{text}"
        );
        assert_eq!(disk.operations(), before);
    }
}

#[test]
fn a_hole_after_the_last_sync_is_a_torn_write_and_the_tail_is_backed_up() {
    for at_frame in [false, true] {
        let (disk, path) = log_with_hole(5, at_frame);
        let before = disk.content(&path).expect("content");
        let (_, replay) = open(&(Arc::new(disk.clone()) as _), 32 << 10).expect("open");
        assert!((9..=10).contains(&replay.entries.len()));
        let offset = replay.repaired.expect("torn").offset as usize;
        let backup_path = format!("{}.{offset}.broken", path.display());
        let backup = disk.crash().content(backup_path.as_ref()).expect("kept");
        let (moved, rest) = before[offset..].split_at(backup.len());
        assert!(moved == backup && rest.iter().all(|byte| *byte == 0));
    }
}

fn copy_wal(from: &FaultDisk, to: &FaultDisk) {
    to.create_dir(dir()).expect("create");
    for name in Disk::list(from, dir()).expect("list") {
        let content = from.content(&wal_path(&name)).expect("content");
        to.set_content(&wal_path(&name), &content).expect("write");
    }
}

/// A flipped bit has no effect or is reported with file and offset. It never changes or removes a record.
#[test]
fn a_flipped_bit_is_either_harmless_or_reported_as_corruption() {
    let sample = sample();
    let dyn_disk: Arc<dyn Disk> = Arc::new(sample.disk.clone());
    let expected = open(&dyn_disk, 2048).expect("open").1;
    let mut rejected_count = 0;
    for name in file_names(&dyn_disk) {
        let path = wal_path(&name);
        let content = sample.disk.content(&path).expect("content");
        for bit in 0..content.len() * 8 {
            let mut flipped = content.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let (disk, dyn_disk) = memory_disk();
            copy_wal(&sample.disk, &disk);
            disk.set_content(&path, &flipped).expect("flip");
            match open(&dyn_disk, 2048) {
                Ok((_, replay)) => {
                    assert_eq!(replay.entries, expected.entries, "{name} bit {bit}");
                    assert_eq!(replay.hard_state, expected.hard_state, "{name} bit {bit}");
                    assert_eq!(replay.snapshots, expected.snapshots, "{name} bit {bit}");
                }
                Err(WalError::Corrupt { file, .. }) => {
                    rejected_count += 1;
                    // The last CRC of a segment is verified by the header of the next segment.
                    let is_last_segment = file == sample.last_segment;
                    assert!(
                        file == path || is_last_segment,
                        "{name} bit {bit}: {}",
                        file.display()
                    );
                    assert_eq!(disk.content(&path).expect("content"), flipped);
                }
                Err(other) => panic!("{name} bit {bit}: {other}"),
            }
        }
    }
    assert!(rejected_count > 10_000, "{rejected_count}");
}

#[test]
fn unused_space_of_any_length_may_follow_the_records_of_an_earlier_segment() {
    let sample = sample();
    let dyn_disk: Arc<dyn Disk> = Arc::new(sample.disk.clone());
    let first = wal_path(&file_names(&dyn_disk)[0]);
    let mut content = sample.disk.content(&first).expect("content");
    for zeros in 1..=17 {
        content.push(0);
        sample.disk.set_content(&first, &content).expect("grow");
        let (_, replay) = open(&dyn_disk, 2048).unwrap_or_else(|e| panic!("{zeros}: {e}"));
        assert_eq!(replay.entries, sample.entries, "{zeros}");
    }
}

#[test]
fn a_torn_record_before_the_last_segment_is_corruption() {
    let sample = sample();
    let dyn_disk: Arc<dyn Disk> = Arc::new(sample.disk.clone());
    let first = wal_path(&file_names(&dyn_disk)[0]);
    let content = sample.disk.content(&first).expect("content");
    for length in [content.len() - 1, content.len() - 8, content.len() - 200] {
        sample
            .disk
            .set_content(&first, &content[..length])
            .expect("cut");
        match open(&dyn_disk, 2048) {
            Err(WalError::Corrupt { .. }) => {}
            other => panic!("{length}: {other:?}"),
        }
    }
    sample.disk.set_content(&first, &content).expect("restore");
    open(&dyn_disk, 2048).expect("open");
    sample.disk.remove(&first).expect("remove");
    assert_matches!(
        Wal::open(dyn_disk, dir(), None, options(2048)),
        Err(WalError::SegmentNotFound { .. })
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    /// After any overwrite, the log is either rejected or contains a prefix of the entries.
    #[test]
    fn overwriting_a_range_never_yields_wrong_entries(
        segment_index in 0..2usize, offset in 0..2048usize, replacement in proptest::collection::vec(any::<u8>(), 1..200),
        zeros: bool,
    ) {
        let sample = sample();
        let dyn_disk: Arc<dyn Disk> = Arc::new(sample.disk.clone());
        let path = wal_path(&file_names(&dyn_disk)[segment_index]);
        let mut content = sample.disk.content(&path).expect("content");
        let offset = offset % content.len();
        let end = content.len().min(offset + replacement.len());
        content[offset..end].copy_from_slice(&replacement[..end - offset]);
        if zeros {
            content[offset..end].fill(0);
        }
        sample.disk.set_content(&path, &content).expect("write");
        let is_verified = wal::verify(&*dyn_disk, dir(), None).is_ok();
        let snapshots = wal::snapshots(&*dyn_disk, dir());
        let opened = Wal::open(dyn_disk.clone(), dir(), None, options(2048));
        prop_assert_eq!(is_verified, opened.is_ok());
        if let Ok((_, replay)) = opened {
            prop_assert!(snapshots.is_ok());
            prop_assert!(sample.entries.starts_with(&replay.entries));
            prop_assert!(segment_index == 1 || replay.entries.len() >= 9);
        }
    }

    /// A segment of random bytes, with or without a header, never causes a panic.
    #[test]
    fn any_bytes_are_read_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..600), has_header: bool) {
        let (disk, dyn_disk) = memory_disk();
        create(&dyn_disk, 1024).expect("create").close().expect("close");
        let path = wal_path(&file_names(&dyn_disk)[0]);
        let mut content = disk.content(&path).expect("content");
        let end = content.iter().rposition(|b| *b != 0).expect("a head") + 1;
        content.truncate(if has_header { end.next_multiple_of(8) } else { 0 });
        content.extend(bytes);
        disk.set_content(&path, &content).expect("write");
        if let Ok((_, replay)) = open(&dyn_disk, 1024) {
            prop_assert!(has_header && replay.entries.is_empty());
        }
    }
}

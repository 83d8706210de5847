//! Sync marks: no value can be mistaken for one, and the marks written by earlier releases still reveal a hole.

use std::sync::Arc;

use prost::Message;
use raft_node_wal::{
    Replay, Wal, WalError,
    disk::{Disk, fault::FaultDisk},
    salvage,
};

use crate::{
    etcd_files::{ETCD_WAL, first_segment},
    support::{create, dir, entries, entry, file_names, memory_disk, open, state, wal_path},
};

const SEGMENT_BYTES: u64 = 64 << 10;
const SECTOR: usize = 512;
/// A sync mark as written by an earlier release.
const UNTAGGED_MARK: [u8; 16] = [4, 0, 0, 0, 0, 0, 0, 0x84, 8, 4, 16, 1, 0, 0, 0, 0];

fn used_len(content: &[u8]) -> usize {
    let last = content.iter().rposition(|byte| *byte != 0);
    (last.expect("records") + 1).next_multiple_of(8)
}

/// Writes the entries up to `last`, and syncs each.
fn synced_log(disk: &Arc<dyn Disk>, last: u64) -> Wal {
    let mut wal = create(disk, SEGMENT_BYTES).expect("create");
    for index in 1..=last {
        let batch = entries(1, index..=index, 40);
        wal.append(Some(&state(1, 1, index)), &batch)
            .expect("append");
        wal.sync().expect("sync");
    }
    wal
}

fn disk_with_segment(content: &[u8]) -> FaultDisk {
    let disk = FaultDisk::new(1);
    disk.create_dir(dir()).expect("create");
    disk.set_content(&first_segment(), content).expect("write");
    disk
}

fn replay(content: &[u8]) -> Result<Replay, WalError> {
    let disk: Arc<dyn Disk> = Arc::new(disk_with_segment(content));
    Ok(open(&disk, SEGMENT_BYTES)?.1)
}

/// Returns two copies of the content: one that lost the sector in which the write at `from` starts, and one that lost
/// the next sector.
fn torn_variants(content: &[u8], from: usize) -> [Vec<u8>; 2] {
    let next = (from + 1).next_multiple_of(SECTOR);
    [from..next, next..next + SECTOR].map(|lost_range| {
        let mut torn = content.to_vec();
        torn[lost_range].fill(0);
        torn
    })
}

/// Returns a value that contains `inner` after two sectors of padding.
fn value_containing(inner: &[u8], shift: usize) -> Vec<u8> {
    [&vec![b'x'; 2 * SECTOR + shift], inner, b"end"].concat()
}

#[test]
fn marks_embedded_in_a_torn_value_are_not_mistaken_for_sync_marks() {
    let (foreign_disk, shared_disk) = memory_disk();
    drop(synced_log(&shared_disk, 30));
    let foreign_wal = foreign_disk.content(&first_segment()).expect("content");
    for (kind, shift) in (0..4).flat_map(|kind| (0..8).map(move |shift| (kind, shift))) {
        let (disk, shared_disk) = memory_disk();
        let mut wal = synced_log(&shared_disk, 20);
        let local_wal = disk.content(&first_segment()).expect("content");
        let from = used_len(&local_wal);
        let inner = [
            &local_wal[..from],
            &foreign_wal[..used_len(&foreign_wal)],
            ETCD_WAL,
            &UNTAGGED_MARK,
        ][kind];
        wal.append(None, &[entry(1, 21, value_containing(inner, shift))])
            .expect("append");
        for torn in torn_variants(&disk.content(&first_segment()).expect("content"), from) {
            let replayed = replay(&torn).unwrap_or_else(|error| panic!("{kind}, {shift}: {error}"));
            assert!(replayed.entries.len() == 20 && replayed.repaired.is_some());
            let log = salvage::read(&disk_with_segment(&torn), dir(), &mut drop).expect("read");
            assert_eq!((log.commit, log.committed.len()), (20, 20));
        }
    }
}

#[test]
fn a_write_torn_inside_its_sync_mark_is_discarded() {
    // With some of these lengths, a sector boundary falls after the first or the second word of the mark.
    for len in (0..SECTOR).step_by(8) {
        let (disk, shared_disk) = memory_disk();
        let mut wal = create(&shared_disk, 4096).expect("create");
        wal.append(None, &entries(1, 1..=1, len)).expect("append");
        wal.sync().expect("sync");
        let from = used_len(&disk.content(&first_segment()).expect("content"));
        wal.append(None, &entries(1, 2..=2, 1500)).expect("append");
        let intact = disk.content(&first_segment()).expect("content");
        for torn in torn_variants(&intact, from) {
            let replayed = replay(&torn).unwrap_or_else(|error| panic!("{len}: {error}"));
            assert_eq!(replayed.entries.len(), 1);
        }
    }
}

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, required, tag = "1")]
    kind: i64,
    #[prost(uint32, required, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", optional, tag = "3")]
    data: Option<Vec<u8>>,
}

/// Re-encodes the records without their tags: as an earlier release wrote them if `has_marks` is set, and otherwise as
/// etcd does. Also returns the offset of the last record.
pub(crate) fn without_tags(mut content: &[u8], has_marks: bool) -> (Vec<u8>, usize) {
    let mut out = Vec::new();
    let mut last_offset = 0;
    while let len @ 1.. = u32::from_le_bytes(*content.first_chunk().expect("a length")) as usize {
        let record = Record::decode(&content[8..8 + len]).expect("a record");
        content = &content[8 + len.next_multiple_of(8)..];
        if record.kind != 4 || has_marks || out.is_empty() {
            let body = record.encode_to_vec();
            let padding = record.encoded_len().wrapping_neg() % 8;
            let top_byte = if padding > 0 { 0x80 | padding } else { 0 };
            last_offset = out.len();
            out.extend((body.len() as u64 | (top_byte as u64) << 56).to_le_bytes());
            out.extend(body.into_iter().chain(vec![0; padding]));
        }
    }
    out.resize(SEGMENT_BYTES as usize, 0);
    (out, last_offset)
}

#[test]
fn records_without_sync_marks_are_salvaged_after_a_hole_below_the_applied_index() {
    let (disk, shared_disk) = memory_disk();
    drop(synced_log(&shared_disk, 40));
    let node_bin_wal = disk.content(&first_segment()).expect("content");
    // A header written by node-bin, including its key, followed by records written by etcd.
    let (etcd_wal, _) = without_tags(&node_bin_wal, false);
    let header_len = 8 + usize::from(etcd_wal[0]).next_multiple_of(8);
    let mut content = [&node_bin_wal[..24], &etcd_wal[header_len..]].concat();
    content[SECTOR..2 * SECTOR].fill(0);
    let disk = disk_with_segment(&content);
    let read = |applied| salvage::read_with_applied(&disk, dir(), applied, &mut drop);
    assert_eq!(read(30).expect("read").commit, 40);
    assert!(read(1).expect("read").commit < 10);
}

/// A segment whose last entry has marks in its value.
fn untagged_log(has_marks: bool, shift: usize) -> (Vec<u8>, usize) {
    let (disk, shared_disk) = memory_disk();
    let mut wal = synced_log(&shared_disk, 20);
    wal.append(
        None,
        &[entry(1, 21, value_containing(&UNTAGGED_MARK, shift))],
    )
    .expect("append");
    without_tags(&disk.content(&first_segment()).expect("content"), has_marks)
}

fn has_hole(result: Result<Replay, WalError>) -> bool {
    matches!(result, Err(WalError::Corrupt { reason, .. }) if reason.contains("has a hole"))
}

#[test]
fn legacy_sync_marks_are_trusted_only_in_a_log_that_uses_them() {
    for shift in 0..8 {
        let (etcd_wal, last) = untagged_log(false, shift);
        for torn in torn_variants(&etcd_wal, last) {
            assert_eq!(replay(&torn).expect("torn").entries.len(), 20);
        }
        let (mut node_bin_wal, last) = untagged_log(true, shift);
        assert_eq!(replay(&node_bin_wal).expect("whole").entries.len(), 21);
        let [_, with_header] = torn_variants(&node_bin_wal, last + 32);
        assert_eq!(replay(&with_header).expect("torn").entries.len(), 20);
        node_bin_wal[SECTOR..2 * SECTOR].fill(0);
        assert!(has_hole(replay(&node_bin_wal)));
    }
}

#[test]
fn a_log_without_tagged_sync_marks_continues_in_a_new_segment_with_them() {
    for has_marks in [false, true] {
        let disk = disk_with_segment(&untagged_log(has_marks, 0).0);
        let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
        for index in 22..42 {
            let (mut wal, _) = open(&shared_disk, SEGMENT_BYTES).expect("open");
            wal.append(None, &entries(1, index..=index, 100))
                .expect("append");
            wal.close().expect("close");
        }
        let names = file_names(&shared_disk);
        assert_eq!(names.len(), 2);
        let mut content = disk.content(&wal_path(&names[1])).expect("content");
        content[SECTOR..2 * SECTOR].fill(0);
        disk.set_content(&wal_path(&names[1]), &content)
            .expect("write");
        assert!(has_hole(
            open(&shared_disk, SEGMENT_BYTES).map(|(_, log)| log)
        ));
    }
}
